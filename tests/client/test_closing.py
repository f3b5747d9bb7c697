"""Closing a client ends all that it holds. It also cleans up after a call that has just failed."""

from __future__ import annotations

import asyncio
import gc
import os
import threading
from collections.abc import Callable
from typing import Any

import pytest

import ddb
from ddb import aio, errors
from ddb.client.generated.client import Client
from tests.support.alone import proc
from tests.support.either_client import Program, aio_of, client_of
from tests.support.fake_server import WATCH_HEAD, FakeLeases, FakeServer, failure, frames, watch_stream
from tests.support.harness import Cluster, wait
from tests.support.lost_replies import Message, Relay, lose_reply, refuse_after
from tests.support.timeouts import HANG_S, HOUR_S, each_request_takes

VALUE = ['"\\', 10**30, "😀"]


def descriptors() -> int:
    gc.collect()
    return len(os.listdir(proc("self/fd")))


def threads() -> set[str]:
    return {thread.name for thread in threading.enumerate() if thread.name.startswith("ddb-")}


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["close", "go on"])
def test_an_item_is_put_back_once_after_a_get_that_failed(
    do: Program, relay: Relay, client: Client, ending: str
) -> None:
    client.queue("q").put(VALUE)
    db = do.connect(relay.address, discover=False)
    healed = threading.Event()
    refuse_after("queue_get", relay, healed.is_set)
    lose_reply(db, "queue_get")
    with pytest.raises(errors.Timeout):
        do(db.queue("q").get(wait_s=0))
    wait(lambda: relay.ops.count("queue_get") > 1, HANG_S)
    healed.set()
    if ending == "close":
        do(db.close())
    else:
        wait(client.queue("q").size, HANG_S)
    assert client.queue("q").get(wait_s=0) == VALUE
    do(db.close())
    assert client.queue("q").size() == 0


def test_a_thread_tries_again_and_again_to_put_an_item_back(
    relay: Relay, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.generated.cleanup.UNDO_MIN_S", 0.02)
    monkeypatch.setattr("ddb.client.generated.core.UNDO_PAUSE_S", 0.01)
    client.queue("q").put(VALUE)
    with client_of(relay) as db:
        undo = db._undo

        def hasty_undo(*arguments: Any) -> Any:
            db.timeout_s = 0.02
            return undo(*arguments)

        monkeypatch.setattr(db, "_undo", hasty_undo)
        states: list[str] = []
        db.on_state(states.append)
        refuse_after("queue_get", relay, lambda: states.count("lost") > 1)
        lose_reply(db, "queue_get")
        with pytest.raises(errors.Timeout):
            db.queue("q").get(wait_s=0)
        wait(client.queue("q").size, HANG_S)
        wait(lambda: db.state == "connected")
    assert client.queue("q").get(wait_s=0) == VALUE and not client.queue("q").size()


def test_a_get_that_is_under_way_at_close_loses_no_item(do: Program, relay: Relay, client: Client) -> None:
    def answer(request: Message) -> Message:
        reply = relay.passed_on(request)
        if request["op"] == "queue_get":
            wait(lambda: db._closing, HANG_S)
            return failure("timeout") if relay.ops.count("queue_get") < 3 else reply
        return reply

    client.queue("q").put(VALUE)
    relay.answer = answer
    db = do.connect(relay.address, discover=False, exactly_once=True)
    getting = do.start(db.queue("q").get)
    wait(lambda: "queue_get" in relay.ops, HANG_S)
    do(db.close())
    assert getting.result() == VALUE


def test_an_item_that_can_not_be_put_back_causes_a_warning(
    do: Program, relay: Relay, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    client.queue("q").put(VALUE)
    db = do.connect(relay.address, discover=False, unreachable_s=0, exactly_once=True)
    refuse_after("queue_get", relay, lambda: False)
    lose_reply(db, "queue_get")
    with pytest.raises(errors.Timeout):
        do(db.queue("q").get(wait_s=0))
    relay.close()
    do(db.close())
    assert caplog.text.count("an item of the queue 'q' may be lost") == 1


def test_close_removes_a_persistent_barrier_left_by_a_failed_hold(
    do: Program, relay: Relay, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.transport.timeouts.BRIEF_S", 0.05)
    db = do.connect(relay.address, discover=False)

    def answer(request: Message) -> Message:
        if request["op"] == "delete" and not db._closing:
            return failure("no_leader")
        return relay.passed_on(request)

    relay.answer = answer
    lose_reply(db, "put")
    with pytest.raises(errors.Timeout):
        do(db.barrier("b").hold())
    do(db.close())
    assert client.barrier("b").wait(0)


def test_close_keeps_retrying_its_cleanup_as_long_as_a_node_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    def answer(request: Message) -> Message:
        if request["op"] in ("lease_revoke", "session_close") and server.ops.count(request["op"]) < 4:
            return failure("no_leader")
        return {"ok": True, "lease": 5, "client": 6, "value": 1, "rev": 7}

    with FakeServer(answer) as server:
        each_request_takes(100, server, monkeypatch)
        with ddb.connect(server.address, discover=False, timeout_s=HOUR_S) as db:
            db.lease(HOUR_S).keep()
            db.counter("n").incr()
        assert server.ops.count("lease_revoke") == server.ops.count("session_close") == 4


def test_close_releases_sockets_and_threads_and_rejects_later_calls(server: FakeServer) -> None:
    threads = threading.active_count()
    db = client_of(server)
    db.ping()
    links = db._connections.idle[server.address]
    assert links
    db.close()
    db.close()
    assert links[0]._socket.fileno() == -1
    assert threading.active_count() <= threads + 1  # the fake server's, for the connection
    with pytest.raises(errors.BadRequest, match="closed"):
        db.ping()


def test_an_on_lost_callback_can_close_its_own_lease(server: FakeServer) -> None:
    server.answer = lambda r: {"ok": True, "lease": 5} if r["op"] == "lease_grant" else failure("bad_request", lease=5)
    told: list[str] = []

    async def work() -> None:
        async with aio.connect(server.address, discover=False, timeout_s=HANG_S) as db:

            async def lost() -> None:
                await lease.close()
                told.append("asyncio")

            lease = (await db.lease(0.01, on_lost=lost)).keep()
            while not told:
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(work(), HANG_S))
    with ddb.connect(server.address, discover=False, timeout_s=HANG_S) as db:
        lease = db.lease(0.01, on_lost=lambda: (lease.close(), told.append("threads"))).keep()
        wait(lambda: told == ["asyncio", "threads"])


def test_closing_a_client_releases_its_locks_semaphores_and_kept_leases(alone: Cluster, client: Client) -> None:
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
    assert "ended" not in client and "kept" in client


def test_closing_a_client_whose_threads_wait_for_a_lock_leaves_the_lock_free(alone: Cluster, client: Client) -> None:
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


def test_close_returns_promptly_without_an_error_when_no_node_responds(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.transport.timeouts.BRIEF_S", 0.05)
    server.answer = lambda request: {"ok": True, "lease": len(server.requests), "ttl": 60}
    db = ddb.connect(server.address, discover=False, timeout_s=HOUR_S)
    leases = [db.lease(HOUR_S).keep() for _ in range(20)]
    server.silent = True
    for name in ("READ_ATTEMPT_S", "PROBE_TIMEOUT_S"):
        monkeypatch.setattr(f"ddb.client.transport.timeouts.{name}", 0.05)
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


def test_finished_threads_and_abandoned_watches_do_not_leak_descriptors_or_threads(client: Client) -> None:
    before, old = descriptors(), threads()
    workers = [threading.Thread(target=lambda: client.get("k")) for _ in range(200)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert descriptors() < before + 20
    for _ in range(10):
        client.watch("k")
    wait(lambda: descriptors() < before + 20 and threads() <= old, what="the forgotten watches end")


def test_closing_the_client_ends_its_watches(server: FakeServer) -> None:
    server.answer = watch_stream()
    db = client_of(server)
    watch, idle = db.watch("k"), db.watch("other")
    thread = threading.Thread(target=lambda: list(watch))
    thread.start()
    wait(lambda: watch._feed.state._waiting)
    db.close()
    thread.join(HANG_S)
    assert not thread.is_alive() and list(idle) == [] and idle.wait(1) is None
    with pytest.raises(errors.BadRequest, match="closed"):
        db.watch("k")


def test_closing_the_client_ends_the_thread_even_while_it_waits_for_an_answer(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.transport.timeouts.BRIEF_S", 0.05)
    monkeypatch.setattr("ddb.client.runtime.threads.STOP_S", HOUR_S)
    FakeLeases(server)
    db = client_of(server, timeout_s=HOUR_S)
    lease = db.lease(HOUR_S)
    for name in ("READ_ATTEMPT_S", "PROBE_TIMEOUT_S"):
        monkeypatch.setattr(f"ddb.client.transport.timeouts.{name}", 0.05)
    server.silent = True
    lease._due_at = 0
    lease.keep()
    wait(lambda: "lease_keepalive" in server.ops)
    db.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("ddb-lease")]


def in_another_thread(close: Callable[[], Any]) -> Any:
    loop = asyncio.get_running_loop()
    return asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(close(), loop).result())


CLOSINGS: dict[str, Callable[[Callable[[], Any]], Any]] = {
    "awaited": lambda close: close(),
    "as a task": lambda close: asyncio.create_task(close()),
    "with a time limit": lambda close: asyncio.wait_for(close(), 60),
    "from another thread": in_another_thread,
}


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("how", CLOSINGS)
def test_an_asyncio_watch_or_lease_is_closed_however_its_close_is_awaited(server: FakeServer, how: str) -> None:
    server.answer = lambda request: frames(
        WATCH_HEAD if request["op"] == "watch" else {"ok": True, "lease": 5, "ttl": 600}
    )

    def tasks() -> set[str]:
        return {task.get_name() for task in asyncio.all_tasks() if task.get_name().startswith("ddb")}

    async def work() -> None:
        async with aio_of(server) as db:
            watch, telling, lease = await db.watch("k"), await db.on_change(print, "k"), (await db.lease(600)).keep()
            waiting = asyncio.create_task(watch.wait(600))
            assert tasks() == {"ddb-watch", "ddb-on-change", "ddb-lease-5"}
            for thing in (watch, telling, lease, watch, lease):
                await CLOSINGS[how](thing.close)
            assert not tasks()
            assert watch.closed and await waiting is None
        assert "lease_revoke" not in server.ops, "a closed lease is left to run out"

    asyncio.run(asyncio.wait_for(work(), HANG_S), debug=True)  # which refuses calls from the wrong thread
