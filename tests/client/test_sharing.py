"""Threads and tasks may share the object of a recipe, and release what another one holds."""

from __future__ import annotations

import asyncio
import copy
import pickle
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from typing import Any

import pytest

from ddb import aio, errors
from ddb.client.generated.client import Client
from ddb.client.generated.locks.holds import Hold
from tests.support.harness import Cluster
from tests.support.timeouts import HANG_S


@pytest.mark.parametrize("limit", [1, 2])
def test_threads_that_share_a_lock_or_semaphore_exclude_one_another(client: Client, limit: int) -> None:
    shared = client.lock("l") if limit == 1 else client.semaphore("s", 2)
    inside: list[int] = []
    most: list[int] = []

    def work(n: int) -> None:
        for _ in range(3):
            with shared:
                inside.append(n)
                most.append(len(inside))
                time.sleep(0.005)
                inside.remove(n)

    workers = [threading.Thread(target=work, args=(n,)) for n in range(4)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert len(most) == 12 and max(most) <= limit and not client.leases() and not shared.held


HOLDS: dict[str, tuple[Callable[[Any], Any], str, str]] = {
    "lock": (lambda db: db.lock("l"), "acquire", "release"),
    "read lock": (lambda db: db.read_lock("l"), "acquire", "release"),
    "write lock": (lambda db: db.write_lock("l"), "acquire", "release"),
    "semaphore": (lambda db: db.semaphore("s", 2), "acquire", "release"),
    "election": (lambda db: db.election("e"), "campaign", "resign"),
    "party": (lambda db: db.party("p"), "acquire", "release"),
    "barrier": (lambda db: db.barrier("b", 60), "hold", "release"),
    "lasting barrier": (lambda db: db.barrier("b"), "hold", "release"),
    "double barrier": (lambda db: db.double_barrier("d", 1), "enter", "leave"),
}
"""How each recipe is made, and its methods that take it and give it back."""


@pytest.mark.parametrize("kind", HOLDS)
def test_a_thread_may_release_what_another_one_holds(client: Client, kind: str) -> None:
    make, take, give_back = HOLDS[kind]
    recipe = make(client)
    with ThreadPoolExecutor(1) as other:
        other.submit(getattr(recipe, take)).result()
        assert client.count("ddb/") and recipe.token
        getattr(recipe, give_back)()
        assert not client.count("ddb/")

        recipe.__enter__()
        assert client.count("ddb/")
        other.submit(recipe.__exit__, None, None, None).result()  # as web frameworks do, with a pool
        assert not client.count("ddb/")


@pytest.mark.parametrize("kind", HOLDS)
def test_a_task_may_release_what_another_one_holds(alone: Cluster, client: Client, kind: str) -> None:
    make, take, give_back = HOLDS[kind]

    async def work() -> None:
        async with aio.connect(alone.addresses) as db:
            recipe = make(db)

            async def release() -> None:
                await getattr(recipe, give_back)()

            await getattr(recipe, take)()
            assert await db.count("ddb/")
            await asyncio.create_task(release())
            assert not await db.count("ddb/")

    asyncio.run(work())


@pytest.mark.parametrize("kind", ["lock", "write_lock", "election"])
def test_a_holder_loses_its_lock_if_a_thread_that_failed_to_acquire_it_releases_it(client: Client, kind: str) -> None:
    told = threading.Event()
    lock = getattr(client, kind)("l", on_lost=told.set)
    assert lock.acquire()
    with ThreadPoolExecutor(1) as other:
        assert other.submit(lambda: (lock.acquire(0), lock.held, lock.release())).result() == (False, True, None)
        assert told.wait(HANG_S)
        for _ in range(2):  # before and after the other thread gets the lock
            assert lock.lost and not lock.held
            with pytest.raises(errors.LockLost, match="Another thread"):
                lock.check()
            with pytest.raises(errors.BadRequest, match="not held"):
                lock.guard
            assert other.submit(lambda: lock.held or lock.acquire()).result()
        lock.release()  # this is the same mistake, in the other direction
        assert other.submit(lambda: lock.lost).result() and not lock.lost
    with lock:
        lock.check()


def test_a_task_loses_its_lock_in_the_same_way(client: Client) -> None:
    async def work() -> None:
        async with aio.connect(client.servers) as db:
            told = asyncio.Event()
            lock = db.lock("l", on_lost=told.set)

            async def careless() -> None:
                assert not await lock.acquire(0)
                if lock.held:
                    await lock.release()

            assert await lock.acquire()
            await asyncio.create_task(careless())
            assert lock.lost and await asyncio.wait_for(told.wait(), HANG_S)

    asyncio.run(work())


def test_a_lock_that_is_handed_over_is_not_lost_and_its_former_holder_may_help_the_next(client: Client) -> None:
    told = threading.Event()
    lock = client.lock("l", on_lost=told.set)
    assert lock.acquire()
    with ThreadPoolExecutor(1) as other:
        assert not other.submit(lock.acquire, 0).result()  # a pool's thread may have served an unrelated contender
        other.submit(lock.release).result()
        assert not lock.lost and not lock.held
        with pytest.raises(errors.LockLost):
            lock.check()
        assert other.submit(lock.acquire).result()
        lock.check()
        assert lock.held and client.put("k", 1, if_=lock.guard)
        lock.release()
    lock.check()
    assert not told.is_set() and not client.count("ddb/")


@pytest.mark.parametrize("kind", ["lock", "write_lock", "election"])
def test_printing_a_lock_does_not_turn_a_handover_into_a_loss(client: Client, kind: str) -> None:
    lock = getattr(client, kind)("l")
    assert lock.acquire()
    held = f"<{type(lock).__name__} 'l' {lock.token}>"
    with ThreadPoolExecutor(1) as other:
        assert other.submit(lambda: (lock.acquire(0), repr(lock), lock.release())).result() == (False, held, None)
    assert not lock.lost and repr(lock).endswith(" not held>")


def test_pickling_a_client_or_a_recipe_says_what_to_pass_instead(client: Client) -> None:
    others = (client.put, client.queue("q"), client.counter("c"), client.pipeline(), client.lease(60))
    asynchronous = aio.connect(client.servers)
    for thing in (client, *others, *(make(client) for make, _, _ in HOLDS.values()), asynchronous.lock("l")):
        with pytest.raises(TypeError, match="call `connect` in that process"):
            pickle.dumps(thing)
    with ProcessPoolExecutor(1) as pool, pytest.raises(TypeError, match="its address"):
        pool.submit(print, client).result()
    assert copy.copy(client).servers == client.servers and copy.deepcopy(asynchronous).servers == asynchronous.servers


def test_tasks_acquiring_a_blocking_lock_on_the_same_pool_thread_exclude_each_other(client: Client) -> None:
    lock = client.lock("l")

    async def work() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        assert await asyncio.to_thread(lock.acquire)
        first = lock.token
        second = asyncio.create_task(asyncio.to_thread(lock.acquire, HANG_S))
        while len(lock.contenders()) < 2 and not second.done():
            await asyncio.sleep(0.005)
        assert not second.done()
        lock.release()
        assert await second and lock.token > first
        await asyncio.to_thread(lock.release)

    asyncio.run(work())
    assert not client.count("ddb/")


def test_a_lock_held_by_a_with_block_cannot_be_released_by_another_thread_or_task(
    alone: Cluster, client: Client
) -> None:
    lock = client.lock("l")
    with lock, ThreadPoolExecutor(1) as other:
        assert not other.submit(lock.acquire, 0).result()
        with pytest.raises(errors.BadRequest, match="Only the task or thread that holds"):
            other.submit(lock.release).result()
        assert client.put("guarded", 1, if_=lock.guard)

    async def work() -> None:
        async with aio.connect(alone.addresses) as db, db.lock("l") as lock:

            async def release() -> None:
                await lock.release()

            with pytest.raises(errors.BadRequest, match="Only the task or thread that holds"):
                await asyncio.create_task(release())
            assert await db.put("guarded", 1, if_=lock.guard)

    asyncio.run(work())


def test_exiting_a_with_block_releases_another_threads_lock_only_if_that_thread_has_ended(client: Client) -> None:
    lock = client.lock("l")
    with ThreadPoolExecutor(1) as other:
        with lock:
            lock.release()
            assert other.submit(lock.acquire, 0).result()
        assert lock.held and client.put("guarded", 1, if_=lock.guard)
        lock.release()
    with lock:
        lock.release()
        with ThreadPoolExecutor(1) as ended:
            assert ended.submit(lock.acquire, 0).result()
    assert not client.count("ddb/")


def test_a_task_releases_its_own_semaphore_permit_from_any_pool_thread(client: Client) -> None:
    semaphore = client.semaphore("s", 2)
    assert semaphore.acquire()
    token = semaphore.token

    async def work(in_same_thread: bool) -> None:
        with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
            loop = asyncio.get_running_loop()
            loop.set_default_executor(first)
            assert await asyncio.to_thread(semaphore.acquire)
            assert await asyncio.to_thread(lambda: semaphore.token) > token
            loop.set_default_executor(first if in_same_thread else second)
            await asyncio.to_thread(semaphore.release)

    for in_same_thread in (True, False):
        asyncio.run(work(in_same_thread))
        assert [holder.token for holder in semaphore.holders()] == [token]


def test_a_thread_counts_as_the_same_holder_inside_and_outside_its_event_loop(client: Client) -> None:
    """A task that waited for another one's blocking lock would stop the loop for ever."""
    lock = client.lock("l")

    async def acquire() -> bool:
        return lock.acquire(HANG_S)

    def work() -> None:
        assert asyncio.run(acquire())
        for again in (lambda: asyncio.run(acquire()), lambda: lock.acquire(HANG_S)):
            with pytest.raises(errors.BadRequest, match="already"):
                again()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(work).result()


def test_release_frees_the_callers_permit_first_and_a_running_threads_permit_last(client: Client) -> None:
    semaphore = client.semaphore("s", 4)

    def acquire() -> int:
        assert semaphore.acquire()
        return semaphore.token

    def tokens() -> list[int]:
        return [holder.token for holder in semaphore.holders()]

    with semaphore, ThreadPoolExecutor(1) as ada, ThreadPoolExecutor(1) as bob:
        of_block, of_ada = semaphore.token, ada.submit(acquire).result()
        bob.submit(acquire).result()
        with ThreadPoolExecutor(1) as ended:
            of_ended = ended.submit(acquire).result()
        for left in ([of_block, of_ada, of_ended], [of_block, of_ada], [of_block]):
            bob.submit(semaphore.release).result()
            assert tokens() == left
    assert not tokens()


def test_reacquiring_a_lock_while_it_is_being_released_leaves_it_unheld(client: Client) -> None:
    lock, taken = client.lock("l"), []
    assert lock.acquire()
    (hold,) = lock._holds
    again = threading.Thread(target=lambda: taken.append(lock._record_hold(Hold(hold.holder, "k", 1, None), hold)))

    def let_go() -> None:
        del hold.lease._stop_renewing
        again.start()
        again.join(0.05)
        hold.lease._stop_renewing()

    hold.lease._stop_renewing = let_go
    lock.release()
    again.join(5)
    assert taken == [False] and not lock.held
