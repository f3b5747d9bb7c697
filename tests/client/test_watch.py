"""Watches of both clients: waiting for a change, callbacks, closing, and errors."""

from __future__ import annotations

import asyncio
import queue
import socket
import threading
import time
from typing import Any

import pytest

from ddb import aio, errors
from ddb.client.generated.client import Client
from ddb.client.results import Event
from ddb.client.transport.connections import Stream
from tests.support.either_client import client_of
from tests.support.fake_server import WATCH_HEAD, FakeServer, failure, frames, put_event, watch_stream
from tests.support.harness import Cluster, wait
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HANG_S, HOUR_S, bytes_take


def test_a_watch_is_established_on_return_and_yields_the_servers_events(server: FakeServer) -> None:
    server.answer = watch_stream(put_event(8, {"$b64": "AQI="}), {"event": "delete", "key": "k", "rev": 9})
    with client_of(server) as db, db.watch("k") as watch:
        assert watch.rev == 7
        assert [next(watch), next(watch)] == [Event("put", "k", b"\x01\x02", 8, 1), Event("delete", "k", None, 9, 0)]
    assert {k: v for k, v in server.requests[0].items() if k != "timeout"} == {"op": "watch", "key": "k"}


@pytest.mark.usefixtures("patient")
def test_a_watch_resumes_after_its_last_event_when_its_node_dies() -> None:
    with FakeServer() as one, FakeServer() as other:
        for each in (one, other):
            each.answer = lambda request: frames(
                WATCH_HEAD, *([put_event(8)] if "from" not in request else [put_event(9)])
            )
        with client_of(one, other) as db, db.watch("k") as watch:
            assert next(watch).rev == 8
            first, second = (one, other) if one.requests else (other, one)
            first.close()
            assert next(watch).rev == 9
            assert second.requests[-1]["from"] == 9


def test_a_wait_that_times_out_mid_frame_loses_no_event(server: FakeServer) -> None:
    server.answer = watch_stream()
    with client_of(server) as db, db.watch("k") as watch:
        began_s = time.monotonic()
        assert watch.wait(0.05) is None and time.monotonic() - began_s > 0.04
        whole = frames(put_event(8))
        for part in (whole[:5], whole[5:]):
            assert watch.wait(0.01) is None
            server._connections[0].sendall(part)
        assert watch.wait(HANG_S) == Event("put", "k", None, 8, 1)


def test_a_blocking_watch_does_not_time_out_while_a_large_event_is_still_arriving(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.generated.watch.SILENCE_S", HOUR_S)
    server.answer = watch_stream()
    with client_of(server) as db, db.watch("k") as watch:
        bytes_take(HOUR_S / 100, monkeypatch)
        server._connections[-1].sendall(frames(put_event(8, "x" * 1000)))
        assert next(watch).rev == 8
    assert server.ops == ["watch"]


@simulated()
async def test_an_asyncio_watch_does_not_time_out_while_a_large_event_is_still_arriving(sim: Observed) -> None:
    async with sim.connect().watch("k") as watch:
        sim.line().bytes_per_s = 10_000
        await sim.operate(op="put", key="k", value="x" * 200_000)
        with sim.takes(19.9, 20.1):  # so it came only once
            assert len((await anext(watch)).value) == 200_000


def test_a_watch_may_be_closed_from_another_thread_while_it_waits(server: FakeServer) -> None:
    server.answer = watch_stream()
    with client_of(server) as db:
        watch = db.watch("k")
        seen: list[Event] = []
        thread = threading.Thread(target=lambda: seen.extend(watch))
        thread.start()
        wait(lambda: watch._feed.state._waiting)
        watch.close()
        thread.join(HANG_S)
        assert not thread.is_alive() and seen == [] and watch.closed
        assert not [one for one in threading.enumerate() if one.name == "ddb-watch"]
        watch.close()


def test_a_rejected_watch_raises_the_servers_error_and_leaves_nothing_open(server: FakeServer) -> None:
    server.answer = lambda request: failure("compacted", oldest=40)
    with client_of(server) as db, pytest.raises(errors.Compacted) as caught:
        db.watch("k", from_rev=3)
    assert caught.value.fields["oldest"] == 40 and not [*db._closables]
    with pytest.raises(errors.BadRequest, match="not both"):
        client_of(server).watch("k", prefix="k")


def test_on_end_receives_the_error_that_stops_an_on_change_watch(server: FakeServer) -> None:
    server.answer = watch_stream()
    ended: queue.Queue[errors.DdbError] = queue.Queue()
    with client_of(server) as db, db.on_change(print, "k", on_end=ended.put):
        server.answer = lambda request: failure("compacted", oldest=40)
        server._connections[-1].shutdown(socket.SHUT_RDWR)
        assert isinstance(ended.get(timeout=20), errors.Compacted)


def test_a_watch_retries_connection_errors_and_raises_unexpected_errors(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.answer = watch_stream(put_event(8))
    failures: list[Exception] = [ConnectionResetError("connection reset")]
    send = Stream._send

    def failing(link: Stream, data: bytes) -> int:
        if failures:
            raise failures.pop()
        return send(link, data)

    monkeypatch.setattr(Stream, "_send", failing)
    with client_of(server) as db:
        with db.watch("k") as watch:
            assert watch.wait(HANG_S)
        failures.append(ArithmeticError("a bug"))
        with pytest.raises(errors.Internal, match="a bug"):
            db.watch("k")


@simulated()
async def test_an_asyncio_watch_remains_usable_after_a_wait_is_cancelled(sim: Observed) -> None:
    async with sim.connect() as db, db.watch("k") as watch:
        with sim.takes(5, 5.01):
            assert await watch.wait(5) is None
        task = asyncio.create_task(anext(watch))
        await asyncio.sleep(1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        revs = [(await db.put("k", n)).rev for n in range(2)]
        assert [(await anext(watch)).rev, (await anext(watch)).rev] == revs
        closing = asyncio.create_task(anext(watch))
        await asyncio.sleep(1)
        await watch.close()
        with pytest.raises(StopAsyncIteration):
            await closing


def test_a_watch_for_asyncio_can_be_looped_over_at_once(alone: Cluster) -> None:
    async def work() -> None:
        async with aio.connect(alone.addresses) as db:
            rev = (await db.put("looped", 1)).rev
            async for event in db.watch("looped", from_rev=rev):
                assert event.value == 1
                break

    asyncio.run(work())


def test_a_callback_gets_each_change_until_its_watch_is_closed(client: Client) -> None:
    before = set(threading.enumerate())
    told: list[Any] = []
    watch = client.on_change(lambda event: told.append(event.value), prefix="c/")
    client["c/1"] = "a"
    client["c/2"] = "b"
    wait(lambda: told == ["a", "b"])
    watch.close()
    client["c/3"] = "c"
    assert told == ["a", "b"] and set(threading.enumerate()) <= before


@simulated()
async def test_a_watch_stops_reading_while_its_buffer_is_full_and_misses_nothing(
    sim: Observed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.aio.watch.BUFFER_BYTES_MAX", 200)
    async with sim.connect() as db, db.watch("k") as watch:
        revs = [(await db.put("k", "x" * 100)).rev for _ in range(10)]
        await asyncio.sleep(1)
        assert len(watch._feed.events) == 2
        assert [(await anext(watch)).rev for _ in revs] == revs


def test_a_non_retryable_error_terminates_a_watch(server: FakeServer) -> None:
    server.answer = watch_stream({"event": "error", "error": "forbidden", "message": "Not any more."})
    with client_of(server) as db, pytest.raises(errors.Forbidden, match="Not any more"), db.watch("k") as watch:
        next(watch)


def test_a_folder_is_not_taken_for_a_key_unless_it_is_named_as_one(do, client):
    db = do.connect(client.servers)
    for start in (lambda: db.watch("flags/"), lambda: db.on_change(print, "flags/")):
        with pytest.raises(errors.BadRequest, match="pass `prefix='flags/'`"):
            do(start())
    watch = do(db.watch(key="flags/"))
    client.update({"flags/dark": 1, "flags/": 2})
    assert do(watch.wait(HANG_S)).value == 2
