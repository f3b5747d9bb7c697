"""What the client promises in everyday use: nothing is lost, time-outs hold, and odd uses do what one expects."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import gc
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import ddb
from ddb import aio, errors
from ddb.client.aio_connections import Link
from ddb.client.generated.client import Client
from ddb.client.generated.queues import Queue
from ddb.verify.hostile_values import SCALARS, STRINGS
from tests.client.timing import HANG_S, HOUR_S, each_request_takes
from tests.support.alone import proc
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import Cluster, wait
from tests.support.proving import few, size


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as one:
        yield one


def descriptors() -> int:
    gc.collect()
    return len(os.listdir(proc("self/fd")))


def threads() -> set[str]:
    return {thread.name for thread in threading.enumerate() if thread.name.startswith("ddb-")}


# 1. Events and items are never lost


@contextlib.contextmanager
def interrupting(
    every_s: float, error: type[BaseException] = KeyboardInterrupt
) -> Iterator[Callable[[Callable[[], Any]], Any]]:
    """Gives a function that calls another one and returns its result, or None if a signal raised `error` within.

    The signals come more rarely while no call gets through, so that a slow machine makes progress, too.
    """
    within, pause_s, stop = False, every_s, threading.Event()

    def interrupt(*_: object) -> None:
        if within:  # and not in the few instructions of the test itself, where no client could help
            raise error

    def call(work: Callable[[], Any]) -> Any:
        nonlocal within, pause_s
        result = None
        try:
            within = True
            result = work()
            within = False
            pause_s = every_s
        except error:
            within = False
            pause_s *= 1.5
            interrupts.append(1)
        return result

    def send() -> None:
        while not stop.wait(pause_s):
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    interrupts: list[int] = []
    handler, thread = signal.signal(signal.SIGINT, interrupt), threading.Thread(target=send)
    thread.start()
    try:
        yield call
    finally:
        stop.set()
        thread.join()
        signal.signal(signal.SIGINT, handler)
    assert interrupts


def test_ctrl_c_within_a_watch_drops_no_event(client: Client) -> None:
    def write() -> None:
        for n in range(0, 2000, 20):
            client.update({f"e/{n + m:04}": m for m in range(20)})

    seen: list[str] = []
    with client.watch(prefix="e/") as watch, ThreadPoolExecutor() as pool:
        pool.submit(write)
        with interrupting(0.001) as call:
            while len(seen) < 2000:
                event = call(lambda: watch.wait(1))
                seen += [event.key] if event is not None else []
    assert seen == [f"e/{n:04}" for n in range(2000)]


@pytest.mark.parametrize("error", few([KeyboardInterrupt, ArithmeticError]), ids=["ctrl-c", "a time limit"])
def test_an_interrupt_within_a_queues_get_loses_no_item(client: Client, error: type[BaseException]) -> None:
    got: list[int] = []
    with client.queue("q") as queue:
        queue.put_all(range(100))
        with interrupting(0.02, error) as call:
            while len(got) < 100:
                value = call(lambda: queue.get(wait_s=HANG_S))
                got += [value] if value is not None else []
    assert sorted(got) == list(range(100))


def test_a_second_interrupt_does_not_keep_an_item_from_being_put_back(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, remove, start = client.queue("q"), Queue._remove, threading.Thread.start
    queue.put("letter")
    interrupted = threading.Event()

    def remove_and_interrupt(*arguments: Any) -> bool:
        remove(*arguments)
        raise KeyboardInterrupt

    def start_late_and_interrupt(thread: threading.Thread) -> None:
        run = thread.run
        thread.run = lambda: interrupted.wait(HANG_S) and run()  # type: ignore[method-assign]
        start(thread)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Queue, "_remove", remove_and_interrupt)
        patch.setattr(threading.Thread, "start", start_late_and_interrupt)
        queue.get()
    interrupted.set()
    assert queue.get(wait_s=HANG_S) == "letter"


def test_an_interrupt_before_a_write_is_sent_leaves_its_session_usable(client: Client) -> None:
    with client.session() as session:
        for _ in range(100):
            session.begin([{"op": "put", "key": "k", "value": 1}], 1)  # and no `end`, because Ctrl-C came
        assert client.put("k", 2)


def test_a_callback_may_close_what_it_is_told_about(server: FakeServer) -> None:
    server.answer = lambda r: {"ok": True, "lease": 5} if r["op"] == "lease_grant" else failure("bad_request", lease=5)
    told: list[str] = []

    async def work() -> None:
        async with aio.connect(server.address, discover=False, timeout_s=HANG_S) as db:

            async def lost() -> None:
                await lease.close()
                told.append("asyncio")

            lease = (await db.lease(0.2, on_lost=lost)).keep()
            while not told:
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(work(), HANG_S))
    with ddb.connect(server.address, discover=False, timeout_s=HANG_S) as db:
        lease = db.lease(0.2, on_lost=lambda: (lease.close(), told.append("threads"))).keep()
        wait(lambda: told == ["asyncio", "threads"])


# 2. Threads may share the object of a recipe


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


def test_tasks_that_take_a_blocking_lock_in_the_same_thread_of_a_pool_exclude_one_another(client: Client) -> None:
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


def test_who_did_not_get_a_shared_lock_can_not_release_that_of_a_block(alone: Cluster, client: Client) -> None:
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


def test_a_block_whose_lock_was_released_within_leaves_only_a_running_holder_alone(client: Client) -> None:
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


def test_calls_in_the_threads_of_a_pool_release_their_own_place(client: Client) -> None:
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


def test_a_thread_is_one_holder_within_its_event_loop_and_outside(client: Client) -> None:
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


def test_the_result_of_incr_stays_a_number_in_a_dataclass(client: Client) -> None:
    record = dataclasses.make_dataclass("Record", ["id"])(client.incr("n"))
    assert dataclasses.asdict(record) == {"id": 1}


def test_a_thread_releases_its_own_place_first_and_that_of_a_running_thread_last(client: Client) -> None:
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


# 3. Time-outs mean what they say


def test_without_a_node_every_call_ends_in_time() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:  # accepts, and never answers
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        hasty = ddb.connect(address, timeout_s=0.05, unreachable_s=HOUR_S, discover=False)
        with hasty, ddb.connect(address, timeout_s=HOUR_S, discover=False) as db:
            calls: list[Callable[[], object]] = [
                lambda: hasty.lock("l").acquire(wait_s=0),
                lambda: db.transact(lambda tx: tx.get("k"), timeout_s=0.05),
                lambda: db.watch("k", timeout_s=0.05),
                lambda: hasty.queue("q").get(wait_s=0),
                lambda: hasty.barrier("b").wait(wait_s=0),
                lambda: db.put("k", 1, timeout_s=0.05),
                lambda: db.get("k", timeout_s=0.05),
            ]
            for call in calls:
                with pytest.raises(errors.Unreachable):
                    call()


def test_a_call_that_waits_for_nobody_else_still_waits_its_timeout_for_a_majority(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)
    server.answer = lambda request: failure("no_leader")
    with ddb.connect(server.address, discover=False, timeout_s=250) as db:
        for work in (lambda: db.lock("l").acquire(wait_s=0), lambda: db.queue("q").get(wait_s=0)):
            with pytest.raises(errors.NoLeader):
                work()
    assert server.ops == ["lease_grant"] * 3 + ["scan"] * 3


def test_a_wait_for_a_change_ends_in_time_also_while_no_node_answers(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.generated.watch.HEAD_FIRST_S", HOUR_S)
    server.answer = lambda request: {"ok": True, "watch": True, "rev": 7}
    with ddb.connect(server.address, discover=False, timeout_s=HOUR_S) as db, db.watch("k") as watch:
        server.silent = True
        server._connections[-1].shutdown(socket.SHUT_RDWR)
        wait(lambda: len(server.requests) == 2, what="the watch asks again")
        assert watch.wait(0.01) is None


# 4. Many, and large


@pytest.mark.proof
def test_thousands_of_calls_at_once_all_get_their_answer(alone: Cluster) -> None:
    reads, writes = size(2_000, 10_000), size(200, 1_000)  # more than a client, and a session, send at a time

    async def work() -> None:
        async with aio.connect(alone.addresses, timeout_s=HANG_S) as db:
            items = await asyncio.gather(*(db.get("none") for _ in range(reads)))
            assert items == [None] * reads
            async with db.session():
                values = await asyncio.gather(*(db.incr("many") for _ in range(writes)))
            assert sorted(value.value for value in values) == list(range(1, writes + 1))

    asyncio.run(work())


def test_progress_counts_a_large_value_over_a_slow_line_arrives(server: FakeServer) -> None:
    value = "x" * 400_000

    def answer(request: dict[str, Any]) -> bytes:
        reply = b'{"ok":true,"found":true,"key":"k","value":"%b","rev":1,"created":1,"version":1}' % value.encode()
        frame = b"%d\n%b\n" % (len(reply), reply)
        for start in range(0, len(frame), 20_000):  # in more than a second, which is longer than one attempt
            server._connections[-1].sendall(frame[start : start + 20_000])
            time.sleep(0.06)
        return b""

    server.answer = answer
    with ddb.connect(server.address, discover=False, timeout_s=30) as db:
        assert db.get("k", "") == value
    assert server.ops == ["get"], "it was asked once"


# 5. Any event loop, any end


def test_an_asyncio_client_may_be_used_in_a_second_event_loop(alone: Cluster) -> None:
    db = aio.connect(alone.addresses)
    watch = None

    async def first() -> None:
        nonlocal watch
        await db.put("k", 1)
        watch = await db.watch("k")

    async def second() -> None:
        assert watch is not None
        assert (await db.put("k", 2)).version >= 2 and (await anext(watch)).value == 2
        async with db.lock("l"):
            pass
        await db.close()

    asyncio.run(first())
    asyncio.run(second())


def test_an_asyncio_client_is_refused_in_a_second_loop_while_the_first_one_runs(alone: Cluster) -> None:
    db = aio.connect(alone.addresses)

    async def first() -> None:
        await db.count()
        with pytest.raises(errors.BadRequest, match="in use in another event loop"):
            await asyncio.to_thread(asyncio.run, db.count())
        assert await db.count() >= 0
        await db.close()

    asyncio.run(first())


def test_an_asyncio_client_works_with_transports_of_another_class(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Foreign:
        """Like uvloop's: no asyncio.Transport, but with its methods."""

        def __init__(self, transport: Any) -> None:
            self._transport = transport

        def __getattr__(self, name: str) -> Any:
            return getattr(self._transport, name)

    made = Link.connection_made
    monkeypatch.setattr(Link, "connection_made", lambda link, transport: made(link, Foreign(transport)))

    async def work() -> None:
        async with aio.connect(alone.addresses) as db, db.watch("k") as watch:
            await db.put("k", "🧊")
            assert (await anext(watch)).value == "🧊"

    asyncio.run(work())


def test_a_watch_for_asyncio_can_be_looped_over_at_once(alone: Cluster) -> None:
    async def work() -> None:
        async with aio.connect(alone.addresses) as db:
            rev = (await db.put("looped", 1)).rev
            async for event in db.watch("looped", from_rev=rev):
                assert event.value == 1
                break

    asyncio.run(work())


def test_a_closed_client_holds_nothing_any_more(alone: Cluster, client: Client) -> None:
    def hold_and_close() -> None:
        with ddb.connect(alone.addresses) as db:
            ended, kept = db.lease(60).keep(), db.lease(60).keep()
            db.update({"ended": 1})
            db.put("ended", 1, lease=ended)
            db.put("kept", 1, lease=kept)
            kept.close()  # it is left to run out
            assert db.lock("a", 60).acquire() and db.semaphore("b", 1, 60).acquire()

    async def work() -> None:
        async with aio.connect(alone.addresses) as db:
            assert await db.lock("a", 60).acquire() and await db.semaphore("b", 1, 60).acquire()

    for close in (hold_and_close, lambda: asyncio.run(work())):
        close()
        with client.lock("a", wait_s=0), client.semaphore("b", 1, wait_s=0):
            pass
    assert not client.get("ended") and client.get("kept")


def test_closing_a_client_whose_threads_wait_for_a_lock_leaves_it_free(alone: Cluster, client: Client) -> None:
    db, refused = ddb.connect(alone.addresses), []

    def want() -> None:
        try:
            db.lock("wanted", 60).acquire()
        except errors.BadRequest as error:
            refused.append(error.message)

    assert db.lock("wanted", 60).acquire()
    waiting = [threading.Thread(target=want) for _ in range(4)]
    for thread in waiting:
        thread.start()
    wait(lambda: client.count("ddb/lock/wanted/") == 5)
    db.close()
    for thread in waiting:
        thread.join()
    assert refused == ["This client is closed; connect again."] * 4
    assert client.count("ddb/lock/wanted/") == 0


def test_a_client_that_no_node_answers_is_closed_soon_and_without_an_error(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.clock.BRIEF_S", 0.1)
    server.answer = lambda request: {"ok": True, "lease": len(server.requests), "ttl": 60}
    db = ddb.connect(server.address, discover=False, timeout_s=HOUR_S)
    leases = [db.lease(HOUR_S).keep() for _ in range(20)]
    server.silent = True
    db.close()
    assert all(lease.lost for lease in leases) and not {name for name in threads() if "lease" in name}


def test_closing_during_a_write_does_not_claim_that_nothing_was_done(server: FakeServer) -> None:
    server.silent = True

    async def work() -> None:
        db = aio.connect(server.address, discover=False)
        write = asyncio.create_task(db.put("k", 1))
        while not server.requests:
            await asyncio.sleep(0.01)
        await db.close()
        with pytest.raises(errors.OutcomeUnknown) as caught:
            await write
        assert not caught.value.definite
        with pytest.raises(errors.BadRequest, match="closed"):
            await db.put("k", 1)

    asyncio.run(work())


def test_a_task_begun_in_a_sessions_block_may_go_on_after_it(alone: Cluster) -> None:
    async def work() -> None:
        async with aio.connect(alone.addresses) as db:
            ended = asyncio.Event()

            async def later() -> int:
                await ended.wait()
                return (await db.incr("later")).value

            async with db.session():
                task = asyncio.create_task(later())
                await db.incr("within")
            ended.set()
            assert await task == 1

    asyncio.run(work())


def test_ended_threads_and_forgotten_watches_leave_little_behind(client: Client) -> None:
    before = descriptors()
    workers = [threading.Thread(target=lambda: client.get("k")) for _ in range(200)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert descriptors() < before + 20
    for _ in range(10):
        client.watch("k")
    wait(lambda: descriptors() < before + 20 and not threads(), what="the forgotten watches end")


# 6. A first address that accepts and never answers


def test_a_first_address_that_never_answers_costs_little_and_no_unknown_outcome(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.retry.ASIDE_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        frozen = f"127.0.0.1:{listener.getsockname()[1]}"
        with ddb.connect([frozen, alone.addresses], timeout_s=HOUR_S) as db:
            assert db.incr("first") == 1 and db["first"] == 1


# 7. Errors


def test_errors_are_also_those_that_python_programs_catch() -> None:
    assert issubclass(ddb.Unreachable, ConnectionError) and issubclass(ddb.Timeout, TimeoutError)
    assert issubclass(ddb.NotInTime, TimeoutError) and issubclass(ddb.OutcomeUnknown, TimeoutError)
    assert ddb.errors.DdbError is ddb.DdbError and ddb.Lock and ddb.Lease and ddb.Item and ddb.Event
    with pytest.raises(AttributeError, match="no attribute 'Lok'"):
        ddb.Lok  # type: ignore[attr-defined]


# 8. Habits

HOSTILE = [
    *STRINGS,
    *SCALARS,
    b"",
    b"\x00\xff",
    {"$b64": "AA=="},
    {"$$b64": "AA=="},
    {"$b64": {"$b64": b"\xff"}},
    {"$b64": 1},
    {"$": {"$b64": ""}},
    {"a": [b"x", {"": None}]},
]


def test_every_value_comes_back_as_it_was_put(client: Client) -> None:
    keys = [text for text in STRINGS if text and len(text.encode()) < 1000]
    for n, value in enumerate(HOSTILE):
        key = keys[n % len(keys)]
        client.put(key, value)
        assert client[key] == value and client.scan(key, limit=1).items[0].value == value
        client.transact(lambda tx, key=key, value=value: tx.put(key, [value]))  # type: ignore[misc]
        assert client[key] == [value] and client.put(key, 1, if_={"value": [value]})
        assert client.txn((), [{"op": "put", "key": key, "value": value}, {"op": "get", "key": key}]).results[1][
            "value"
        ] == (value)


def test_a_write_with_a_condition_is_repeated_only_in_a_session(client: Client) -> None:
    for write in (lambda **named: client.put("k", 1, **named), lambda **named: client.delete("k", **named)):
        with pytest.raises(errors.BadRequest, match="session"):
            write(if_={"exists": False}, repeat=True)
    assert client.put("k", 1, repeat=True) and client.delete("k", repeat=True)


def test_results_are_true_if_something_was_done(client: Client) -> None:
    assert client.put("k", 1, if_={"exists": False}) and not client.put("k", 1, if_={"exists": False})
    assert client.txn({"key": "k", "exists": True}) and not client.txn({"key": "k", "exists": False})
    assert client.delete("k") and not client.delete("k")
    first = client.incr("k")
    assert first == 1 and client.incr("k", first) + 1 == 3 and (first.value, first.rev) == (1, client.get("k").created)  # type: ignore[union-attr]


@pytest.mark.parametrize("value", [{1: "a"}, [{"a": {None: 1}}], {b"a": 1}])
def test_a_dictionary_whose_keys_are_no_strings_is_refused(client: Client, value: Any) -> None:
    with pytest.raises(errors.BadRequest, match="must be strings"):
        client.put("k", value)
    with pytest.raises(errors.BadRequest, match="must be strings"):
        client.update({"k": value})


def test_a_value_that_contains_itself_or_is_very_deep_is_refused(client: Client) -> None:
    circle: list[Any] = []
    circle.append({"a": circle})
    deep: Any = 1
    for _ in range(100_000):
        deep = [deep]
    for value in (circle, deep):
        for write in (lambda: client.put("k", value), lambda: client.update({"k": value})):  # noqa: B023
            with pytest.raises(errors.BadRequest, match="contains itself, or is nested too deeply"):
                write()


def test_what_the_docs_name_can_be_imported() -> None:
    assert issubclass(ddb.SessionLost, ddb.SessionExpired)
    assert aio.Attempt is not ddb.Attempt
    names: dict[str, Any] = {}
    exec("from ddb import *", names)
    assert names["connect"] is ddb.connect and {"connect", "Lock", "aio", "errors"} <= {*dir(ddb)}
    assert {*ddb.client.generated.api.__all__} <= {*dir(aio)} and aio.Lock is not ddb.Lock


def test_what_is_wrong_with_an_argument_is_said_in_the_clients_words(client: Client) -> None:
    wrong: dict[str, Callable[[], object]] = {
        "grant one with `db.lease`": lambda: client.put("k", 1, lease=999),
        "`ttl_s` is how long a lease lives": lambda: client.lease(0),
        "`max_lag_s` is a number": lambda: client.get("k", read="stale", max_lag_s="x"),  # type: ignore[arg-type]
        "An operation is an object like": lambda: client.txn((), None),  # type: ignore[arg-type]
        "`by` must be a whole number, not None": lambda: client.incr("k", None),  # type: ignore[arg-type]
        "`values` must be a list, not of type str": lambda: client.queue("q").put_all("abc"),
    }
    for said, call in wrong.items():
        with pytest.raises(errors.BadRequest, match=said) as caught:
            call()
        assert caught.value.message == str(caught.value)
    assert client.count() == 0


def test_get_with_a_default_is_the_same_in_and_outside_of_a_transaction(client: Client) -> None:
    client["k"] = None
    for reads in (client.get, lambda *arguments: client.transact(lambda tx: tx.get(*arguments))):
        assert reads("k", 5) is None and reads("none", 5) == 5 and reads("none", None) is None
    assert client.get("none") is None


# 9. What people miss


@pytest.mark.parametrize("prefix", ["seat/", '"\\\n\U0001f600'])
def test_a_transaction_that_reads_a_range_notices_who_else_writes_there(client: Client, prefix: str) -> None:
    def book(n: int) -> bool:
        def take(tx: ddb.Attempt) -> bool:
            taken = list(tx.items(prefix))
            if len(taken) == 3:
                return False
            tx.put(f"{prefix}{n}", {"before": len(taken)})
            assert len(list(tx.items(prefix))) == len(taken) + 1
            tx.put("outside", n)
            return True

        return client.transact(take, timeout_s=30)

    client.update({f"{prefix}\U0010ffff": None, prefix[:-1] + "a": "not a seat"})
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(book, range(8))) == 2
    assert sorted(seat["before"] for seat in client.values(prefix) if seat) == [1, 2]
    client.transact(lambda tx: [tx.delete(key) for key, _ in tx.items(prefix)])
    assert client.count(prefix) == 0 and client.count() == 2


def test_a_callback_gets_each_change_until_its_watch_is_closed(client: Client) -> None:
    told: list[Any] = []
    watch = client.on_change(lambda event: told.append(event.value), prefix="c/")
    client["c/1"] = "a"
    client["c/2"] = "b"
    wait(lambda: told == ["a", "b"])
    watch.close()
    client["c/3"] = "c"
    assert told == ["a", "b"] and threads() <= {"ddb-starter"}  # the locks of an earlier test may have left that one


def test_queues_and_counters_share_the_clients_sessions_and_close_them_with_it(alone: Cluster, client: Client) -> None:
    def sessions() -> int:
        return int(alone.nodes[0].ask(op="status")["sessions"])

    before = sessions()
    with alone.client() as other, ThreadPoolExecutor(4) as pool:
        for _ in range(3):
            assert sorted(pool.map(lambda _: other.counter("c").incr(), range(8)))[-1] == client.counter("c").get()
            other.queue("q").put("x")
            assert other.queue("q").get() == "x"
        assert before < sessions() <= before + 5
    assert sessions() <= before + 1, "but for that of `client`"


def test_a_write_after_the_end_of_its_transaction_is_refused(client: Client) -> None:
    late = client.transact(lambda tx: tx)
    with pytest.raises(errors.BadRequest, match="has ended"):
        late.put("k", 1)


def test_a_queue_gives_what_is_urgent_first(client: Client) -> None:
    with client.queue("q") as queue:
        queue.put_all(["b", "c"])
        queue.put("d", priority=200)
        queue.put("a", priority=1)
        assert [queue.get(wait_s=0) for _ in range(4)] == ["a", "b", "c", "d"]
        with pytest.raises(errors.BadRequest, match="from 0 to 255"):
            queue.put("x", priority=256)


def test_without_waiting_a_consumer_gets_an_item_though_others_took_the_first_ones(client: Client) -> None:
    class Slow(Queue):
        def _unclaimed(self) -> Any:
            found = super()._unclaimed()
            while self.size() > left:
                other.get(wait_s=0)
            return found

    with client.queue("q") as other, Slow(client, "q") as slow:
        other.put_all(range(40))
        left = 20
        assert slow.get(wait_s=0) == 20
        left = 1
        with slow.take(wait_s=0) as task:
            assert task.value == 39
        with pytest.raises(errors.NotInTime):
            slow.get(wait_s=0)


def test_the_children_of_a_prefix_are_listed_once_each(client: Client) -> None:
    client.update({f"d/{n}/{m}": 1 for n in "ab" for m in range(1200)})
    client.update({"d/a": 1, "d/a.b": 1, "d/\U0010ffff/x": 1, "e": 1})
    assert list(client.children("d/")) == list(client.children("d")) == ["a", "a.b", "a/", "b/", "\U0010ffff/"]
    assert list(client.children()) == ["d/", "e"]
