"""The client's watches, leases and asyncio connections, against a server that does on demand what others do in bad
moments."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import math
import os
import queue
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import ddb
from ddb import errors, wire
from ddb.client import aio_client, aio_connections
from ddb.client.aio_connections import Link
from ddb.client.aio_runtime import tell
from ddb.client.connections import Stream, ready
from ddb.client.generated.client import Client
from ddb.client.generated.numbering import end
from ddb.client.results import Event
from ddb.client.runtime import surely
from ddb.client.servers import Knowledge
from ddb.security.credentials import Credentials
from tests.client.timing import HANG_S, HOUR_S, each_request_takes
from tests.support import virtual_time
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import wait
from tests.support.proving import few

HEAD = {"ok": True, "watch": True, "rev": 7}


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as one:
        yield one


def client_of(*servers: FakeServer, **options: Any) -> Client:
    return ddb.connect([s.address for s in servers], **{"timeout_s": HANG_S, "discover": False, **options})


def aio_of(*servers: FakeServer, **options: Any) -> aio_client.Client:
    return aio_client.connect([s.address for s in servers], **{"timeout_s": HANG_S, "discover": False, **options})


def frames(*messages: dict[str, Any]) -> bytes:
    return b"".join(wire.frame(json.dumps(message).encode()) for message in messages)


def put(rev: int, value: Any = None) -> dict[str, Any]:
    return {"event": "put", "key": "k", "value": value, "rev": rev, "version": 1}


def stream(*messages: dict[str, Any]) -> Callable[[dict[str, Any]], bytes]:
    return lambda request: frames(HEAD, *messages) if request["op"] == "watch" else frames({"ok": True})


# Watches


def test_a_watch_stands_when_it_is_returned_and_tells_what_it_is_told(server: FakeServer) -> None:
    server.answer = stream(put(8, {"$b64": "AQI="}), {"event": "delete", "key": "k", "rev": 9})
    with client_of(server) as db, db.watch("k") as watch:
        assert watch.rev == 7
        assert [next(watch), next(watch)] == [Event("put", "k", b"\x01\x02", 8, 1), Event("delete", "k", None, 9, 0)]
    assert {k: v for k, v in server.requests[0].items() if k != "timeout"} == {"op": "watch", "key": "k"}


def test_a_watch_goes_on_behind_what_it_told_when_its_node_dies() -> None:
    with FakeServer() as one, FakeServer() as other:
        for each in (one, other):
            each.answer = lambda request: frames(HEAD, *([put(8)] if "from" not in request else [put(9)]))
        with client_of(one, other) as db, db.watch("k") as watch:
            assert next(watch).rev == 8
            first, second = (one, other) if one.requests else (other, one)
            first.close()
            assert next(watch).rev == 9
            assert second.requests[-1]["from"] == 9


def test_a_wait_for_a_change_ends_in_time_and_misses_nothing(server: FakeServer) -> None:
    server.answer = stream()
    with client_of(server) as db, db.watch("k") as watch:
        began_s = time.monotonic()
        assert watch.wait(0.05) is None and time.monotonic() - began_s > 0.04
        whole = frames(put(8))
        for part in (whole[:5], whole[5:]):
            assert watch.wait(0.01) is None
            server._connections[0].sendall(part)
        assert watch.wait(HANG_S) == Event("put", "k", None, 8, 1)


@pytest.mark.parametrize("kind", few(["threads", "asyncio"]))
def test_a_change_may_take_long_to_arrive_while_its_bytes_come(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def slowly() -> None:
        whole = frames(put(8))
        for start in range(len(whole)):  # in 0.7 s or more
            server._connections[-1].sendall(whole[start : start + 1])
            time.sleep(0.01)

    async def work() -> Event | None:
        async with aio_of(server) as db, db.watch("k") as watch:
            threading.Thread(target=slowly).start()
            return await watch.wait(HANG_S)

    for module in ("generated.watch", "aio_watch"):
        monkeypatch.setattr(f"ddb.client.{module}.SILENCE_S", 0.6)
    server.answer = stream()
    if kind == "asyncio":
        assert asyncio.run(work())
    else:
        with client_of(server) as db, db.watch("k") as changes:
            threading.Thread(target=slowly).start()
            assert changes.wait(HANG_S)
    assert server.ops == ["watch"]


def test_a_watch_may_be_closed_from_another_thread_while_it_waits(server: FakeServer) -> None:
    server.answer = stream()
    with client_of(server) as db:
        watch = db.watch("k")
        seen: list[Event] = []
        thread = threading.Thread(target=lambda: seen.extend(watch))
        thread.start()
        time.sleep(0.05)
        watch.close()
        thread.join(HANG_S)
        assert not thread.is_alive() and seen == [] and watch.closed
        assert not [one for one in threading.enumerate() if one.name == "ddb-watch"]
        watch.close()


def test_closing_the_client_ends_its_watches(server: FakeServer) -> None:
    server.answer = stream()
    db = client_of(server)
    watch, idle = db.watch("k"), db.watch("other")
    thread = threading.Thread(target=lambda: list(watch))
    thread.start()
    time.sleep(0.05)
    db.close()
    thread.join(HANG_S)
    assert not thread.is_alive() and list(idle) == [] and idle.wait(1) is None
    with pytest.raises(errors.BadRequest, match="closed"):
        db.watch("k")


def test_ctrl_c_ends_a_wait_for_a_change_and_the_watch_goes_on_afterwards(server: FakeServer) -> None:
    server.answer = stream()
    with client_of(server) as db, db.watch("k") as watch:
        threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            next(watch)
        server._connections[0].sendall(frames(put(8)))
        assert next(watch).rev == 8


def test_a_refused_watch_says_why_and_leaves_nothing_open(server: FakeServer) -> None:
    server.answer = lambda request: failure("compacted", oldest=40)
    with client_of(server) as db, pytest.raises(errors.Compacted) as caught:
        db.watch("k", from_rev=3)
    assert caught.value.fields["oldest"] == 40 and not [*db._closables]
    with pytest.raises(errors.BadRequest, match="not both"):
        client_of(server).watch("k", prefix="k")


def test_a_callback_is_followed_by_the_error_that_ends_its_calls(server: FakeServer) -> None:
    server.answer = stream()
    ended: queue.Queue[errors.DdbError] = queue.Queue()
    with client_of(server) as db, db.on_change(print, "k", on_end=ended.put):
        server.answer = lambda request: failure("compacted", oldest=40)
        server._connections[-1].shutdown(socket.SHUT_RDWR)
        assert isinstance(ended.get(timeout=20), errors.Compacted)


def test_no_error_ends_a_watch_in_silence(server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    server.answer = stream(put(8))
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


def test_a_watch_that_no_node_serves_is_unreachable_in_time(server: FakeServer) -> None:
    server.close()
    with client_of(server, timeout_s=HOUR_S) as db, pytest.raises(errors.Unreachable):
        db.watch("k", timeout_s=0.05)


# Leases


class Leases:
    """A server of leases that answers signs of life as long as it is `willing`."""

    def __init__(self, server: FakeServer) -> None:
        self.willing = True
        self.known = True
        self.server = server
        server.answer = self.answer

    def answer(self, request: dict[str, Any]) -> dict[str, Any] | None:
        if request["op"] == "lease_grant":
            return {"ok": True, "lease": 5, "ttl": request["ttl"]}
        if not self.known:
            return failure("bad_request", lease=5)
        if request["op"] == "lease_keepalive":
            return {"ok": True, "ttl": 1} if self.willing else failure("no_leader")
        return {"ok": True}

    @property
    def beats(self) -> int:
        return self.server.ops.count("lease_keepalive")


def test_a_lease_is_kept_alive_by_one_thread_that_ends_with_its_block(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.generated.leases.KEEPALIVES_PER_TTL", 100 * HOUR_S)
    leases = Leases(server)
    before = set(threading.enumerate()) | set(server._threads)
    with client_of(server) as db, db.lease(HOUR_S) as lease:
        first_s = lease.until_s
        own = [t for t in threading.enumerate() if t.name == "ddb-lease-5"]
        assert len(own) == 1
        wait(lambda: leases.beats >= 6 and lease.until_s > first_s + 0.05)
        assert not lease.lost
    assert server.ops.count("lease_revoke") == 1  # a keep-alive on another connection may still arrive after it
    assert lease.lost and not own[0].is_alive()
    with pytest.raises(errors.BadRequest, match="closed or lost"):
        lease.keep()
    assert {t for t in threading.enumerate() if t.name.startswith("ddb")} <= before


def test_a_lease_ends_with_its_block_though_no_thread_can_start(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    Leases(server)
    with client_of(server) as db:
        with db.lease(HOUR_S) as lease:
            monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError("no more threads")))
        monkeypatch.undo()
        assert lease.lost and "lease_revoke" in server.ops


def test_an_old_error_of_a_block_gives_back_nothing_of_a_later_one() -> None:
    class Thing:
        taken: object = None

        def _taken(self) -> object:
            return self.taken

        def __enter__(self) -> None:
            self.taken = object()

        @surely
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


def test_a_lease_that_can_not_be_kept_alive_is_lost_and_tells_once(server: FakeServer) -> None:
    leases = Leases(server)
    told: list[str] = []
    with client_of(server) as db:
        lease = db.lease(0.2, on_lost=lambda: told.append("lost")).keep()
        leases.willing = False
        wait(lambda: lease.lost)
        wait(lambda: told)
        assert lease.remaining_s == 0
        leases.willing = True
        assert lease.lost, "once lost, always lost"
    assert len(told) == 1


def test_a_lease_that_the_cluster_has_ended_is_lost_at_the_next_sign_of_life(server: FakeServer) -> None:
    leases = Leases(server)
    with client_of(server) as db:
        lease = db.lease(0.6).keep()
        leases.known = False
        wait(lambda: lease.lost)
        with pytest.raises(errors.BadRequest):
            lease.keepalive()


def test_closing_the_client_ends_the_thread_even_while_it_waits_for_an_answer(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.clock.BRIEF_S", 0.1)
    monkeypatch.setattr("ddb.client.runtime.STOP_S", HOUR_S)
    Leases(server)
    db = client_of(server, timeout_s=HOUR_S)
    lease = db.lease(HOUR_S)
    server.silent = True
    lease._due_s = 0
    lease.keep()
    wait(lambda: "lease_keepalive" in server.ops)
    db.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("ddb-lease")]


def test_a_callback_that_fails_harms_nobody(server: FakeServer, caplog: pytest.LogCaptureFixture) -> None:
    leases = Leases(server)
    with client_of(server) as db:
        lease = db.lease(0.2, on_lost=lambda: 1 / 0).keep()
        db.on_state(lambda state: 1 / 0)
        leases.willing = False
        wait(lambda: "a callback of on_lost failed" in caplog.text and lease.lost)
        server.answer = lambda request: {"ok": True, "count": 3, "rev": 1}
        db._known.turn("lost")
        assert db.count() == 3
    assert "a callback of on_state failed" in caplog.text


def test_a_callback_that_awaits_something_cancelled_ends_only_itself(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        cancelled = asyncio.get_running_loop().create_future()
        cancelled.cancel()
        await tell("on_change", lambda: cancelled)
        telling = asyncio.create_task(tell("on_change", asyncio.sleep, 60))
        await asyncio.sleep(0)
        telling.cancel()
        with pytest.raises(asyncio.CancelledError):
            await telling

    asyncio.run(work())
    assert caplog.text.count("a callback of on_change failed") == 1


# Sessions


def test_writes_of_a_block_are_numbered_and_others_are_not(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1, "client": 9, "value": 1, "found": False, "count": 0}
    with client_of(server) as db, client_of(server) as stranger:
        db.incr("n")
        with db.session() as session:
            assert session.id == 9
            db.put("k", 1)
            stranger.put("k", 2)
            db.get("k")
            thread = threading.Thread(target=lambda: db.put("k", 3))
            thread.start()
            thread.join()
            db.delete("k")
        db.put("k", 4)
    sent = [(r["op"], r.get("value", r.get("by")), r.get("client"), r.get("seq")) for r in server.requests]
    assert sent == [
        ("incr", 1, None, None),
        ("session_open", None, None, None),
        ("put", 1, 9, 1),
        ("put", 2, None, None),
        ("get", None, None, None),
        ("put", 3, None, None),
        ("delete", None, 9, 2),
        ("session_close", None, 9, None),
        ("put", 4, None, None),
    ]


def test_a_write_of_a_session_is_repeated_with_its_number_until_it_is_answered(server: FakeServer) -> None:
    def answer(request: dict[str, Any]) -> dict[str, Any] | None:
        if request["op"] != "incr":
            return {"ok": True, "client": 9}
        return {"ok": True, "value": 1, "rev": 1} if server.ops.count("incr") > 3 else None

    server.answer = answer
    with client_of(server) as db, db.session():
        assert db.incr("n").value == 1
    assert [r["seq"] for r in server.requests if r["op"] == "incr"] == [1, 1, 1, 1]


def test_a_write_with_a_large_reply_goes_alone_whatever_ends_meanwhile(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "client": 9}
    with client_of(server) as db, db.session() as session:
        large = session.begin([{"op": "txn"}], 0)
        db.call({"op": "get", "key": "k"})
        with pytest.raises(errors.Overloaded):
            session.begin([{"op": "put"}], 0)
        end(large)
        end(session.begin([{"op": "put"}, {"op": "put"}], 0))


def test_a_write_that_must_go_alone_is_not_overtaken_by_later_ones_of_other_tasks(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "client": 9, "rev": 1}

    async def work() -> None:
        async with aio_of(server) as db, db.session():

            async def write() -> None:
                while True:
                    await db.put("k", 1)

            writers = [asyncio.create_task(write()) for _ in range(3)]
            while len(server.requests) < 5:
                await asyncio.sleep(0.001)
            for _ in range(3):
                await db.put("k", 2, if_={"exists": True}, timeout_s=HANG_S)
            for writer in writers:
                writer.cancel()

    asyncio.run(work())


def test_a_pipeline_sends_everything_before_it_reads_and_more_than_fits_into_any_buffer(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "found": False, "key": "k", "pad": "x" * 100_000}
    with client_of(server, timeout_s=30) as db:
        with db.pipeline() as pipe:
            calls = [pipe.put("k", "y" * 100_000) if n % 2 else pipe.get("k") for n in range(300)]
        server.answer = lambda request: {"ok": True, "rev": 1, "found": False}
        assert all(call.error is None for call in calls) and len(server.ops) == 300


def test_a_pipeline_raises_the_first_error_and_keeps_the_others_with_their_calls(server: FakeServer) -> None:
    server.answer = lambda r: failure("bad_request") if r["key"] == "bad" else {"ok": True, "rev": 1, "value": 1}
    with client_of(server) as db:
        with pytest.raises(errors.BadRequest), db.pipeline() as pipe:
            good, bad = pipe.incr("good"), pipe.incr("bad")
            with pytest.raises(errors.BadRequest, match="not been sent"):
                good.result
        assert good.result.value == 1 and isinstance(bad.error, errors.BadRequest)
        with pytest.raises(ZeroDivisionError), db.pipeline() as pipe:
            pipe.incr("never")
            1 / 0
    assert len(server.requests) == 2


def test_a_transaction_that_is_left_after_it_was_overtaken_is_not_passed_over_in_silence(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    server.answer = lambda r: {"ok": True, "found": False, "key": "k", "succeeded": False, "results": [], "rev": 1}
    with client_of(server) as db:
        for attempt in db.transaction():
            with attempt as tx:
                tx["k"] = tx.get("k", 0) + 1
            break
    assert "it did nothing" in caplog.text and server.ops == ["get", "txn"]


def test_a_transaction_whose_error_is_caught_within_the_loop_does_not_count_as_committed(server: FakeServer) -> None:
    server.answer = lambda request: failure("internal")
    with client_of(server) as db, pytest.raises(errors.BadRequest, match="to its end"):
        for attempt in db.transaction():
            with contextlib.suppress(errors.Internal), attempt as tx:
                tx.put("k", 1)
    assert server.ops == ["txn"] and attempt.committed is None


def test_a_transaction_that_is_overtaken_again_and_again_ends_in_time_and_did_nothing(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)
    server.answer = lambda r: {"ok": True, "found": False, "key": "k", "succeeded": False, "results": [], "rev": 1}
    with client_of(server) as db, pytest.raises(errors.Conflict) as caught:
        db.transact(lambda tx: tx.put("k", tx.get("k")), timeout_s=1050)
    assert caught.value.definite and server.ops == ["get", "txn"] * 5
    assert server.requests[1]["if"] == [{"key": "k", "rev": 0}]


def test_a_transaction_without_a_time_limit_is_tried_again(server: FakeServer) -> None:
    server.answer = lambda r: {"ok": True, "succeeded": len(server.requests) > 1, "results": [], "rev": 1}
    with client_of(server) as db:
        db.transact(lambda tx: tx.put("k", 1), timeout_s=math.inf)
    assert server.ops == ["txn", "txn"]


def test_a_unix_socket_that_takes_nobody_ends_a_call_in_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    with contextlib.ExitStack() as stack:
        listener, *others = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(5))
        listener.bind("socket")
        listener.listen(0)
        for other in others:  # until nobody else can wait there
            other.setblocking(False)
            other.connect_ex("socket")
        with ddb.connect(str(tmp_path / "socket"), timeout_s=HOUR_S) as db, pytest.raises(errors.Unreachable):
            db.ping(timeout_s=0.2)


# Barriers and leases


def test_a_lasting_barrier_whose_put_got_no_answer_does_not_stay(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)
    server.answer = lambda request: (
        {"ok": True, "client": 5, "deleted": 1, "rev": 1} if request["op"] != "put" else None
    )
    with client_of(server, timeout_s=250) as db, pytest.raises(errors.DdbError):
        db.barrier("b").hold()
    *_, raised, close, drop = server.requests
    assert raised["client"] == close["client"] == 5 and close["op"] == "session_close", "a late put is refused"
    assert drop["op"] == "delete" and drop["key"] == raised["key"]


def test_a_double_barrier_is_entered_though_the_changes_that_completed_it_are_no_longer_kept(
    server: FakeServer,
) -> None:
    keys: list[str] = []

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if request["op"] == "put":
            keys[:] = [request["key"], request["key"][:-1] + "f"]
        if request["op"] == "watch":
            return failure("compacted", oldest=40)
        items = [{"key": key, "value": 1, "rev": 8, "created": 8, "version": 1} for key in keys]
        return {"ok": True, "lease": 5, "ttl": 10, "rev": 8, "items": items, "more": False, "version": 1}

    server.answer = answer
    with client_of(server) as db:
        assert db.double_barrier("d", 2).enter(wait_s=HANG_S)


def test_all_leases_are_listed(server: FakeServer) -> None:
    def answer(request: dict[str, Any]) -> dict[str, Any]:
        page = [{"lease": n, "ttl": 1, "keys": 0} for n in range(1, 8) if n >= request.get("from", 0)][:3]
        return {"ok": True, "leases": page, "more": page[-1]["lease"] < 7, "rev": 1}

    server.answer = answer
    with client_of(server) as db:
        assert [lease.id for lease in db.leases()] == [1, 2, 3, 4, 5, 6, 7]


# asyncio


def test_many_tasks_share_few_connections_and_each_gets_its_own_answer(server: FakeServer) -> None:
    server.answer = lambda r: {
        "ok": True,
        "found": True,
        "key": r["key"],
        "value": r["key"],
        "rev": 1,
        "created": 1,
        "version": 1,
    }

    async def work() -> None:
        async with aio_of(server, timeout_s=30) as db:
            items = await asyncio.gather(*(db.get(f"k{n}") for n in range(500)))
        assert [item.value for item in items if item is not None] == [f"k{n}" for n in range(500)]

    asyncio.run(work())
    assert len(server._connections) <= 8


def test_a_lease_is_kept_alive_and_ended_while_many_calls_wait(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aio_connections, "UNDER_WAY_MAX", 1)
    server.answer = lambda request: {"ok": True, "ttl": 9} if "lease" in request else None

    async def work() -> None:
        async with aio_of(server) as db:
            waiting = [asyncio.create_task(db.get("k")) for _ in range(2)]
            await asyncio.sleep(0)
            await db.lease_keepalive(5)
            await db.lease_revoke(5)
            assert not any(task.done() for task in waiting)
            for task in waiting:
                task.cancel()

    asyncio.run(work())


def test_a_cancelled_task_disturbs_no_other_on_its_connection(server: FakeServer) -> None:
    gate = threading.Event()

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        gate.wait(10)
        return {"ok": True, "rev": request["value"]}

    server.answer = answer

    async def work() -> list[int]:
        async with aio_of(server, timeout_s=30) as db:
            tasks = [asyncio.create_task(db.put("k", n)) for n in range(40)]
            while len(server.requests) < 8:
                await asyncio.sleep(0.01)
            for task in tasks[::2]:
                task.cancel()
            await asyncio.sleep(0)
            gate.set()
            done = await asyncio.gather(*tasks, return_exceptions=True)
        assert all(isinstance(one, asyncio.CancelledError) for one in done[::2])
        return [one.rev for one in done[1::2] if not isinstance(one, BaseException)]

    assert asyncio.run(work()) == list(range(1, 40, 2))


def test_a_call_that_is_cancelled_together_with_its_new_connection_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aio_connections, "dial", lambda *_: asyncio.sleep(60))

    async def work() -> None:
        db = aio_client.connect("h:1")
        call = asyncio.create_task(db.get("k"))
        await asyncio.sleep(0.1)
        (link,) = db._connections.links["h:1"]
        for task in (link.opening, call):  # as asyncio.run does when the program ends
            task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call

    virtual_time.run(work())


def test_a_name_whose_first_address_is_dead_is_reached_at_its_second(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)) for port in (1, server.port)]
    connect = asyncio.SelectorEventLoop.sock_connect

    async def work() -> None:
        async with aio_client.connect("both:1", discover=False) as db:
            await db.ping()

    async def connected(loop: Any, sock: socket.socket, address: Any) -> None:
        await (asyncio.sleep(60) if address[1] == 1 else connect(loop, sock, address))

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: addresses)
    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_connect", connected)
    asyncio.run(work())


def test_a_write_that_was_sent_and_not_answered_is_unknown_and_its_late_answer_is_nobodys(server: FakeServer) -> None:
    server.silent = True

    async def work() -> None:
        async with aio_of(server) as db:
            await db.ping()  # so that the write is the next thing to be sent
            with pytest.raises(errors.OutcomeUnknown):
                await db.put("k", 1, timeout_s=0.1)
            server.silent = False
            server.answer = lambda request: {"ok": True, "rev": 2}
            assert (await db.put("k", 2)).rev == 2

    asyncio.run(work())


def test_a_request_too_large_for_the_kernel_to_take_whole_surely_did_nothing_for_asyncio_too() -> None:
    async def work() -> errors.DdbError:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            async with aio_client.connect(f"127.0.0.1:{listener.getsockname()[1]}") as db:
                with pytest.raises(errors.Unreachable) as caught:
                    await db.put("k", "x" * (32 << 20), timeout_s=0.3)
                return caught.value

    assert asyncio.run(work()).definite


@pytest.mark.parametrize("secured", [False, True])
def test_with_tls_nobody_knows_how_much_of_a_request_was_sent(secured: bool) -> None:
    async def work() -> Any:
        link = Link(Knowledge([]), "a:1")
        link._transport = mock.Mock()
        link._transport.get_write_buffer_size.return_value = 100  # after encryption, if there is any
        link._transport.get_extra_info = {"sslcontext": object()}.get if secured else {}.get
        return await link.request(b"{}", 0.0, time.monotonic())

    assert asyncio.run(work()).sent == secured


def test_credentials_that_are_none_are_refused_by_each_call() -> None:
    async def work() -> None:
        async with aio_client.connect("h:1", credentials=Credentials(("h:1",), "no certificate", "token")) as db:
            for _ in range(2):
                with pytest.raises(errors.BadRequest, match="no certificate"):
                    await db.get("k")

    asyncio.run(work())


def test_a_connection_that_answers_no_cancelled_call_is_left(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.retry.READ_ATTEMPT_S", 0.2)
    server.silent = True

    async def work() -> None:
        async with aio_of(server) as db:
            await db.ping()
            (link,) = db._connections.links[server.address]
            call = asyncio.create_task(db.get("k"))
            while not server.requests:
                await asyncio.sleep(0.001)
            call.cancel()
            while not link.retired:
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(work(), HANG_S))


def test_a_connection_closed_while_idle_is_noticed_before_a_task_writes(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1}

    async def work() -> None:
        async with aio_of(server) as db:
            await db.put("k", 1)
            (link,) = db._connections.links[server.address]
            server.hang_up()
            assert link._transport is not None
            assert ready(link._transport.get_extra_info("socket"), False, 5)[0], "it arrived, unseen by the loop"
            assert (await db.put("k", 2)).rev == 1

    asyncio.run(work())


def test_an_asyncio_watch_may_be_cancelled_and_goes_on(server: FakeServer) -> None:
    server.answer = stream()

    async def work() -> None:
        async with aio_of(server) as db, db.watch("k") as watch:
            assert await watch.wait(0.05) is None
            task = asyncio.create_task(anext(watch))
            await asyncio.sleep(0.01)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            server._connections[-1].sendall(frames(put(8), put(9)))
            assert [(await anext(watch)).rev, (await anext(watch)).rev] == [8, 9]
            closing = asyncio.create_task(watch.__anext__())
            await asyncio.sleep(0.01)
            await watch.close()
            with pytest.raises(StopAsyncIteration):
                await closing

    asyncio.run(work())


def test_an_asyncio_lease_is_kept_alive_by_a_task_and_tells_when_it_is_lost(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.aio_leases.KEEPALIVES_PER_TTL", 100 * HOUR_S)
    leases = Leases(server)
    told: list[str] = []

    async def lost() -> None:
        told.append("lost")

    async def work() -> None:
        async with aio_of(server) as db:
            async with db.lease(HOUR_S, on_lost=lost) as lease:
                while leases.beats < 4:
                    await asyncio.sleep(0.01)
                assert not lease.lost and told == []
                later_s = lease.until_s + HOUR_S  # as if the machine had slept
                monkeypatch.setattr("ddb.client.aio_leases.now", lambda: later_s)
                while not told:
                    await asyncio.sleep(0.01)
                assert lease.lost
            assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("ddb")]

    asyncio.run(asyncio.wait_for(work(), HANG_S))


def in_another_thread(close: Callable[[], Any]) -> Any:
    loop = asyncio.get_running_loop()
    return asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(close(), loop).result())


CLOSINGS: dict[str, Callable[[Callable[[], Any]], Any]] = {
    "without await": lambda close: (close(), asyncio.sleep(0))[1],
    "awaited": lambda close: close(),
    "as a task": lambda close: asyncio.create_task(close()),
    "with a time limit": lambda close: asyncio.wait_for(close(), 60),
    "from another thread": in_another_thread,
}


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("how", CLOSINGS)
def test_an_asyncio_watch_or_lease_is_closed_with_and_without_await(server: FakeServer, how: str) -> None:
    server.answer = lambda request: frames(HEAD if request["op"] == "watch" else {"ok": True, "lease": 5, "ttl": 600})

    def tasks() -> set[str]:
        return {task.get_name() for task in asyncio.all_tasks() if task.get_name().startswith("ddb")}

    async def work() -> None:
        async with aio_of(server) as db:
            watch, telling, lease = await db.watch("k"), await db.on_change(print, "k"), (await db.lease(600)).keep()
            waiting = asyncio.create_task(watch.wait(600))
            assert tasks() == {"ddb-watch", "ddb-on-change", "ddb-lease-5"}
            for thing in (watch, telling, lease, watch, lease):
                await CLOSINGS[how](thing.close)
            assert how == "without await" or not tasks()
            assert watch.closed and await waiting is None
            while tasks():
                await asyncio.sleep(0)
        assert "lease_revoke" not in server.ops, "a closed lease is left to run out"

    asyncio.run(asyncio.wait_for(work(), HANG_S), debug=True)  # which refuses calls from the wrong thread


def test_connections_to_a_server_that_has_left_are_closed(server: FakeServer) -> None:
    with FakeServer() as other:
        with client_of(server) as db:
            db.ping(at=other.address)
            db._known.learnt = [other.address]
            db.ping(at=server.address)
            assert {*db._connections.idle} == {server.address, other.address}
            db._known.learnt = []
            server.hang_up()
            db.ping(at=server.address)
            assert {*db._connections.idle} == {server.address}

        async def work() -> None:
            async with aio_of(server) as db:
                await db.ping(at=other.address)
                db._known.learnt = [other.address]
                (link,) = db._connections.links[other.address]
                db._known.learnt = []
                await db.ping(at=server.address)
                assert {*db._connections.links} == {server.address} and link.retired

        asyncio.run(work())
