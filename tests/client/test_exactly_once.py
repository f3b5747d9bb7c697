"""A client with `exactly_once`: no call fails while a majority lives, and no write is applied twice."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import ddb
from ddb import aio, errors
from ddb.client import aio_numbering, aio_session_pool
from ddb.client.generated import numbering, session_pool
from ddb.client.generated.client import Client
from ddb.security.credentials import Credentials, hash_token
from tests.support import releases
from tests.support.either_client import Program
from tests.support.fake_server import failure
from tests.support.harness import Cluster, wait
from tests.support.lost_replies import Message, Relay
from tests.support.proving import size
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


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("three"), 3) as cluster:
        yield cluster


def sessions(cluster: Cluster) -> int:
    return int(cluster.nodes[0].status(HANG_S)["sessions"])


# Failures


@pytest.mark.proof
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_no_call_fails_and_none_counts_twice_when_the_leader_fails(do: Program, three: Cluster, fault: str) -> None:
    db = do.connect(three.addresses)
    do(db.delete_prefix(""))
    counted: list[int] = []
    over = threading.Event()

    def count() -> None:
        while not over.is_set():
            counted.append(do(db.incr(KEY)).value)

    def count_in_pipelines() -> None:
        while not over.is_set():
            pipe = db.pipeline()
            calls = [pipe.incr(KEY) for _ in range(100)]
            do(pipe.send())
            counted.extend([call.result.value for call in calls])

    def count_with_a_lease() -> None:
        while not over.is_set():
            lease = do(db.lease(600))
            assert do(db.put("mine", VALUE, if_={"exists": False}, lease=lease))
            counted.append(do(db.incr(KEY)).value)
            do(db.lease_revoke(lease.id))

    def go_on() -> None:
        before = len(counted)
        wait(lambda: len(counted) > before + 200 or any(worker.done() for worker in workers), HANG_S)

    workers = [do.threads.submit(work) for work in [count] * 8 + [count_in_pipelines, count_with_a_lease]]
    try:
        for _ in range(size(1, 10)):
            leader = three.wait_ready(HANG_S)
            go_on()
            harm, heal = (leader.kill, leader.start) if fault == "kill" else (leader.stop_signal, leader.cont)
            harm()
            try:
                go_on()
            finally:
                heal()
        go_on()
    finally:
        over.set()
    for worker in workers:
        worker.result()
    assert sorted(counted) == list(range(1, len(counted) + 1))
    assert do(db.get(KEY)).value == len(counted) and not do(db.leases())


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
    do(db.delete_prefix(""))
    assert do(db.count()) == 0 and len(relay.opened) == 1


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


def test_call_once_needs_no_exactly_once(do: Program, relay: Relay) -> None:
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
    assert send() == [errors.SessionExpired, None] and do(db.get(KEY)).value == 1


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


def test_a_session_that_may_have_expired_gets_no_write(
    do: Program, db: Any, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    do(db.incr(KEY))
    relay.expire()
    for module in (numbering, session_pool, aio_numbering, aio_session_pool):
        monkeypatch.setattr(module, "now", lambda now=module.now: now() + 59)
    relay.answer = relay.losing_first_replies
    assert do(db.incr(KEY)).value == 2
    assert relay.ops == ["session_open", "incr", "session_close", "session_open", "incr", "incr"]


def test_a_session_of_a_block_stays_the_programs_own(relay: Relay) -> None:
    with ddb.connect(relay.address, discover=False, timeout_s=HANG_S, exactly_once=True) as db:
        with db.session() as session:
            db.incr(KEY)
            assert relay.requests[-1]["client"] == session.id
            relay.expire()
            with pytest.raises(errors.SessionExpired):
                db.incr(KEY)
        assert db.incr(KEY).value == 2 and relay.requests[-1]["client"] == relay.opened[1]


def test_rights_decide_as_without_sessions(do: Program, secured: Cluster) -> None:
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


@pytest.mark.parametrize("if_", [None, {"key": "none", "exists": False}], ids=["plain", "conditional"])
def test_many_threads_or_tasks_share_few_sessions(do: Program, alone: Cluster, client: Client, if_: Any) -> None:
    before = sessions(alone)
    db = do.connect(alone.addresses)
    count = 400 if do.module is ddb else size(1000, 10_000)
    calls = [do.start(lambda: db.put(KEY, VALUE, if_=if_)) for _ in range(count)]
    assert sorted(call.result().version for call in calls) == list(range(1, count + 1))
    assert 0 < sessions(alone) - before <= session_pool.SESSIONS_MAX
    do(db.close())
    assert sessions(alone) == before


def test_a_slow_conditional_write_holds_up_no_other(do: Program, db: Any, relay: Relay) -> None:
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


def test_a_long_pipeline_keeps_its_order_in_few_rounds(
    do: Program, alone: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.retry.READ_ATTEMPT_S", HOUR_S)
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


@pytest.mark.parametrize("timeout_s", [None, 0.05], ids=["the client's", "the call's"])
def test_the_timeout_covers_opening_a_session(do: Program, relay: Relay, timeout_s: float | None) -> None:
    db = do.connect(relay.address, discover=False, timeout_s=HOUR_S if timeout_s else 0.05)
    relay.silent = True
    for call in [do.start(lambda: db.incr(KEY, timeout_s=timeout_s)) for _ in range(20)]:
        assert isinstance(error := call.exception(), errors.Unreachable) and error.definite
    relay.silent = False
    assert do(db.incr(KEY, timeout_s=HANG_S)).value == 1
    do(db.close())


def test_writes_that_time_out_leave_their_session_usable(do: Program, db: Any, relay: Relay) -> None:
    do(db.put(KEY, 0))
    relay.silent = True
    for _ in range(3):
        with pytest.raises(errors.DdbError):
            do(db.pop(KEY, timeout_s=0.02))
    relay.silent = False
    assert do(db.incr("n")).value == 1 and len(relay.opened) == 1


def test_cancelled_tasks_leave_the_client_usable(alone: Cluster, client: Client) -> None:
    async def work() -> None:
        async with aio.connect(alone.addresses, timeout_s=HANG_S, exactly_once=True) as db:
            for steps in range(20):  # while they open a session, wait for one, or wait for their replies
                tasks = [asyncio.create_task(db.setdefault(KEY, 1)) for _ in range(40)]
                for _ in range(steps):
                    await asyncio.sleep(0)
                for task in tasks:
                    task.cancel()
                assert (await db.incr("n")).value == steps + 1

    asyncio.run(work())


# The life of a client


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
def test_the_node_judges_a_malformed_write(do: Program, db: Any, then: Any) -> None:
    with pytest.raises(errors.BadRequest):
        do(db.call({"op": "txn", "then": then}))


def test_it_works_over_a_unix_socket(do: Program, alone: Cluster, client: Client) -> None:
    db = do.connect(alone.nodes[0].socket)
    rev = do(db.put(KEY, VALUE)).rev
    assert all(change.client for change in client.history(key=KEY, from_rev=rev))


def test_it_works_with_a_node_of_5_0_0(cluster: Callable[..., Cluster]) -> None:
    old = cluster(1, registry=False, start=False)
    releases.install("5.0.0", *old.nodes)
    with Relay(old.start().nodes[0]) as relay:
        relay.answer = relay.losing_first_replies
        with ddb.connect(relay.address, discover=False, timeout_s=HANG_S, exactly_once=True) as db:
            assert db.incr(KEY).value == 1
            db.lease_revoke(db.lease(600).id)
            assert not db.leases()
    assert sessions(old) == 0
