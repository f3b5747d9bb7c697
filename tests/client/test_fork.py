"""A client after a fork: parent and child go on side by side, and neither takes what is the other's."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import pytest

import ddb
from ddb import aio, errors, wire
from ddb.client import prefetched_leases
from ddb.client.generated.client import Client
from tests.support.fake_server import FakeServer
from tests.support.forks import Child, in_child
from tests.support.harness import Cluster
from tests.support.proving import size
from tests.support.timeouts import HANG_S

KEY = '"\\😀'


pytestmark = [
    pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork"),
    pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning"),
]


@pytest.mark.slow
@pytest.mark.proof
def test_each_process_gets_the_answers_to_its_own_questions(client: Client) -> None:
    client.update({f"k{n}": n for n in range(8)})
    for _ in range(size(2, 10)):
        children = [Child(lambda n=n: client[f"k{n}"]) for n in range(8)]  # type: ignore[misc]
        for child in children:
            child.let_go()
        assert client["k5"] == 5
        assert [child.result() for child in children] == list(range(8))


def test_counter_increments_from_forked_children_are_each_applied_once(client: Client) -> None:
    counter = client.counter("visits")
    assert counter.incr() == 1

    def work() -> int:
        for _ in range(10):
            counter.incr()
        return 10

    children = [Child(work) for _ in range(4)]
    for child in children:
        child.let_go()
    assert [child.result() for child in children] == [10] * 4
    assert counter.incr() == 42


def test_a_child_cannot_write_in_its_parents_session_but_can_open_its_own(client: Client) -> None:
    def work() -> str:
        with pytest.raises(errors.BadRequest, match="open one here"):
            client.incr("n")
        with client.session():
            return str(client.incr("n").value)

    with client.session():
        assert client.incr("n").value == 1
        assert in_child(work) == "2"
        assert client.incr("n").value == 3


def test_a_child_neither_holds_nor_releases_its_parents_locks_leases_or_sessions(client: Client) -> None:
    def leave(session: Any, lease: Any, lock: Any) -> bool:
        session.__exit__(None, None, None)
        lease.__exit__(None, None, None)
        assert lock.lost and not lock.held
        with pytest.raises(errors.LockLost):
            lock.__exit__(None, None, None)
        return True

    session = client.session()
    with client.lock("l") as lock, client.barrier("b", ttl_s=60), client.lease(60) as lease, session:
        client.put("there", 1, lease=lease)
        assert in_child(lambda: leave(session, lease, lock)) is True
        assert in_child(client.close) is None
        assert client.incr("n").value == 1
        assert lock.held and lease.keepalive() > 0 and client.put("guarded", 1, if_=lock.guard).applied
        assert not client.barrier("b").wait(0) and "there" in client


def test_a_child_leaves_the_prefetched_lease_to_its_parent(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def lease_of_a_lock() -> int:
        with client.lock("l", 6000) as lock:
            return lock.lease.id

    monkeypatch.setattr(
        "ddb.client.transport.deadlines.WINDOW_MIN_S", HANG_S
    )  # a prefetched lease that comes too late is not asked for again
    monkeypatch.setattr(prefetched_leases, "YOUNG_MAX_S", 600)
    for _ in range(prefetched_leases.SERIES_MIN + 1):
        lease_of_a_lock()
    prefetched = client.call({"op": "lease_list"})["leases"][-1]["lease"]
    assert in_child(lease_of_a_lock) > prefetched
    assert in_child(client.close) is None
    assert lease_of_a_lock() == prefetched


@pytest.mark.usefixtures("patient")
def test_a_child_that_closes_its_client_leaves_the_parents_watch_alone() -> None:
    head, change = b'{"ok":true,"rev":1}', b'{"event":"delete","key":"k","rev":2}'
    with FakeServer(lambda request: wire.frame(head)) as server:
        with ddb.connect(server.address, discover=False) as db, db.watch("k") as watch:
            assert in_child(db.close) is None
            server._connections[0].sendall(wire.frame(change))
            assert watch.wait(HANG_S)
        assert server.ops == ["watch"]


def test_parent_and_child_are_told_of_every_change(client: Client) -> None:
    with client.watch(prefix="seen/") as watch:
        client.put("seen/0", 0)
        assert next(watch).key == "seen/0"
        child = Child(lambda: [next(watch).key for _ in range(20)])
        child.let_go()
        keys = [f"seen/{n}" for n in range(1, 21)]
        for key in keys:
            client.put(key, 0)
        assert [next(watch).key for _ in keys] == keys
        assert child.result() == keys


def test_an_on_change_watch_is_closed_in_the_child_but_not_in_the_parent(client: Client) -> None:
    with client.on_change(lambda event: None, "k") as watch:
        assert in_child(lambda: [watch.closed, watch.wait(HANG_S), list(watch)]) == [True, None, []]
        assert not watch.closed


def test_a_child_cannot_release_its_parents_lease_barrier_or_queue_task(client: Client) -> None:
    def work() -> float:
        remaining_s = lease.remaining_s
        with pytest.raises(errors.BadRequest, match="get one here"):
            lease.keep()
        lease.give_back()
        barrier.release()
        for block in (task, meeting):
            with pytest.raises(errors.LockLost, match="forked"):
                block.__exit__(None, None, None)
        return remaining_s

    lease, queue = client.lease(600), client.queue("q")
    queue.put("item")
    with client.barrier("b") as barrier, queue.take(ttl_s=600) as task, client.double_barrier("d", 1, 600) as meeting:
        assert in_child(work) == 0
        assert lease.keepalive() > 0 and not client.barrier("b").wait(0) and queue.size() == 1


@pytest.mark.parametrize("running", [False, True])
def test_an_asyncio_client_keeps_working_in_both_parent_and_child(client: Client, running: bool) -> None:
    db = aio.connect(client.servers, timeout_s=HANG_S)

    async def begin() -> tuple[aio.Watch, aio.Watch, aio.Lock]:
        lock = db.lock("l", ttl_s=600)
        await lock.acquire()
        return await db.watch("k"), await db.on_change(lambda event: None, "k"), lock

    async def work() -> list[Any]:
        await db.put("k", "child")
        seen = [(await anext(watch)).value, telling.closed, lock.lost]
        await db.close()
        return [*seen, watch.closed]

    def fork() -> Any:
        return in_child(lambda: asyncio.run(work()))

    async def fork_in_loop() -> Any:
        return fork()

    async def end() -> None:
        assert (await anext(watch)).value == "child"
        assert await db.put("k", "parent", if_=lock.guard)
        await db.close()

    with asyncio.Runner() as runner:
        watch, telling, lock = runner.run(begin())
        assert (runner.run(fork_in_loop()) if running else fork()) == ["child", True, True, True]
        runner.run(end())


def test_a_forked_process_has_sessions_of_its_own(alone: Cluster, client: Client) -> None:
    def work() -> int:
        with db:
            return db.incr(KEY).value

    with ddb.connect(alone.addresses, timeout_s=HANG_S, exactly_once=True) as db:
        db.incr(KEY)
        assert in_child(work) == 2 and in_child(db.close) is None
        db.incr(KEY)
        first, childs, last = (change.client for change in db.history(key=KEY, reverse=True, limit=3))
        assert first == last != childs and childs
