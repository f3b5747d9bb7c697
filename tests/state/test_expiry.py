"""Keys that expire, in the state machine: the leader's readings of the clock are given by hand."""

import pytest

from ddb.errors import BadRequest, Forbidden
from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare, prepare_read, well_formed
from ddb.protocol.grammar import at_level, has_ttl, is_sure_put, level_of, timed, unwrapped
from ddb.state.history import History, prepare_history
from ddb.state.rights import Rights
from ddb.strict_json import decode
from tests.support.state_machines import MemoryMachine, whole_digest

KEY = 'a"\\🦉'
PUT = {"op": "put", "key": KEY, "value": 'C:\\new "🦉', "ttl": 2.5}
INCR = {"op": "incr", "key": KEY, "ttl": 2.5}
ROUTES = [
    PUT,
    INCR,
    {**PUT, "if": {"exists": False}},
    {"op": "batch", "ops": [{"op": "delete", "key": "b"}, PUT]},
    {"op": "txn", "then": [PUT]},
    {"op": "txn", "if": {"prefix": "", "count": 7}, "else": [INCR]},
    {**PUT, "client": 1, "seq": 1},
    {**PUT, "value": ["🦉" * 100_000, 10**30]},
]


class Db(MemoryMachine):
    def __init__(self):
        super().__init__()
        self.history = History()
        self.machine.on_changes = self.history.take
        self.history.clock_ms = lambda: self.machine.clock.read_ms()

    def at(self, clock_ms, **request):
        """Apply a write as a follower does: from the bytes of the leader's entry."""
        entry, _ = timed(clock_ms, *at_level(3, *prepare(request)))
        (reply,) = self.machine.apply_batch(encode_batch(self.machine.applied + 1, 1, 0, [entry]))
        assert self.table.digest == whole_digest(self.table)
        return decode(reply)

    def read(self, **request):
        command = prepare_history(request) if request["op"] == "history" or "rev" in request else prepare_read(request)
        return decode(self.history.answer(self.table, command, self.machine.applied))

    def survives(self, clock_ms):
        self.apply(["expire", clock_ms, [KEY, "missing"]])
        assert self.table.digest == whole_digest(self.table)
        return self.table.row(KEY) is not None


@pytest.mark.parametrize("write", ROUTES, ids=range(len(ROUTES)))
def test_a_key_expires_just_after_its_ttl_however_it_was_written(write):
    db = Db()
    db.open()
    entry, command = prepare(write)
    assert well_formed(entry, decode(b'{"c":%b}' % entry)["c"]) and has_ttl(command[-1] if "seq" in write else command)
    assert db.at(1000, **write)["ok"]
    assert db.read(op="get", key=KEY)["ttl"] == 2.5
    db.restore()
    assert db.survives(3500)
    assert [item["ttl"] for item in db.read(op="scan", keys_only=True)["items"]] == [0.001]
    assert not db.survives(3501)


KEEP = {"op": "put", "key": KEY, "value": ['"\\🦉', 10**30], "keep_ttl": True}
WRAPPINGS = {
    "alone": lambda put: put,
    "if": lambda put: {**put, "if": {"key": "other", "exists": False}},
    "session": lambda put: {**put, "client": 1, "seq": 1},
    "batch": lambda put: {"op": "batch", "ops": [put]},
    "then": lambda put: {"op": "txn", "then": [put]},
    "else": lambda put: {"op": "txn", "if": {"prefix": "", "count": 7}, "else": [put]},
}


@pytest.mark.parametrize("route", WRAPPINGS)
@pytest.mark.parametrize("ttl", [None, 60])
@pytest.mark.parametrize("before", ["expiring", "permanent", "missing"])
def test_keep_ttl_preserves_an_existing_keys_expiry_and_applies_the_ttl_only_to_a_new_key(route, ttl, before):
    db = Db()
    db.open()
    if before != "missing":
        db.at(1000, **{**PUT, "ttl": 2.5 if before == "expiring" else None})
    write = WRAPPINGS[route]({**KEEP, "ttl": ttl})
    entry, command = prepare(write)
    assert well_formed(entry, decode(b'{"c":%b}' % entry)["c"])
    assert level_of(command) == 4 and not is_sure_put(unwrapped(command))
    db.at(2000, **write)
    item = db.read(op="get", key=KEY)
    assert item["value"] == KEEP["value"]
    assert item.get("ttl") == {"expiring": 1.5, "permanent": None, "missing": ttl}[before]
    db.restore()
    assert db.survives(3500)
    assert db.survives(3501) == (before != "expiring")


@pytest.mark.parametrize("ttl", [None, 60])
def test_with_keep_ttl_a_key_keeps_its_lease(ttl):
    db = Db()
    lease = db.ask("lease_grant", ttl=60)["lease"]
    db.ask("put", key=KEY, value=1, lease=lease)
    assert db.at(1000, **KEEP, ttl=ttl)["version"] == 2
    assert "ttl" not in db.read(op="get", key=KEY)
    assert db.ask("lease_revoke", lease=lease)["deleted"] == 1


@pytest.mark.parametrize("off", [False, None])
def test_a_put_with_keep_ttl_off_produces_the_same_log_entry_as_a_plain_put(off):
    for put in (PUT, {**PUT, "ttl": None}):
        assert prepare({**put, "keep_ttl": off}) == prepare(put)


@pytest.mark.parametrize(
    "write",
    [
        {**KEEP, "lease": 1},
        {**KEEP, "keep_ttl": 60},
        {**KEEP, "keep_ttl": "false"},
        {"op": "batch", "ops": [PUT], "keep_ttl": True},
        {"op": "txn", "then": [PUT], "keep_ttl": True},
        {"op": "txn", "then": [{**PUT, "KEEPTTL": True}]},
    ],
)
def test_a_wrong_use_of_keep_ttl_is_refused(write):
    with pytest.raises(BadRequest, match="`keep_ttl`"):
        prepare(write)


def test_a_put_with_a_ttl_has_the_same_effect_on_the_fast_and_slow_paths():
    """Only the first entry of a batch has a reading of the clock, and the puts behind it take the fast path."""
    fast, slow = Db(), Db()
    for db in (fast, slow):
        db.ask("put", key="leased", value=1, lease=db.ask("lease_grant", ttl=60)["lease"])
        db.at(1000, **PUT)
    for key, value in [(KEY, PUT["value"]), (KEY, [10**30]), ("leased", ""), ("new", None)]:
        put = {**PUT, "key": key, "value": value}
        assert prepare(put) == prepare({**put, "if": None})
        assert fast.apply(["put", key, value, {"ttl": 2500}]) == slow.at(1000, **put)
    assert list(fast.table.rows()) == list(slow.table.rows()) and fast.table.digest == slow.table.digest


def test_a_put_resets_or_clears_the_ttl():
    db = Db()
    db.at(0, **PUT)
    db.at(2000, **PUT)
    assert db.survives(4500)
    db.ask("put", key=KEY, value=1)
    assert db.survives(10**12) and "ttl" not in db.read(op="get", key=KEY)


def test_only_the_incr_that_creates_a_key_sets_its_time():
    db = Db()
    assert db.at(0, **INCR)["ttl"] == 2.5
    assert db.at(1000, **INCR)["ttl"] == 1.5
    assert db.at(2000, op="incr", key=KEY) == {"ok": True, "value": 3, "rev": 3, "version": 3, "ttl": 0.5}
    assert not db.survives(2501)
    db.ask("incr", key=KEY)
    assert "ttl" not in db.at(3000, **INCR) and db.survives(10**12)


def test_a_write_that_is_not_applied_leaves_the_ttl_unchanged():
    db = Db()
    db.at(0, **PUT)
    assert db.at(1000, **PUT, **{"if": {"exists": False}})["applied"] is False
    assert not db.at(1500, op="txn", then=[{**PUT, "ttl": 60}, {"op": "incr", "key": KEY}])["ok"]
    assert db.at(2000, op="txn", then=[{"op": "get", "key": KEY}])["results"][0]["ttl"] == 0.5


def test_a_retry_in_a_session_does_not_start_the_time_over():
    db = Db()
    session = db.open()
    assert db.at(0, **PUT, client=session, seq=1) == db.at(2000, **PUT, client=session, seq=1)
    assert not db.survives(2501)


def test_the_last_put_decides_whether_a_key_expires_by_ttl_or_by_lease():
    db = Db()
    lease = db.ask("lease_grant", ttl=60)["lease"]
    db.ask("put", key=KEY, value=1, lease=lease)
    db.at(0, **PUT)
    assert db.ask("lease_revoke", lease=lease)["deleted"] == 0
    db.ask("put", key=KEY, value=1, lease=db.ask("lease_grant", ttl=60)["lease"])
    assert db.survives(9000)


def test_the_history_says_why_a_key_was_deleted():
    db = Db()
    db.at(0, **PUT)
    db.ask("delete", key=KEY)
    db.at(0, **PUT)
    db.survives(9000)
    db.ask("put", key="later", value=1)
    changes = db.read(op="history")["changes"]
    assert [change.get("reason") for change in changes] == [None, None, None, "expired", None]
    assert not any("client" in change for change in changes)
    assert db.read(op="get", key=KEY, rev=3)["value"] == PUT["value"]


@pytest.mark.parametrize("ttl", [0, -1, 0.0001, "5", True, [1], 10**30, 366 * 86400])
@pytest.mark.parametrize("write", [PUT, INCR])
def test_a_wrong_ttl_is_refused(write, ttl):
    with pytest.raises(BadRequest, match="`ttl` is how long the key lives"):
        prepare({**write, "ttl": ttl})


@pytest.mark.parametrize(
    ("write", "message"),
    [
        ({**PUT, "lease": 1}, "not both"),
        ({"op": "batch", "ops": [], "ttl": 1}, "on each put or incr"),
        ({"op": "txn", "ttl": 1}, "on each put or incr"),
    ],
)
def test_a_ttl_that_would_have_no_effect_is_refused(write, message):
    with pytest.raises(BadRequest, match=message):
        prepare(write)


def test_a_null_ttl_means_no_expiry():
    assert prepare({**PUT, "ttl": None})[1][:2] == ["put", KEY] and not has_ttl(prepare({**INCR, "ttl": None})[1])


@pytest.mark.parametrize(
    "entry",
    [b'["timed",1,["put","a",1]]', b'["expire",1,["a"]]', b'["put","a",1,{"ttl":0}]', b'["incr","a",1,{"ttl":"1"}]'],
)
def test_a_forwarded_entry_cannot_carry_a_clock_reading_or_an_invalid_ttl(entry):
    assert not well_formed(entry, decode(b'{"c":%b}' % entry)["c"])


@pytest.mark.parametrize("write", [PUT, INCR])
def test_a_ttl_needs_the_right_to_write_its_key_and_no_other(write):
    _, command = prepare(write)
    Rights({"a": "rw"}).check(command)
    with pytest.raises(Forbidden):
        Rights({"a": "r", "b": "rw"}).check(command)
