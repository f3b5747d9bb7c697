"""Queues in the state machine."""

import random
from collections import Counter
from unittest import mock

import pytest

from ddb.errors import BadRequest, TooLarge
from ddb.protocol.commands import prepare
from ddb.protocol.grammar import removes
from ddb.protocol.queue_keys import ItemKey, info_from, parse
from ddb.state import kv, queue_fronts, queues
from ddb.state.table import VALUE
from ddb.strict_json import decode, decode_value
from ddb.tools.verify import hostile_values
from tests.support.proving import few
from tests.support.queue_machine import NAME, PREFIX, Db, key


def test_item_values_round_trip_and_completing_all_items_leaves_only_the_counter_key():
    db = Db()
    values = [*hostile_values.STRINGS, *hostile_values.SCALARS, "🦉" * 50_000]
    assert db("put", values=values, delay=1)["number"] == len(values)
    db.wait(1001)
    client = db.open()
    for number, value in enumerate(values, 1):
        taken = db("take", client=client, seq=number)
        assert (taken["number"], taken["value"], taken["attempt"]) == (number, value, 1)
        assert db("take", client=client, seq=number) == taken
        assert db("complete", number=number)["ok"]
    assert [key for key, _ in db.table.rows()] == [PREFIX + "tickets"]


@pytest.mark.parametrize("ending", ["give_back", "revoke"])
def test_a_failing_items_backoff_doubles_up_to_an_hour_until_it_is_dead_lettered(ending):
    db = Db()
    db("put", value="bad")
    for attempt, wait_s in enumerate([1000, 2000, 3600, None], 1):
        lease = db.grant()
        assert db("take", lease=lease, attempts_max=4, backoff=1000, worker="w:1")["attempt"] == attempt
        db.clock_ms += 5000
        if ending == "give_back":
            db("give_back", number=1, lease=lease, error="é" * 2000)
        db.send(op="lease_revoke", lease=lease)
        db.restore()
        db.wait(1000 * (wait_s or 10**6))
        assert db.numbers("item") == []
        db.wait(1)
    info = decode(db.table.row(key("info", 1))[0])
    assert (db.numbers("dead"), info["attempts"], info["worker"], info["since_ms"]) == ([1], 4, "w:1", 77)
    assert info["error"] == ("é" * 1000 if ending == "give_back" else queues.WORKER_LOST)
    assert [db("retry", number=1)["found"] for _ in "12"] == [True, False]
    assert db("take")["attempt"] == 1


@pytest.mark.parametrize("filled_at_level", [3, 4])
@pytest.mark.parametrize(
    "harm",
    [
        {"op": "delete_range", "prefix": "ddb/"},
        {"op": "delete", "key": PREFIX + "tickets"},
        *({"op": "put", "key": PREFIX + "tickets", "value": value} for value in (1, "x", -5, 10**30, 2**53 - 1)),
    ],
)
def test_no_number_is_used_twice(harm, filled_at_level):
    db = Db(filled_at_level)
    db.send(op="put", key=key("item", 50, priority=7), value="imported")
    db.machine.queues.set_level(4)
    db.send(**harm)
    db.restore()
    assert db("put", value=1)["number"] == 51
    db.send(op="delete_range", prefix="")
    assert db.send(op="incr", key=PREFIX + "tickets")["value"] == 52  # as an older client numbers its item


def test_below_feature_level_4_queue_keys_behave_like_ordinary_keys():
    db = Db(level=3)
    db.send(op="put", key=key("later", 1), value=1, ttl=1)
    db.send(op="put", key=key("item", 2), value=1)
    db.send(op="put", key=key("info", 2), value=1)
    db.send(op="delete", key=key("item", 2))
    db.wait(5000)
    assert [key for key, _ in db.table.rows()] == [key("info", 2)]
    assert set(db.table.system_records.by_name) == {"expiry_clock", f"lease/{db.lease}"}


@pytest.mark.parametrize("harm", [("delete", "claim"), ("delete", "item"), ("put", "item")])
def test_a_transaction_whose_claim_is_gone_changes_nothing(harm):
    db = Db()
    db("put", value=1)
    db("take")
    db.send(op=harm[0], key=key(harm[1], 1), value=2)
    digest = db.table.digest
    complete = {"op": "queue_complete", "queue": NAME, "number": 1, "lease": db.lease}
    reply = db.send(op="txn", then=[{"op": "queue_put", "queue": "next", "value": 1}, complete])
    assert (reply["error"], reply["number"], db.table.digest) == ("bad_request", 1, digest)


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("seed", few(range(8)))
def test_take_returns_the_first_available_item_after_arbitrary_writes_to_queue_keys(seed, monkeypatch):
    monkeypatch.setattr(queue_fronts, "READ_ROWS", 3)
    monkeypatch.setattr(queue_fronts, "CANDIDATES_MAX", 4)
    rng = random.Random(seed)
    db = Db()
    junk = [None, [], {"attempts": "x", "token": -1}, {"attempts": 10**30, "backoff_ms": True}]

    def some_key():
        return key(rng.choice(["item", "claim", "info", "later", "dead"]), rng.randint(1, 40), rng.choice([1, 100]))

    actions = [
        lambda: db("put", values=[1] * rng.randint(1, 7), priority=rng.choice([1, 100]), delay=rng.choice([0, 0, 1])),
        lambda: db(rng.choice(["complete", "give_back", "drop", "retry"]), number=rng.randint(1, 40)),
        lambda: db.send(op="put", key=some_key() + rng.choice(["", "", "x"]), value=rng.choice(junk)),
        lambda: db.send(op="delete", key=some_key()),
        lambda: db.send(op="txn", then=[{"op": "delete_range", "prefix": ""}, {"op": "put", "key": "a", "value": 1, "lease": 10**9}]),
        lambda: (db.send(op="lease_revoke", lease=db.lease), setattr(db, "lease", db.grant())),
        lambda: db.wait(600),
    ]  # fmt: skip
    for _ in range(300):
        rng.choice(actions)()
        items = [item for key, _ in db.table.rows() if (item := parse(key)) and item.folder == "item/"]
        infos = {item: decode_value(row[VALUE]) for item in items if (row := db.table.row(item.within("info/")))}
        items = [item for item in items if info_from(infos.get(item)).attempts < 3]  # no copy of a failed item
        free = [item.number for item in items if db.table.row(item.within("claim/")) is None]
        taken = db("take", attempts_max=3, backoff=rng.choice([0, 1]))
        assert taken.get("number") == next(iter(free), None)


def test_take_does_not_rescan_claimed_items(monkeypatch):
    db = Db()
    db("put", values=[0] * 600)
    for _ in range(500):
        db("take")
    reads = []
    row = db.table.row
    monkeypatch.setattr(db.table, "row", lambda key: (reads.append(key), row(key))[1])
    db("give_back", number=1)
    assert [db("take")["number"] for _ in "12"] == [1, 501]
    assert len(reads) < 30


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("op", ["complete", "give_back", "retry", "drop"])
def test_looking_up_an_item_by_number_does_not_scan_every_priority_or_claim(op, monkeypatch):
    db = Db()
    for number in range(1, 1001):
        db("put", value=0, priority=number % 256 if op in ("complete", "give_back") else 255)
        db("take", attempts_max=1)
    if op == "retry":
        db.send(op="lease_revoke", lease=db.lease)
    db.restore()
    keys = []
    within = ItemKey.within
    monkeypatch.setattr(ItemKey, "within", lambda *args: (keys.append(args), within(*args))[1])
    monkeypatch.setattr(db.table, "rows", mock.Mock(wraps=db.table.rows))
    for number in range(1, 1001):
        reply = db(op, number=number)
        assert reply.get("found", reply["ok"])
    assert len(keys) < 20 * 1000 and db.table.rows.call_count < 10


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("op", ["complete", "drop"])
def test_lookup_is_deterministic_when_several_items_share_a_number(op, restarts):
    db = Db()
    assert not db("drop", number=1)["found"]
    for stray in ("", "0", "07", "0g🦉", "~"):
        db.send(op="put", key=f"{PREFIX}item/{stray}", value=0)
    for priority in (255, 7, 100, 16):
        db.send(op="put", key=key("item", 1, priority), value=0)
        db("take")
    refused = {"op": "put", "key": "a", "value": 1, "lease": 10**9}
    for priority in (100, 7, 16, 255):
        assert not db.send(op="txn", then=[{"op": "delete_range", "prefix": PREFIX}, refused])["ok"]
        if restarts:
            db.restore()
        db(op, number=1)
        assert db.table.row(key("item", 1, priority)) is None


def test_a_delayed_item_that_becomes_due_does_not_overwrite_another_item():
    db = Db()
    db("put", value="delayed", delay=1)
    db.send(op="put", key=key("item", 1), value="copied")
    db.wait(2000)
    assert [db("get")["value"] for _ in "12"] == ["copied", "delayed"]


def test_clear_finishes_despite_concurrent_puts_and_keeps_only_claimed_and_newer_items(monkeypatch):
    monkeypatch.setattr(queues, "CLEARED_ROWS_MAX", 3)
    db = Db()
    db("put", values=[0] * 10)
    db("put", values=[0] * 10, delay=1, priority=200)
    db("take", attempts_max=1)
    db("take")
    db("give_back", number=1)
    steps = [db("clear")]
    while steps[-1]["next"] is not None and len(steps) < 20:
        last = db("put", values=[0] * 5)["number"]
        db.wait(200)
        steps.append(db("clear", start=steps[-1]["next"], upto=steps[-1]["upto"]))
    assert steps[-1]["next"] is None and max(step["dropped"] for step in steps) == 3
    assert db.numbers("item") == [2, *range(21, last + 1)]
    assert (db.numbers("info"), db.numbers("dead"), db.numbers("later")) == ([2], [], [])


def test_a_user_needs_the_right_to_the_queue_and_a_lease_of_their_own():
    db = Db()
    db("put", value="secret")
    for n, (allow, error) in enumerate([("", "forbidden"), ("r", "forbidden"), ("rw", "bad_request")]):
        user = db.send(op="user_add", name=f"u{n}", hash=f"{n}" * 64, allow={PREFIX: allow, "a": "rw"})["rev"]
        assert db("take", user=user)["error"] == error
        put = {"op": "queue_put", "queue": NAME, "value": 1}
        assert db.send(user, op="txn", then=[put])["ok"] is db("get", user=user)["ok"] is (allow == "rw")


def test_only_operations_that_shrink_a_queue_count_as_deletes_allowed_on_a_full_disk():
    for op in ("get", "complete", "drop", "clear", "put", "take"):
        _, command = prepare({"op": f"queue_{op}", "queue": NAME, "number": 1, "lease": 1, "value": 1})
        assert removes(command) is (op not in ("put", "take"))


@pytest.mark.parametrize(
    "fields",
    [
        {"queue": ""}, {"queue": 5}, {"queue": "/" * 1400}, {"priority": 256}, {"priority": True}, {"delay": -1},
        {"delay": "1"}, {"delay": 10**30}, {"values": [1]}, {"if": {"exists": True}},
        {"op": "queue_take", "lease": 1, "attempts_max": 0}, {"op": "queue_take"}, {"op": "queue_drop", "number": "1"},
    ],
)  # fmt: skip
def test_a_bad_field_is_refused(fields):
    with pytest.raises((BadRequest, TooLarge)):
        prepare({"op": "queue_put", "queue": NAME, "value": 1, **fields})


def test_retry_releases_a_delayed_item_only_if_it_is_backing_off_or_has_no_due_time():
    db = Db(level=4)
    db("put", value=1, delay=5)
    assert not db("retry", number=1)["found"]
    db.send(op="put", key=key("later", 1), value=2)
    db.machine.queues.set_level(5)
    assert db("retry", number=1)["found"] and db("take", backoff=60)["value"] == 2
    assert db("give_back", number=1)["state"] == "delayed"
    assert db("retry", number=1)["found"] and db("take")["attempt"] == 1


# --- plain writes


def error_of(db, number):
    return decode(db.table.row(key("info", number))[VALUE])["error"]


@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize(
    "harm",
    [
        {"op": "delete", "key": key("claim", 1)},
        {"op": "put", "key": key("claim", 1), "value": '"\\🦉'},
        {"op": "delete_range", "prefix": PREFIX + "claim/"},
        {"op": "batch", "ops": [{"op": "delete", "key": key(folder, 1)} for folder in ("claim", "info")]},
    ],
)
def test_losing_a_claim_requeues_the_item_immediately_or_dead_letters_it_on_the_last_attempt(harm, in_session):
    db = Db()
    db("put", value=1)
    client = db.open()
    for attempt in (1, 2):
        assert db("take", attempts_max=2, backoff=60)["attempt"] == attempt
        session = {"client": client, "seq": attempt} if in_session and harm["op"] != "delete_range" else {}
        assert db.send(**harm, **session)["ok"]
    assert (db.numbers("dead"), db.numbers("claim"), error_of(db, 1)) == ([1], [], queues.CLAIM_LOST)


def test_at_feature_level_4_direct_writes_to_queue_keys_are_not_repaired():
    db = Db(level=4)
    db("put", value=1)
    db("take", attempts_max=1)
    db.send(op="delete", key=key("claim", 1))
    assert db("take")["attempt"] == 2
    db("give_back", number=1)
    db.send(op="delete", key=key("info", 1))
    db.send(op="put", key=key("claim", 1), value=0)
    db.send(op="put", key=key("later", 2), value=0)
    assert [db.numbers(folder) for folder in ("info", "claim", "later")] == [[], [1], [2]]
    assert not any(name.startswith("failing/") for name in db.table.system_records.by_name)


def test_a_direct_put_to_a_delayed_item_keeps_its_due_time_and_a_new_one_is_due_immediately():
    db = Db()
    db("put", value="old", delay=5)
    db.send(op="put", key=key("later", 1), value="edited")
    db.send(op="put", key=key("later", 2), value="new")
    db.wait(5000)
    assert [db("get").get("value") for _ in "12"] == ["new", None]
    db.wait(1)
    assert db("get")["value"] == "edited"


def test_copied_items_with_no_attempts_left_are_dead_lettered_only_by_a_take(monkeypatch):
    monkeypatch.setattr(kv, "DELETED_ROWS_MAX", 9)
    db = Db()
    for number in range(1, 6):
        db.send(op="put", key=key("item", number), value=0)
        db.send(op="put", key=key("info", number), value={"attempts": 1, "attempts_max": 1})
    db.send(op="delete", key=key("info", 5))  # the source has released this one
    assert (db.numbers("info"), db.numbers("dead")) == ([1, 2, 3, 4], [])
    assert not db("take")["found"] and db.numbers("dead") == [1, 2, 3]
    assert db("take")["number"] == 5 and error_of(db, 4) == queues.CLAIM_LOST


def test_a_queue_that_is_deleted_in_steps_leaves_no_key(monkeypatch):
    monkeypatch.setattr(kv, "DELETED_ROWS_MAX", 2)
    db = Db()
    db("put", values=[0] * 5)
    db("take", backoff=60)
    db("give_back", number=1)
    for _ in range(3):
        db("take", attempts_max=1)
    start = PREFIX
    while start:
        start = db.apply(["delete_range", start, PREFIX + "~"])["next"]
    assert not list(db.table.rows())


def plain_write(rng, lease):
    """A write to the keys of the items 1 to 6 that neither adds an item nor removes one."""
    target = key(rng.choice(["claim", "info"]), rng.randint(1, 6))
    value = rng.choice([None, '"\\🦉', lease, {"attempts": 1}, {"attempts": 2, "attempts_max": 9}, "x" * 20_000])
    end = rng.choice([{}, {}, {"ttl": 1}, {"lease": lease}, {"keep_ttl": True}, {"lease": 10**9}])
    return rng.choice(
        [
            {"op": "put", "key": target, "value": value, **end},
            {"op": "put", "key": target, "value": value},
            {"op": "incr", "key": target},
            {"op": "delete", "key": target},
            {"op": "delete_range", "prefix": target[:-1]},
        ]
    )


@pytest.mark.parametrize("seed", few(range(60), 5))
def test_direct_writes_to_queue_keys_never_strand_an_item_or_give_it_an_extra_attempt(seed):
    rng = random.Random(seed)
    db = Db()
    db("put", values=[0] * 6, delay=0.1)
    runs = Counter()
    attempts_max = rng.randint(1, 3)

    def take():
        if number := db("take", attempts_max=attempts_max, backoff=rng.choice([0, 1])).get("number"):
            runs[number] += 1
            assert runs[number] <= attempts_max

    def die():
        db.send(op="lease_revoke", lease=db.lease)
        db.lease = db.grant()

    def rewrite():
        old, new = rng.choices(["item", "later"], k=2)
        for number in db.numbers(old)[:1]:
            delete = [{"op": "delete", "key": key(old, number)}] * (old != new)
            db.send(op="batch", ops=[*delete, {"op": "put", "key": key(new, number), "value": "🦉"}])

    actions = [
        take,
        take,
        die,
        rewrite,
        db.restore,
        lambda: db.wait(600),
        lambda: db("give_back", number=rng.randint(1, 6)),
        lambda: db.send(**plain_write(rng, db.lease)),
        lambda: db.send(op="txn", then=[plain_write(rng, db.lease) for _ in range(3)]),
    ]
    for _ in range(100):
        rng.choice(actions)()
    for _ in range(20):
        db.wait(10**7)
        take()
        die()
    assert db.numbers("dead") == [1, 2, 3, 4, 5, 6]


# Tracebacks


def info_of(db, number=1):
    return decode(db.table.row(key("info", number))[VALUE])


@pytest.mark.parametrize(("text", "kept"), [("x", 3997), ("\0", 666), ("🦉", 999), ('"', 1998)], ids=ascii)
def test_only_the_latest_traceback_is_kept_and_it_is_truncated_to_fit_the_items_record(text, kept):
    db = Db()
    db("put", value=1)
    for attempt in (1, 2, 3):
        assert db("take", worker="\0" * 2000, attempts_max=2**53 - 1, backoff=10**7)["attempt"] == attempt
        db("give_back", number=1, error="\0" * 2000, traceback=f"{text * 100_000}at{attempt}")
        db.restore()
        db.wait(10**11)
        assert info_of(db)["traceback"] == f"{text * kept}at{attempt}"
        assert len(db.table.row(key("info", 1))[VALUE]) + 3 * len(str(2**53)) < queues.INFO_BYTES_MAX


@pytest.mark.parametrize("ending", ["queue_give_back", "lease_revoke", "delete"])
def test_a_traceback_is_kept_until_its_error_is_replaced(ending):
    db = Db()
    db("put", value=1)
    db("take")
    db("give_back", number=1, error="first", traceback=NAME)
    for op in ("take", "release", "take"):
        db(op, lease=db.lease, attempts_max=2)
        assert (info_of(db)["error"], info_of(db)["traceback"]) == ("first", NAME)
    claim = {"key": key("claim", 1)} if ending == "delete" else {"queue": NAME, "number": 1, "lease": db.lease}
    db.send(op=ending, error="second", **claim)
    assert info_of(db)["error"] != "first" and "traceback" not in info_of(db)


def test_at_feature_level_4_take_drops_the_traceback_to_match_older_nodes():
    db = Db(level=4)
    db("put", value=1)
    db.send(op="put", key=key("info", 1), value={"error": "old", "traceback": "imported"})
    db("take")
    assert list(info_of(db)) == ["attempts", "error", "token", "since_ms"]


# Retrying and promoting all items

SWEEPS = [("retry_all", "retried", {"attempts_max": 1}), ("promote", "promoted", {"backoff": 60})]


def fail_all(db, **options):
    taken = []
    while (reply := db("take", **options))["found"]:
        taken.append((reply["priority"], reply["number"], reply["attempt"]))
        db("give_back", number=reply["number"], error="down", traceback=NAME)
    return taken


def steps(db, op):
    reply = {"next": "", "upto": None}
    while reply["next"] is not None:
        yield (reply := db(op, start=reply["next"], upto=reply["upto"]))


@pytest.mark.parametrize("limit", ["CLEARED_ROWS_MAX", "CLEARED_BYTES_MAX"])
@pytest.mark.parametrize(("op", "verb", "options"), SWEEPS)
def test_retry_all_and_promote_requeue_each_item_once_in_order_even_if_it_fails_again(
    monkeypatch, limit, op, verb, options
):
    monkeypatch.setattr(queues, limit, 3)
    db = Db()
    for priority in (255, 0, 100) * 3:
        db("put", value=NAME, priority=priority)
    first, again = fail_all(db, **options), []
    for _, reply in zip(range(20), steps(db, op), strict=False):
        db.restore()
        taken = fail_all(db, **options)
        assert len(taken) == reply[verb] <= 2
        again += taken
        db("put", value="newer")
        fail_all(db, **options)
    assert reply["next"] is None
    assert again == [(priority, number, 2 if op == "promote" else 1) for priority, number, _ in first]


@pytest.mark.parametrize(("op", "verb", "options"), SWEEPS)
def test_retry_all_and_promote_need_write_permission_and_apply_once_in_a_session(op, verb, options):
    db = Db()
    db("put", value=1)
    fail_all(db, **options)
    user = db.send(op="user_add", name="reader", hash="0" * 64, allow={PREFIX: "r"})["rev"]
    assert db(op, user=user)["error"] == "forbidden"
    client = db.open()
    reply = db(op, client=client, seq=1)
    assert reply[verb] == len(fail_all(db, **options)) == 1
    assert db(op, client=client, seq=1) == reply and db.numbers("item") == []


@pytest.mark.parametrize(("op", "verb", "options"), SWEEPS)
def test_retry_all_and_promote_do_not_lose_an_item_whose_key_is_already_in_use(op, verb, options):
    db = Db()
    db("put", values=[1, 2, 3])
    fail_all(db, **options)
    for number in (1, 2, 3):
        db.send(op="put", key=key("item", number), value=-number)
    assert sum(reply[verb] for reply in steps(db, op)) == 3
    assert [db("get")["value"] for _ in range(6)] == [-1, -2, -3, 1, 2, 3]


@pytest.mark.parametrize("number", [1, None])
def test_a_promoted_item_neither_runs_twice_nor_gains_an_attempt(number):
    db = Db()
    db("put", value=1, priority=7, delay=60)
    for attempt in (1, 2):
        assert [db("retry_all")["retried"], db("promote", number=number)["promoted"]] == [0, 1]
        assert db("take", attempts_max=2, backoff=60)["attempt"] == attempt
        db.wait(10**6)
        assert not db("promote", number=number)["promoted"] and not db("take")["found"]
        db("give_back", number=1)
    assert not db("promote", number=number)["promoted"] and db.numbers("dead") == [1]
