"""Sessions: a write is applied once, and gets the same reply each time."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb.client.transport.failover import Call
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import Exchange, Failed
from ddb.errors import BadRequest
from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare, well_formed
from ddb.state import sessions
from ddb.strict_json import decode, decode_trusted, encode
from tests.support.proving import examples
from tests.support.state_machines import MemoryMachine, batch_of, whole_digest


@pytest.fixture
def db() -> Iterator[MemoryMachine]:
    db = MemoryMachine()
    yield db
    assert whole_digest(db.table) == db.table.digest


def test_a_write_that_is_sent_twice_is_applied_once_and_gets_the_same_reply(db: MemoryMachine) -> None:
    client = db.open()
    first = db.raw("incr", key="n", client=client, seq=1)
    assert decode(first)["value"] == 1
    assert db.raw("incr", key="n", client=client, seq=1) == first
    assert db.ask("incr", key="n", client=client, seq=2)["value"] == 2
    assert db.raw("incr", key="n", client=client, seq=1) == first


def test_a_different_write_that_reuses_a_seq_is_ignored_and_gets_the_original_reply(db: MemoryMachine) -> None:
    client = db.open()
    first = db.raw("put", key="a", value=1, client=client, seq=7)
    assert db.raw("delete", key="a", client=client, seq=7) == first
    assert db.table.row("a") is not None


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ({"op": "put", "key": "k", "value": [1, {"a": "é"}]}, {"version": 2}),
        ({"op": "put", "key": "k", "value": 2, "if": {"rev": 0}}, {"applied": False}),
        ({"op": "delete", "key": "k"}, {"deleted": 1}),
        ({"op": "incr", "key": "k", "by": 5}, {"value": 6}),
        ({"op": "batch", "ops": [{"op": "put", "key": "k", "value": 5}, {"op": "delete", "key": "x"}]}, {"ok": True}),
        ({"op": "txn", "then": [{"op": "incr", "key": "k"}, {"op": "get", "key": "k"}]}, {"succeeded": True}),
        ({"op": "lease_grant", "ttl": 5}, {"ttl": 5}),
    ],
)
def test_every_kind_of_write_is_deduplicated_in_a_session(
    db: MemoryMachine, request_: dict[str, Any], expected: dict[str, Any]
) -> None:
    db.ask("put", key="k", value=1)
    client = db.open()
    first = db.raw(**request_, client=client, seq=1)
    assert expected.items() <= decode(first).items()
    before = db.table.digest, len(db.machine.leases)
    assert db.raw(**request_, client=client, seq=1) == first
    rows = dict(db.table.rows())
    db.restore()
    assert db.raw(**request_, client=client, seq=1) == first
    assert dict(db.table.rows()) == rows and len(db.machine.leases) == before[1]


@pytest.mark.parametrize("end", [["user_remove", "ada"], ["user_allow", "ada", {"": "r"}]])
def test_a_session_write_that_revokes_its_own_users_access_succeeds_and_closes_the_session(
    db: MemoryMachine, end: list[Any]
) -> None:
    with pytest.raises(BadRequest, match="Omit `client`"):
        prepare({"op": end[0], "name": "ada", "allow": {}, "client": 1, "seq": 1})
    ada = db.ask("user_add", name="ada", hash="0" * 64, allow={"": "admin"})["rev"]

    def applied(command: list[Any]) -> dict[str, Any]:
        """Apply an entry as it may stand in a log, whatever is refused today."""
        entry = ["as", ada, command]
        (reply,) = db.machine.apply_batch(encode_batch(db.machine.applied + 1, 1, 0, [encode(entry)], [entry]))
        return dict(decode(reply))

    client = applied(["session_open"])["client"]
    assert applied(["once", client, 1, end])["ok"] and not len(db.machine.sessions)


def test_a_write_rejected_as_overloaded_can_be_retried_with_the_same_seq(
    db: MemoryMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = db.open()
    with monkeypatch.context() as patch:
        patch.setattr("ddb.state.leases.LEASES_MAX", 0)
        assert db.ask("lease_grant", ttl=5, client=client, seq=1)["error"] == "overloaded"
    assert db.ask("lease_grant", ttl=5, client=client, seq=1)["ttl"] == 5


def test_a_refusal_is_remembered_like_any_reply(db: MemoryMachine) -> None:
    client = db.open()
    db.ask("put", key="k", value="text")
    first = db.raw("incr", key="k", client=client, seq=1)
    assert decode(first)["error"] == "bad_request"
    db.ask("put", key="k", value=1)
    assert db.raw("incr", key="k", client=client, seq=1) == first
    assert db.ask("incr", key="k", client=client, seq=2)["value"] == 2


def test_a_failed_transaction_is_rolled_back_and_is_not_applied_on_retry(db: MemoryMachine) -> None:
    client = db.open()
    db.ask("put", key="text", value="x")
    operations = [{"op": "put", "key": "a", "value": 1}, {"op": "incr", "key": "text"}]
    first = db.raw("txn", then=operations, client=client, seq=1)
    assert decode(first)["error"] == "bad_request" and db.table.row("a") is None
    db.ask("put", key="text", value=1)
    assert db.raw("txn", then=operations, client=client, seq=1) == first
    assert db.table.row("a") is None


def test_seqs_may_come_in_any_order_and_with_gaps(db: MemoryMachine) -> None:
    client = db.open()
    replies = {seq: db.raw("incr", key="n", client=client, seq=seq) for seq in (5, 2, 9, 1, 1000)}
    assert [decode(reply)["value"] for reply in replies.values()] == [1, 2, 3, 4, 5]
    for seq, reply in replies.items():
        assert db.raw("incr", key="n", client=client, seq=seq) == reply


def test_sessions_are_independent(db: MemoryMachine) -> None:
    one, other = db.open(), db.open()
    assert db.ask("incr", key="n", client=one, seq=1)["value"] == 1
    assert db.ask("incr", key="n", client=other, seq=1)["value"] == 2


def test_an_unknown_session_is_expired_and_nothing_is_done(db: MemoryMachine) -> None:
    reply = db.ask("put", key="k", value=1, client=77, seq=1)
    assert reply["error"] == "session_expired" and db.table.row("k") is None


def test_the_64_latest_replies_are_cached_and_older_writes_are_never_reapplied(db: MemoryMachine) -> None:
    client = db.open()
    replies = {seq: db.raw("incr", key="n", client=client, seq=seq) for seq in range(1, 101)}
    for seq in range(1, 37):
        assert db.ask("incr", key="n", client=client, seq=seq)["error"] == "session_expired"
    for seq in range(37, 101):
        assert db.raw("incr", key="n", client=client, seq=seq) == replies[seq]
    assert db.ask("incr", key="n")["value"] == 101


def test_replies_to_64_in_flight_writes_are_all_cached_even_if_they_arrive_out_of_order(db: MemoryMachine) -> None:
    client = db.open()
    for seq in range(1, 33):
        db.ask("incr", key="n", client=client, seq=seq)
    late = list(range(96, 32, -1))
    replies = {seq: db.raw("incr", key="n", client=client, seq=seq) for seq in late}
    assert [decode(r)["ok"] for r in replies.values()] == [True] * 64
    assert all(db.raw("incr", key="n", client=client, seq=seq) == replies[seq] for seq in late)


@pytest.mark.slow
@given(st.randoms(use_true_random=False))
@examples(30)
def test_a_client_that_stays_within_a_window_of_64_seqs_can_recover_every_lost_reply(
    rng: random.Random,
) -> None:
    db = MemoryMachine()
    client, sent = db.ask("session_open")["client"], 0
    unanswered: set[int] = set()
    while sent < 300 or unanswered:
        if sent < 300 and min(unanswered, default=sent) > sent + 1 - 64:
            sent = seq = sent + 1
            unanswered.add(seq)
        else:
            seq = rng.choice(sorted(unanswered))
        assert db.ask("incr", key=f"k{seq}", client=client, seq=seq)["value"] == 1
        if rng.random() < 0.5:  # otherwise the reply is lost
            unanswered.remove(seq)


def test_cached_replies_are_capped_at_32_kib_but_the_latest_is_always_kept(db: MemoryMachine) -> None:
    client = db.open()
    db.ask("put", key="k", value="x" * 20_000)
    read = {"then": [{"op": "get", "key": "k"}]}
    first = db.raw("txn", **read, client=client, seq=1)
    assert len(first) > 20_000
    assert db.raw("txn", **read, client=client, seq=1) == first
    second = db.raw("txn", **read, client=client, seq=2)
    assert db.raw("txn", **read, client=client, seq=2) == second
    assert db.ask("txn", **read, client=client, seq=1)["error"] == "session_expired"
    records = db.table.system_records.by_name
    assert sum(map(len, records.values())) < 32 << 10


def test_a_write_whose_reply_exceeds_32_kib_is_rolled_back_and_the_error_is_cached(db: MemoryMachine) -> None:
    client = db.open()
    db.ask("put", key="k", value="x" * 40_000)
    request = {"then": [{"op": "put", "key": "a", "value": 1}, {"op": "get", "key": "k"}]}
    first = db.raw("txn", **request, client=client, seq=1)
    assert decode(first)["error"] == "too_large" and db.table.row("a") is None
    db.ask("put", key="k", value=1)
    assert db.raw("txn", **request, client=client, seq=1) == first
    assert db.table.row("a") is None


def test_the_reply_to_a_late_low_seq_is_cached_even_if_higher_seqs_have_filled_the_cache(db: MemoryMachine) -> None:
    client = db.open()
    for seq in range(100, 164):
        db.ask("incr", key="n", client=client, seq=seq)
    low = db.raw("incr", key="n", client=client, seq=5)
    assert decode(low)["value"] == 65
    assert db.raw("incr", key="n", client=client, seq=5) == low
    assert db.ask("incr", key="n", client=client, seq=100)["error"] == "session_expired"
    assert db.ask("incr", key="n", client=client, seq=6)["error"] == "session_expired"  # its reply is forgotten


def test_a_closed_session_leaves_nothing_behind(db: MemoryMachine) -> None:
    client = db.open()
    for seq in range(1, 10):
        db.ask("incr", key="n", client=client, seq=seq)
    assert db.ask("session_close", client=client)["closed"] == 1
    assert db.table.system_records.by_name == {}
    assert db.ask("session_close", client=client)["closed"] == 0
    assert db.ask("incr", key="n", client=client, seq=10)["error"] == "session_expired"


def test_a_session_that_was_used_since_does_not_expire(db: MemoryMachine) -> None:
    idle, busy = db.open(), db.open()
    seen = [(idle, idle), (busy, busy)]
    db.ask("incr", key="n", client=busy, seq=1)
    assert db.expire(*seen, (999, 5))["expired"] == 1
    assert db.ask("incr", key="n", client=idle, seq=1)["error"] == "session_expired"
    assert db.ask("incr", key="n", client=busy, seq=2)["value"] == 2


def test_a_repeated_write_counts_as_use(db: MemoryMachine) -> None:
    client = db.open()
    db.ask("incr", key="n", client=client, seq=1)
    seen = dict(db.machine.sessions.last_uses())
    db.ask("incr", key="n", client=client, seq=1)
    assert db.expire((client, seen[client]))["expired"] == 0


def test_the_number_of_sessions_has_a_limit(db: MemoryMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 3)
    opened = [db.open() for _ in range(3)]
    assert db.ask("session_open")["error"] == "overloaded"
    db.ask("session_close", client=opened[0])
    assert db.ask("session_open")["ok"]


def test_session_writes_still_succeed_after_the_batch_reply_budget_is_spent(db: MemoryMachine) -> None:
    client = db.open()
    db.ask("put", key="k", value="x" * 30_000)
    read = {"op": "txn", "then": [{"op": "get", "key": "k"}]}
    requests = [{**read, "client": client, "seq": seq} for seq in range(1, 1500)]
    replies = db.machine.apply_batch(batch_of(db.machine.applied + 1, *requests))
    assert all(reply.startswith(b'{"ok":true') for reply in replies)


@pytest.mark.parametrize(
    "command",
    [
        ["once", 1, 1, ["once", 1, 1, ["put", "k", 1]]],
        ["once", 1, 1, ["session_open"]],
        ["once", 1, 1, ["session_close", 1]],
        ["once", 0, 1, ["put", "k", 1]],
        ["once", 1, True, ["put", "k", 1]],
        ["once", 1, 1],
        ["once", 1, 1, ["noop"]],
        ["once", 1, 1, []],
        ["session_expire", [[1, 1]]],
        ["session_close", "1"],
        ["lease_expire", [1]],
        ["lease_grant", 0],
        ["lease_grant", 1.5],
        ["lease_revoke", None],
        ["put", "k", 1, {}],
        ["put", "k", 1, {"lease": 0}],
        ["put", "k", 1, {"lease": 1, "colour": 1}],
        ["txn", [], [["put", "k", 1, {"if": []}]], []],
        ["batch", [["delete", "k", {"if": []}]]],
    ],
)
def test_no_member_can_forward_a_command_that_clients_may_not_send(command: list[Any]) -> None:
    assert not well_formed(encode(command), command)


@pytest.mark.parametrize(
    "command",
    [
        ["once", 1, 1, ["put", "k", {"if": 1}]],
        ["once", 3, 9, ["txn", [], [["put", "k", 1, {"lease": 4}], ["put", "k", {"if": 1}]], []]],
        ["once", 1, 1, ["lease_grant", 1000]],
        ["put", "k", 1, {"lease": 4}],
        ["put", "k", 1, {"if": [{"key": "k", "op": "=", "rev": 0}], "lease": 4}],
        ["session_open"],
        ["session_close", 12],
        ["lease_grant", 1],
        ["lease_revoke", 12],
        ["batch", [["put", "k", {"if": 2}], ["put", "a", 1, {"lease": 3}]]],
    ],
)
def test_members_may_forward_every_command_that_clients_may_send(command: list[Any]) -> None:
    assert well_formed(encode(command), command)


@pytest.mark.parametrize(
    "request_",
    [
        {"op": "session_open"},
        {"op": "session_close", "client": 2**53},
        {"op": "lease_grant", "ttl": 31_536_000},
        {"op": "lease_grant", "ttl": 0.001},
        {"op": "lease_revoke", "lease": 1},
        {"op": "put", "key": "k", "value": {"if": []}, "lease": 2**53},
        {"op": "put", "key": "k", "value": 1, "lease": 3, "if": {"exists": False}},
        {"op": "batch", "ops": [{"op": "put", "key": "k", "value": {}, "lease": 3}, {"op": "delete", "key": "k"}]},
        {"op": "txn", "if": {"key": "k", "rev": 0}, "then": [{"op": "put", "key": "k", "value": [], "lease": 3}]},
    ],
)
@pytest.mark.parametrize("numbers", [{}, {"client": 7, "seq": 2**53}])
def test_a_leader_accepts_every_command_that_a_follower_accepts(
    request_: dict[str, Any], numbers: dict[str, int]
) -> None:
    if request_["op"].startswith("session") and numbers:
        return  # these can't be writes of a session
    entry, _ = prepare({**request_, **numbers})
    command = decode_trusted(entry)
    assert well_formed(entry, command)
    assert (command[0] == "once") is bool(numbers)


WRITE = st.tuples(st.integers(0, 2), st.integers(1, 12), st.sampled_from(["incr", "put", "text", "close", "restore"]))


@examples(150)
@given(st.lists(WRITE, max_size=80), st.integers(1, 5))
def test_random_session_writes_match_a_reference_model(writes: list[tuple[int, int, str]], kept_max: int) -> None:
    """A write with a new seq is applied. A write with a used one gets the first reply or `session_expired`, and does
    nothing. The machine may start again from its table at any time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sessions, "REPLIES_MAX", kept_max)
        db = MemoryMachine()
        clients = [db.open() for _ in range(3)]
        answered: dict[tuple[int, int], bytes] = {}
        count = 0
        for who, seq, what in writes:
            client = clients[who]
            if what == "restore":
                db.restore()
                continue
            if what == "close":
                db.ask("session_close", client=client)
                clients[who] = db.open()
                continue
            request = {"op": "incr", "key": "text" if what == "text" else "n"}
            if what == "put":
                db.ask("put", key="text", value="x")
            reply = db.raw(**request, client=client, seq=seq)
            known = answered.get((client, seq))
            if known is None and decode(reply).get("error") != "session_expired":
                answered[client, seq] = reply
                count += request["key"] == "n"
            else:
                assert reply == known or decode(reply)["error"] == "session_expired"
            assert len(db.machine.sessions._sessions[client].replies) <= kept_max
            if decode(reply).get("error") != "session_expired":
                assert db.raw(**request, client=client, seq=seq) == reply
        row = db.table.row("n")
        assert (0 if row is None else int(row[0])) == count
        assert whole_digest(db.table) == db.table.digest


def test_the_client_repeats_an_open_write_elsewhere_with_its_seq() -> None:
    """Of three attempts, two are lost after they were sent (client/transport/failover.py)."""
    clock = iter(range(1000))
    cluster = ClusterView(["a:1", "b:1"], discover=False)
    request = {"op": "incr", "key": "n", "client": 3, "seq": 5}
    steps = Call(cluster, request, None, 100.0, lambda: float(next(clock)), random.Random(1)).run()
    asked: list[tuple[str, object]] = []
    effect = next(steps)
    try:
        while True:
            if not isinstance(effect, Exchange):
                effect = steps.send(None)
                continue
            sent = decode(effect.payloads[0])
            asked.append((effect.address, (sent["client"], sent["seq"])))
            if len(asked) < 3:
                effect = steps.send([Failed("the connection broke", sent=True)])
            else:
                effect = steps.send([b'{"ok":true,"value":1,"rev":7,"version":1}'])
    except StopIteration as end:
        assert end.value["value"] == 1
    assert [numbers for _, numbers in asked] == [(3, 5)] * 3
    assert {address for address, _ in asked} == {"a:1", "b:1"}


def test_sessions_have_the_same_digest_as_in_release_5_9(db: MemoryMachine) -> None:
    """The members of a mixed cluster compare digests, so the names and checksums of records must not change."""
    clients = [db.open(), db.open()]
    for seq in range(1, 100):
        for client in clients:
            db.ask("put", key='"\\😀', value=['"\\\n', 10**30], client=client, seq=seq)
        if seq == 80:
            db.restore()
    db.ask("txn", then=[{"op": "get", "key": '"\\😀'}], client=clients[0], seq=100)
    db.ask("session_close", client=clients[1])
    assert db.table.digest == 9443427182306449943
