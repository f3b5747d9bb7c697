"""A client with `exactly_once`: no call fails while a majority lives, and no write is applied twice."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import ddb
from ddb import errors
from ddb.client.aio.sessions import numbering as aio_numbering
from ddb.client.aio.sessions import session_pool as aio_session_pool
from ddb.client.generated.client import Client
from ddb.client.generated.sessions import numbering, session_pool
from ddb.security.credentials import Credentials, hash_token
from tests.support.either_client import Program, client_of
from tests.support.fake_server import failure
from tests.support.harness import Cluster, wait
from tests.support.lost_replies import Message, Relay
from tests.support.proving import size
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HANG_S, HOUR_S

KEY = '"\\😀'


VALUE = ['"\\', 10**30, "😀"]


@pytest.fixture
def do(do: Program) -> Program:
    do.options["exactly_once"] = True
    return do


@pytest.fixture
def db(do: Program, relay: Relay) -> Iterator[Any]:
    """A client that reaches the node through the relay."""
    one = do.connect(relay.address, discover=False)
    yield one
    relay.answer = relay.passed_on
    do(one.close())


def sessions(cluster: Cluster) -> int:
    return int(cluster.nodes[0].status(HANG_S)["sessions"])


# Failures


def test_each_kind_of_write_is_applied_once_if_its_reply_is_lost(do: Program, db: Any, relay: Relay) -> None:
    relay.answer = relay.losing_first_replies
    put = {"op": "put", "key": KEY, "value": VALUE}
    assert do(db.setdefault(KEY, VALUE)) == VALUE
    assert do(db.put(KEY, VALUE)).version == 2
    assert do(db.put(KEY, VALUE, if_={"version": 2})).version == 3
    assert do(db.put(KEY, VALUE, repeat=True)).version == 4
    assert do(db.txn({"key": KEY, "version": 4}, put))
    do(db.batch([put]))
    do(db.update({KEY: VALUE}))
    assert do(db.call(put))["version"] == 8
    assert do(db.pop(KEY)) == VALUE
    assert do(db.incr(KEY)).value == 1
    assert do(db.delete(KEY)).deleted == 1
    assert do(db.counter(KEY).incr()) == 1
    queue = db.queue(KEY)
    do(queue.put(VALUE))
    assert do(queue.get(wait_s=0)) == VALUE and do(queue.size()) == 0
    lease = do(db.lease(600))
    assert [info.id for info in do(db.leases())] == [lease.id]
    do(db.lease_revoke(lease.id))
    do(db.delete_prefix("", all_keys=True))
    assert do(db.count()) == 0 and len(relay.opened) == 1


@pytest.mark.slow
def test_dictionaries_transactions_and_recipes_survive_lost_replies(relay: Relay) -> None:
    relay.answer = relay.losing_first_replies
    with ddb.connect(relay.address, discover=False, timeout_s=HANG_S, exactly_once=True) as db:
        db[KEY] = 1
        db.transact(lambda tx: tx.put(KEY, tx[KEY] + 1))
        assert (db[KEY], db.get(KEY).version) == (2, 2)
        del db[KEY]
        with db.lock("l", 600), db.semaphore("s", 2, 600), db.barrier("b", 600):
            assert len(db.leases()) == 3
        db.queue("q").put(VALUE)
        with db.queue("q").take(ttl_s=600) as task:
            task.put(KEY, task.value)
        assert db.get(KEY).version == 1 and not db.leases()


def test_a_repeated_read_of_a_pipeline_sees_no_later_write(do: Program, db: Any, relay: Relay) -> None:
    def answer(request: Message) -> Message:
        is_first_read = request["op"] == "get" and relay.ops.count("get") == 1
        return failure("no_leader") if is_first_read else relay.passed_on(request)

    do(db.put(KEY, 1))
    relay.answer = answer
    pipe = db.pipeline()
    pipe.put(KEY, 2)
    seen = pipe.get(KEY)
    pipe.put(KEY, 3)
    do(pipe.send())
    assert seen.result.value == 2


def test_call_once_deduplicates_a_write_even_with_exactly_once_disabled(do: Program, relay: Relay) -> None:
    relay.answer = relay.losing_first_replies
    db = do.connect(relay.address, discover=False, exactly_once=False)
    assert do(db.call_once({"op": "incr", "key": KEY}))["value"] == 1
    with pytest.raises(errors.OutcomeUnknown):
        do(db.incr(KEY))
    do(db.close())


# Sessions that end


def test_an_expired_session_is_replaced_unnoticed(do: Program, db: Any, relay: Relay) -> None:
    do(db.incr(KEY))
    relay.expire()
    assert do(db.incr(KEY)).value == 2
    relay.expire()
    pipe = db.pipeline()
    calls = [pipe.incr(KEY), pipe.incr(KEY), pipe.get(KEY), pipe.incr(KEY)]
    do(pipe.send())
    assert [call.result.value for call in calls] == [3, 4, 4, 5] and len(relay.opened) == 3


def test_a_pipeline_keeps_its_order_if_only_some_of_its_sessions_have_ended(do: Program, db: Any, relay: Relay) -> None:
    def send() -> list[Any]:
        pipe = db.pipeline()
        calls = [pipe.put(KEY, n, if_={"key": "none", "exists": False}) for n in range(2)]
        do.start(pipe.send).exception()
        return [call.error and type(call.error) for call in calls]

    assert send() == send() == [None, None] and len(relay.opened) == 2
    relay.expire(relay.opened[0])
    assert send() == [None, None] and do(db.get(KEY)).value == 1


def test_a_session_that_ends_after_a_lost_reply_leaves_the_outcome_unknown(do: Program, db: Any, relay: Relay) -> None:
    def answer(request: Message) -> None:
        relay.answer = relay.passed_on
        relay.passed_on(request)
        relay.expire()

    do(db.incr(KEY))
    relay.answer = answer
    with pytest.raises(errors.SessionLost) as caught:
        do(db.incr(KEY))
    assert not caught.value.definite and do(db.incr(KEY)).value == 3


def test_a_session_that_may_have_expired_is_replaced_before_the_next_write(
    do: Program, db: Any, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    do(db.incr(KEY))
    relay.expire()
    for module in (numbering, session_pool, aio_numbering, aio_session_pool):
        monkeypatch.setattr(module, "now", lambda now=module.now: now() + 59)
    relay.answer = relay.losing_first_replies
    assert do(db.incr(KEY)).value == 2
    assert relay.ops == ["session_open", "incr", "session_close", "session_open", "incr", "incr"]


def test_an_explicit_session_is_not_replaced_automatically_when_it_expires(relay: Relay) -> None:
    with ddb.connect(relay.address, discover=False, timeout_s=HANG_S, exactly_once=True) as db:
        with db.session() as session:
            db.incr(KEY)
            assert relay.requests[-1]["client"] == session.id
            relay.expire()
            with pytest.raises(errors.SessionExpired):
                db.incr(KEY)
        assert db.incr(KEY).value == 2 and relay.requests[-1]["client"] == relay.opened[1]


@pytest.mark.slow
def test_permissions_apply_the_same_way_with_exactly_once_enabled(do: Program, secured: Cluster) -> None:
    node = secured.nodes[0]
    name = do.module.__name__.replace(".", "-")
    assert node.ask(HANG_S, op="user_add", name=name, hash=hash_token(name), allow={"": "r"})["ok"]
    credentials = dataclasses.replace(Credentials.load(secured.directory / "registry" / "admin.ddb"), token=name)
    db = do.connect(node.address, credentials=credentials)
    assert do(db.txn((), {"op": "get", "key": KEY}))
    with pytest.raises(errors.Forbidden, match="may not write"):
        do(db.incr(name))
    assert sessions(secured) == 0
    assert node.ask(HANG_S, op="user_allow", name=name, allow={name: "rw", "other": "rw"})["ok"]
    assert do(db.incr(name)).value == 1
    assert node.ask(HANG_S, op="user_allow", name=name, allow={"other": "r"})["ok"]
    assert sessions(secured) == 0 and do(db.incr(name)).value == 2


def test_a_full_disk_still_takes_deletes(do: Program, db: Any, relay: Relay, client: Client) -> None:
    client.put(KEY, VALUE)
    relay.answer = lambda request: relay.passed_on(request) if request["op"] == "delete" else failure("read_only")
    with pytest.raises(errors.ReadOnly):
        do(db.put(KEY, 1))
    assert do(db.delete(KEY)).deleted == 1


# Many at once


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("if_", [{"key": "none", "exists": False}, None], ids=["conditional", "plain"])
def test_many_threads_or_tasks_share_few_sessions(do: Program, alone: Cluster, client: Client, if_: Any) -> None:
    before = sessions(alone)
    db = do.connect(alone.addresses)
    count = size(200, 400) if do.module is ddb else size(600, 10_000)
    calls = [do.start(lambda: db.put(KEY, VALUE, if_=if_)) for _ in range(count)]
    assert sorted(call.result().version for call in calls) == list(range(1, count + 1))
    assert 0 < sessions(alone) - before <= session_pool.SESSIONS_MAX
    do(db.close())
    assert sessions(alone) == before


def test_a_slow_conditional_write_does_not_block_other_writes(do: Program, db: Any, relay: Relay) -> None:
    go = threading.Event()
    relay.answer = lambda request: (request.get("key") != "slow" or go.wait(HANG_S)) and relay.passed_on(request)
    slow = do.start(lambda: db.setdefault("slow", 1))
    wait(lambda: "put" in relay.ops, HANG_S)
    assert do(db.setdefault(KEY, 2)) == 2 and do(db.incr(KEY)).value == 3 and not slow.done()
    go.set()
    assert slow.result() == 1


def test_writes_wait_in_order_if_the_cluster_gives_no_more_sessions(do: Program, db: Any, relay: Relay) -> None:
    go = threading.Event()

    def answer(request: Message) -> Message:
        if request["op"] == "session_open":
            return failure("read_only")
        go.wait(HANG_S)
        return relay.passed_on(request)

    do(db.put(KEY, 0))
    relay.answer = answer
    calls = []
    for n in range(5):
        calls.append(do.start(lambda n=n: db.put(KEY, n + 1, if_={"value": n})))
        wait(lambda n=n: relay.ops.count("put") == 2 and len(db._pool._state._waiting) == n, HANG_S)
    with pytest.raises(errors.Overloaded):
        do(db.put(KEY, -1, timeout_s=0.01))
    go.set()
    assert all(call.result() for call in calls)


@pytest.mark.slow
def test_a_long_pipeline_keeps_its_order_and_needs_few_round_trips(
    do: Program, alone: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.transport.timeouts.READ_ATTEMPT_S", HOUR_S)
    db = do.connect(alone.addresses)
    rounds = []
    call_many = db._connections.call_many
    db._connections.call_many = lambda requests, *rest: rounds.append(len(requests)) or call_many(requests, *rest)
    pipe = db.pipeline()
    calls = [pipe.put(KEY, n, if_={"version": n} if 0 < n < 200 else None) for n in range(2000)]
    do(pipe.send())
    assert [call.result.version for call in calls] == list(range(1, 2001))
    assert max(rounds) > numbering.WINDOW and len(rounds) < 100


# Writes that are given up


@pytest.mark.parametrize("timeout_s", [None, 0.5], ids=["the client's", "the call's"])
@simulated()
async def test_the_timeout_covers_opening_a_session(sim: Observed, timeout_s: float | None) -> None:
    db = sim.connect(exactly_once=True, timeout_s=HOUR_S if timeout_s else 0.5)
    sim.delays_s["session_open"] = HOUR_S
    with sim.takes(0.4, 0.51):
        failures = await asyncio.gather(*(db.incr(KEY, timeout_s=timeout_s) for _ in range(20)), return_exceptions=True)
    assert all(isinstance(error, errors.Unreachable) and error.definite for error in failures)
    sim.delays_s.clear()
    assert (await db.incr(KEY)).value == 1


def test_a_timeout_while_waiting_for_a_session_is_a_definite_failure(relay: Relay) -> None:
    relay.silent = True
    with client_of(relay, exactly_once=True, timeout_s=HOUR_S) as db, ThreadPoolExecutor(20) as pool:
        calls = [pool.submit(db.incr, KEY, timeout_s=0.05) for _ in range(20)]
        assert all(call.exception().definite for call in calls)
        relay.silent = False
        assert db.incr(KEY).value == 1


def test_writes_that_time_out_leave_their_session_usable(do: Program, db: Any, relay: Relay) -> None:
    do(db.put(KEY, 0))
    relay.silent = True
    for _ in range(3):
        with pytest.raises(errors.DdbError):
            do(db.pop(KEY, timeout_s=0.02))
    relay.silent = False
    assert do(db.incr("n")).value == 1 and len(relay.opened) == 1


@simulated()
async def test_cancelled_tasks_leave_the_client_usable(sim: Observed) -> None:
    db = sim.connect(exactly_once=True)
    for step in range(20):  # while they open a session, wait for one, or wait for their replies
        tasks = [asyncio.create_task(db.setdefault(KEY, 1)) for _ in range(40)]
        await asyncio.sleep(step * 0.0002)
        for task in tasks:
            task.cancel()
        assert (await db.incr("n")).value == step + 1


# The life of a client


@pytest.mark.slow
def test_a_long_pipeline_opens_its_sessions_in_one_round_trip(do: Program, db: Any, relay: Relay) -> None:
    do(db.put(KEY, 0))
    pipe = db.pipeline()
    for number in range(200):
        pipe.put(KEY, number)
    do(pipe.send())
    assert relay.ops == ["session_open", "put", *["session_open"] * 3, *["put"] * 200]


def test_a_client_that_does_not_write_opens_no_session(do: Program, db: Any, relay: Relay) -> None:
    assert relay.ops == []
    pipe = db.pipeline()
    pipe.get(KEY)
    do(pipe.send())
    assert do(db.txn({"key": KEY, "exists": False}, {"op": "get", "key": KEY}))
    do(db.close())
    with pytest.raises(errors.BadRequest, match="closed"):
        do(db.incr(KEY))
    assert relay.ops == ["get", "txn"]


@pytest.mark.parametrize("then", [5, "get", [5], [{"op": []}]])
def test_a_malformed_transaction_is_rejected_as_a_bad_request(do: Program, db: Any, then: Any) -> None:
    with pytest.raises(errors.BadRequest):
        do(db.call({"op": "txn", "then": then}))


def test_it_works_over_a_unix_socket(do: Program, alone: Cluster, client: Client) -> None:
    db = do.connect(alone.nodes[0].socket)
    rev = do(db.put(KEY, VALUE)).rev
    assert all(change.client for change in client.history(key=KEY, from_rev=rev))
