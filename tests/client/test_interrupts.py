"""Ctrl-C, or an exception from another signal's handler, loses nothing and leaves nothing held."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest import mock

import pytest

import ddb
from ddb import aio, errors
from ddb.client import undo
from ddb.client.generated.client import Client
from ddb.client.generated.queues.queue_removal import Removal
from ddb.client.runtime.threads import interrupt_safe_exit
from ddb.client.transport import aio_connections
from ddb.client.transport.connections import Connections, Link, Stream
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.tls import Encryption
from ddb.wire import FrameBuffer
from tests.support.either_client import aio_of, client_of
from tests.support.fake_server import FakeServer, frames, put_event, watch_stream
from tests.support.harness import Cluster, wait
from tests.support.interrupts import interrupted_at, interrupted_at_line, interrupting, methods
from tests.support.proving import few
from tests.support.timeouts import HANG_S, HOUR_S

KEY = '"\\😀'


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


@pytest.mark.slow
@pytest.mark.parametrize("error", few([KeyboardInterrupt, ArithmeticError]), ids=["ctrl-c", "a time limit"])
def test_an_interrupt_within_a_queues_get_loses_no_item(client: Client, error: type[BaseException]) -> None:
    got: list[int] = []
    with client.queue("q") as queue:
        queue.put_all(range(40))
        with interrupting(0.005, error) as call:
            while len(got) < 40:
                value = call(lambda: queue.get(wait_s=HANG_S))
                got += [value] if value is not None else []
    assert sorted(got) == list(range(40))


def test_a_second_interrupt_does_not_keep_an_item_from_being_put_back(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, remove, start = client.queue("q"), Removal.send, threading.Thread.start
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
        patch.setattr(Removal, "send", remove_and_interrupt)
        patch.setattr(threading.Thread, "start", start_late_and_interrupt)
        queue.get()
    interrupted.set()
    assert queue.get(wait_s=HANG_S) == "letter"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_second_interrupt_at_any_moment_neither_loses_an_item_nor_doubles_it(client: Client) -> None:
    queue, remove = client.queue("q"), Removal.send

    def remove_and_interrupt(*arguments: Any) -> bool:
        look = sys.getprofile()
        sys.setprofile(None)  # the moments begin after the first interrupt
        remove(*arguments)
        sys.setprofile(look)
        removed.append(True)
        raise ArithmeticError

    def get() -> None:
        with contextlib.suppress(ArithmeticError):
            queue.get()

    for moment in itertools.count():
        queue.put(moment)
        removed: list[bool] = []
        with mock.patch.object(Removal, "send", remove_and_interrupt):
            is_interrupted = interrupted_at(moment, get)
        assert not client._risky, "else `close` would wait for it"
        assert queue.get(wait_s=HANG_S) == moment
        wait(lambda: not undo.pending(client._cluster))
        assert not queue.size()
        if not is_interrupted:
            break
    assert removed and moment > 10


def test_an_interrupt_before_a_write_is_sent_leaves_its_session_usable(client: Client) -> None:
    with client.session() as session:
        for _ in range(100):
            session.begin([{"op": "put", "key": "k", "value": 1}], 1)  # and no `end`, because Ctrl-C came
        assert client.put("k", 2)


def test_ctrl_c_ends_a_call_at_once_and_leaves_the_client_usable(server: FakeServer) -> None:
    server.silent = True
    with client_of(server) as db:
        interrupt = threading.Thread(
            target=lambda: (wait(lambda: server.requests), os.kill(os.getpid(), signal.SIGINT)), daemon=True
        )
        interrupt.start()
        with pytest.raises(KeyboardInterrupt):
            db.put("k", 1, timeout_s=HOUR_S)
        interrupt.join()
        server.silent = False
        server.answer = lambda request: {"ok": True, "rev": 5}
        assert db.put("k", 2).rev == 5


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # an interrupt may come just before a socket is closed
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError], ids=["ctrl-c", "a time limit"])
@pytest.mark.parametrize("kind", ["secured", "alone"])
def test_after_an_interrupt_at_any_line_the_next_call_gets_its_own_reply(
    request: pytest.FixtureRequest, patient: None, kind: str, error: type[BaseException]
) -> None:
    names = methods(Link, "exchange", "usable", "_") + methods(Connections, "_")
    names += methods(Encryption) + methods(FrameBuffer)
    with request.getfixturevalue(kind).client(timeout_s=HANG_S) as db:
        db.update({"first": 1, KEY: 2})
        for moment in itertools.count():
            is_interrupted = interrupted_at_line(moment, lambda: db.get("first"), names, error)
            assert db[KEY] == 2
            if not is_interrupted:
                break
    gc.collect()
    assert moment > 40


@pytest.mark.slow
@pytest.mark.parametrize("cancels", [True, False], ids=["cancelled", "still waiting"])
@pytest.mark.parametrize("kind", ["secured", "alone"])
def test_after_ctrl_c_at_any_line_of_an_event_loop_no_task_gets_the_reply_of_another(
    request: pytest.FixtureRequest, patient: None, monkeypatch: pytest.MonkeyPatch, kind: str, cancels: bool
) -> None:
    monkeypatch.setattr(aio_connections, "LINKS_MAX", 1)
    cluster = request.getfixturevalue(kind)
    # A link can't see that bytes were lost before `data_received` began its work. Then only a cancellation protects it.
    names = methods(aio_connections.Link, "request", "_settle", "_send")
    names += methods(aio_connections.Link, "data_received") if cancels else methods(FrameBuffer)
    with cluster.client(timeout_s=HANG_S) as blocking, contextlib.closing(asyncio.new_event_loop()) as loop:
        blocking.update({"first": 1, KEY: 2})
        db = aio.connect(cluster.addresses, credentials=blocking._cluster.credentials, timeout_s=HANG_S)
        run = loop.run_until_complete
        run(db.get(KEY))
        for moment in itertools.count():
            first = loop.create_task(db.get("first"))
            is_interrupted = interrupted_at_line(moment, partial(run, asyncio.wait([first])), names)
            if cancels:
                first.cancel()
            assert run(db.get(KEY)).value == 2
            run(asyncio.wait([first]))
            assert first.cancelled() or isinstance(first.exception(), KeyboardInterrupt) or first.result().value == 1
            if not is_interrupted:
                break
        run(db.close())
    assert moment > 15


@pytest.mark.parametrize("links_max", [1, 8])
def test_a_connection_is_not_reused_while_a_cancelled_calls_reply_is_outstanding(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, links_max: int
) -> None:
    monkeypatch.setattr(aio_connections, "LINKS_MAX", links_max)
    server.answer = lambda request: b"" if request["key"] == "lost" else {"ok": True, "rev": 5}

    async def work() -> None:
        async with aio_of(server) as db:
            for count in range(1, 21):
                lost = asyncio.create_task(db.call({"op": "get", "key": "lost"}))
                while len(server.requests) < 2 * count - 1:
                    await asyncio.sleep(0.001)
                lost.cancel()
                await asyncio.wait([lost])
                assert (await db.call({"op": "get", "key": KEY}))["rev"] == 5
                assert len(db._connections.links[server.address]) <= links_max

    asyncio.run(work())


def test_a_connection_is_reused_once_the_reply_to_a_cancelled_call_arrives(server: FakeServer) -> None:
    cancelled = threading.Event()
    server.answer = lambda request: {"ok": cancelled.wait(HANG_S), "key": request["key"]}

    async def work() -> None:
        async with aio_of(server) as db:
            await db.call({"op": "ping"})  # finish the handshake, because cancelling that closes the connection
            first = asyncio.create_task(db.call({"op": "get", "key": "first"}))
            while not server.requests:
                await asyncio.sleep(0.001)
            first.cancel()
            await asyncio.wait([first])
            cancelled.set()
            while db._connections.links[server.address][0].waiting:
                await asyncio.sleep(0.001)
            assert (await db.call({"op": "get", "key": KEY}))["key"] == KEY

    asyncio.run(work())
    assert len(server._connections) == 1


def test_ctrl_c_ends_a_wait_for_a_change_and_the_watch_goes_on_afterwards(server: FakeServer) -> None:
    server.answer = watch_stream()
    with client_of(server) as db, db.watch("k") as watch:
        threading.Thread(
            target=lambda: wait(lambda: watch._feed.state._waiting) and os.kill(os.getpid(), signal.SIGINT)
        ).start()
        with pytest.raises(KeyboardInterrupt):
            next(watch)
        server._connections[0].sendall(frames(put_event(8)))
        assert next(watch).rev == 8


def test_garbage_collecting_an_old_exception_does_not_release_a_reacquired_resource() -> None:
    class Thing:
        taken: object = None

        def _holding(self) -> object:
            return self.taken

        def __enter__(self) -> None:
            self.taken = object()

        @interrupt_safe_exit
        def __exit__(self, *_: object) -> None:
            self.taken = None
            raise errors.LockLost("It was lost within its block.")

    thing = Thing()
    with pytest.raises(errors.LockLost) as old, thing:
        pass
    with pytest.raises(errors.LockLost), thing:
        del old
        gc.collect()
        still_taken = thing.taken is not None
    assert still_taken


@pytest.mark.slow
def test_ctrl_c_leaves_the_client_usable(alone: Cluster, client: Client) -> None:
    with ddb.connect(alone.addresses, timeout_s=HANG_S, exactly_once=True) as db:
        with interrupting(0.001) as call:
            done = [call(lambda: db.txn((), {"op": "incr", "key": KEY})) for _ in range(200)]
        assert sum(map(bool, done)) < db.incr(KEY).value <= len(done) + 1


def test_interrupting_a_lock_wait_leaves_no_key_or_thread_behind(alone: Cluster, client: Client) -> None:
    before = set(threading.enumerate())
    with ddb.connect(alone.addresses) as db, db.lock("resource"):
        interrupt = threading.Thread(
            target=lambda: (wait(lambda: db.count("ddb/lock/") == 2), os.kill(os.getpid(), signal.SIGINT))
        )
        interrupt.start()
        with pytest.raises(KeyboardInterrupt):
            db.lock("resource").acquire(HOUR_S)
        interrupt.join()
        assert db.count("ddb/lock/") == 1
    wait(lambda: set(threading.enumerate()) <= before, HANG_S, "the watch that was being opened ends")


def test_an_interrupt_while_a_lock_waiter_opens_its_watch_leaves_no_key_or_watch_behind(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stream, "receive", mock.Mock(side_effect=KeyboardInterrupt))
    with client.lock("l", HOUR_S):
        with pytest.raises(KeyboardInterrupt):
            client.lock("l", HOUR_S).acquire(HOUR_S)
        wait(lambda: client.count("ddb/lock/") == 1 and not client.status()["watchers"])


def test_an_interrupted_barrier_hold_revokes_its_lease(client: Client) -> None:
    class Interrupted(Client):
        def call(self, request: Any, **named: Any) -> Any:
            if request["op"] == "put":
                raise KeyboardInterrupt
            return super().call(request, **named)

    with Interrupted(ClusterView(client.servers), 5.0) as other:
        barrier = other.barrier("b", ttl_s=60)
        with pytest.raises(KeyboardInterrupt):
            barrier.hold()
        assert not client.leases()
        with pytest.raises(errors.BadRequest, match="is not held here"):
            barrier.token


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize("kind", ["lock", "lasting barrier", "lease", "task", "semaphore", "barrier", "double barrier"])
def test_an_interrupt_at_any_moment_of_a_block_leaves_nothing_held(client: Client, kind: str) -> None:
    queue, lasting = client.queue("q"), {"queue/", "item/", "info/", "tickets"}
    make: Callable[[], Any] = {
        "lock": lambda: client.lock("l", HOUR_S),
        "semaphore": lambda: client.semaphore("s", 1, HOUR_S),
        "barrier": lambda: client.barrier("b", HOUR_S),
        "lasting barrier": lambda: client.barrier("b"),
        "double barrier": lambda: client.double_barrier("d", 1, HOUR_S),
        "lease": lambda: client.lease(HOUR_S),
        "task": lambda: queue.take(0, HOUR_S),
    }[kind]

    def work() -> None:
        with make():
            pass

    for moment in itertools.count():
        if kind == "task" and not queue.size():
            queue.put("letter")
        if not interrupted_at(moment, work):
            break
        wait(lambda: not [one for one in threading.enumerate() if one.name.startswith("ddb-lease")])
        for lease in client.leases():  # nobody renews it any more, so the cluster would end it
            client.lease_revoke(lease.id)
        wait(lambda: lasting >= {*client.children("ddb/queue/q/"), *client.children("ddb/")})
    assert moment > 10
