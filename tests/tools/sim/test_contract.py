"""The simulated loop, log writer and worker behave like the real ones. Each test runs against both."""

from __future__ import annotations

import contextlib
import errno
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Protocol

import pytest

from ddb import strict_json, wire
from ddb.errors import BadRequest
from ddb.net.client_connection import Responder
from ddb.net.connection import Connection
from ddb.net.limits import Limits
from ddb.net.loop import Loop
from ddb.net.server import Server
from ddb.process.operating_system import Worker
from ddb.protocol.messages import Batch, HardState
from ddb.storage.group_commit import LogWriter
from ddb.storage.log import Log
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.disk import SimDisk
from ddb.tools.sim.host import PORT, Host, SimOperatingSystem
from ddb.tools.sim.network import Network
from tests.support.harness import hold_port

PATIENCE_S = 10.0
HOME = Path("/log")


# ------------------------------------------------------ the log's writer


def batch(index: int) -> Batch:
    data = b'{"first":%d,"last":%d,"term":1,"at":1,"entries":[["noop"]]}' % (index, index)
    return Batch(index, index, 1, data, 1, [])


class Bench(Protocol):
    """A disk with a log, its writer, workers, and what they report to the loop."""

    disk: SimDisk
    news: list[tuple[str, Any]]

    def writer(self, log: Log) -> LogWriter: ...
    def background(self) -> Worker: ...
    def until(self, condition: Callable[[], object]) -> None: ...
    def rest(self) -> None:
        """Wait until nothing happens any more."""


class Threads:
    """The real ones. `until` makes the calls that they post."""

    def __init__(self) -> None:
        self.disk = SimDisk(random.Random(1))
        self.news: list[tuple[str, Any]] = []
        self._posted: SimpleQueue[tuple[Callable[..., None], tuple[Any, ...]]] = SimpleQueue()

    def _post(self, fn: Callable[..., None], *args: Any) -> None:
        self._posted.put((fn, args))

    def writer(self, log: Log) -> LogWriter:
        writer = LogWriter(log, self._post, *hearing(self.news))
        writer.space_retry_s = 0.005
        return writer

    def background(self) -> Worker:
        return Worker(self._post)

    def until(self, condition: Callable[[], object]) -> None:
        end = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < end, f"it did not happen in time: {self.news}"
            try:
                fn, args = self._posted.get(timeout=0.01)
            except Empty:
                continue
            fn(*args)

    def rest(self) -> None:
        while True:
            try:
                fn, args = self._posted.get(timeout=0.05)
            except Empty:
                return
            fn(*args)


class Simulated:
    """The simulated ones."""

    def __init__(self) -> None:
        self._clock = Clock()
        network = Network(self._clock, random.Random(1), lambda kind: None)
        self._host = Host("a", self._clock, network, random.Random(1))
        self._systems: list[SimOperatingSystem] = []
        self._host.boot = self._boot
        self._host.start()
        self.disk = self._host.disk
        self.news: list[tuple[str, Any]] = []

    def _boot(self, system: SimOperatingSystem) -> Any:
        self._systems.append(system)
        return None

    def writer(self, log: Log) -> LogWriter:
        return self._systems[-1].writer(log, *hearing(self.news))

    def background(self) -> Worker:
        return self._systems[-1].background()

    def until(self, condition: Callable[[], object]) -> None:
        end = self._clock.now + PATIENCE_S
        while not condition():
            assert self._clock.step(end), f"it did not happen in time: {self.news}"

    def rest(self) -> None:
        end = self._clock.now + PATIENCE_S
        while self._clock.step(end):
            pass


def hearing(news: list[tuple[str, Any]]) -> tuple[Callable[..., None], Callable[..., None], Callable[..., None]]:
    return (
        lambda ticket: news.append(("saved", ticket)),
        lambda error: news.append(("failure", error)),
        lambda room: news.append(("space", room)),
    )


@pytest.fixture(params=[Threads, Simulated])
def bench(request: pytest.FixtureRequest) -> Bench:
    found: Bench = request.param()
    return found


@pytest.fixture
def log(bench: Bench) -> Log:
    return Log(HOME, disk=bench.disk)


def saved(bench: Bench, ticket: int) -> Callable[[], bool]:
    return lambda: ("saved", ticket) in bench.news


def survivors(bench: Bench) -> int:
    """The last index in the log after the machine has lost power."""
    bench.disk.crash(random.Random(3))
    log = Log(HOME, disk=bench.disk)
    last: int = log.last[0]
    log.close()
    return last


def after_a_crash(writer: LogWriter) -> None:
    """Close a writer whose files are gone."""
    with contextlib.suppress(OSError):
        writer.close()


def test_tickets_count_up_and_are_reported_in_order(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    assert [writer.save(None, [batch(i)]) for i in range(1, 6)] == [1, 2, 3, 4, 5]
    bench.until(saved(bench, 5))
    tickets = [ticket for _, ticket in bench.news]
    assert tickets == sorted(set(tickets)) and {kind for kind, _ in bench.news} == {"saved"}
    assert writer.saved == 5 and log.last == (5, 1)
    writer.close()


def test_what_is_reported_saved_survives_power_loss(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    writer.save(HardState(1, "a"), [batch(1)])
    bench.until(saved(bench, 1))
    assert survivors(bench) == 1
    after_a_crash(writer)


def test_an_idle_writer_saves_inline_without_a_callback(
    bench: Bench, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.storage.group_commit.QUICK_SYNC_S", 60.0)  # whatever else this machine's disk does
    writer = bench.writer(log)
    assert writer.save(None, [batch(1)], in_place=True) == 1
    assert writer.saved == 1 and log.last == (1, 1)
    bench.rest()
    assert bench.news == []
    writer.save(None, [batch(2)])
    bench.until(saved(bench, 2))
    assert writer.save(None, [batch(3)], in_place=True) == 3 == writer.saved
    writer.close()


def test_a_busy_writer_does_not_save_inline(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    bench.disk.room_bytes = 0  # so it is busy for as long as that lasts
    writer.save(None, [batch(1)])
    assert writer.save(None, [batch(2)], in_place=True) == 2
    assert writer.saved == 0
    bench.disk.room_bytes = None
    bench.until(saved(bench, 2))
    assert log.last == (2, 1)
    writer.close()


def test_a_full_disk_is_reported_once_and_pending_saves_wait_for_space(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    bench.disk.room_bytes = 0
    writer.save(None, [batch(1)])
    bench.until(lambda: bench.news)
    writer.save(None, [batch(2)])
    calls = bench.disk.calls["pwrite"]
    bench.until(lambda: bench.disk.calls["pwrite"] > calls + 2)  # it tries again
    assert bench.news == [("space", False)] and writer.saved == 0
    bench.disk.room_bytes = None
    bench.until(saved(bench, 2))
    assert bench.news[:2] == [("space", False), ("space", True)]
    assert survivors(bench) == 2
    after_a_crash(writer)


def test_an_inline_save_on_a_full_disk_falls_back_to_the_background_writer(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    bench.disk.room_bytes = 0
    writer.save(None, [batch(1)], in_place=True)
    assert writer.saved == 0
    bench.until(lambda: bench.news == [("space", False)])
    bench.disk.room_bytes = None
    bench.until(lambda: writer.saved == 1)
    assert log.last == (1, 1)
    writer.close()


def test_a_failing_disk_is_reported_and_nothing_is_saved_any_more(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    bench.disk.fail("fdatasync", errno.EIO, times=1)
    writer.save(None, [batch(1)])
    bench.until(lambda: bench.news)
    ((kind, error),) = bench.news
    assert kind == "failure" and isinstance(error, OSError) and error.errno == errno.EIO
    writer.save(None, [batch(2)])
    bench.rest()
    assert writer.saved == 0 and len(bench.news) == 1 and log.last == (0, 0)
    writer.close()


def test_an_inline_save_error_is_reported_immediately_and_stops_all_further_saves(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    bench.disk.fail("fdatasync", errno.EIO, times=1)
    writer.save(None, [batch(1)], in_place=True)
    assert [kind for kind, _ in bench.news] == ["failure"] and writer.saved == 0
    writer.save(None, [batch(2)])
    writer.save(None, [batch(3)], in_place=True)
    bench.rest()
    assert len(bench.news) == 1 and writer.saved == 0 and log.last == (0, 0)
    writer.close()


def test_closing_the_writer_flushes_pending_saves(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    writer.save(None, [batch(1)])
    writer.save(None, [batch(2)])
    writer.close()
    writer.close()
    assert survivors(bench) == 2


def test_closing_the_writer_on_a_failing_disk_does_not_raise(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    bench.disk.fail("fdatasync", errno.EIO)
    writer.save(None, [batch(1)])
    writer.close()
    assert writer.saved == 0


def test_closing_the_writer_on_a_full_disk_discards_pending_saves(bench: Bench, log: Log) -> None:
    writer = bench.writer(log)
    bench.disk.room_bytes = 0
    writer.save(None, [batch(1)])
    bench.until(lambda: bench.news)
    writer.close()
    assert writer.saved == 0 and survivors(bench) == 0


# ------------------------------------------------------------ the worker


def test_background_jobs_run_and_complete_in_order(bench: Bench) -> None:
    worker, done, at_work = bench.background(), list[Any](), list[int]()

    def work(number: int) -> int:
        assert not at_work
        at_work.append(number)
        at_work.remove(number)
        return number

    for number in range(5):
        worker.run(lambda n=number: work(n), lambda result, error: done.append((result, error)))  # type: ignore[misc]
    assert done == []  # never before `run` has returned
    bench.until(lambda: len(done) == 5)
    assert done == [(number, None) for number in range(5)]
    worker.close()


def test_a_job_exception_is_reported_and_the_next_job_still_runs(bench: Bench) -> None:
    worker, done = bench.background(), list[Any]()

    def fails() -> None:
        raise ZeroDivisionError

    worker.run(fails, lambda result, error: done.append((result, type(error))))
    worker.run(lambda: 2, lambda result, error: done.append((result, error)))
    bench.until(lambda: len(done) == 2)
    assert done == [(None, ZeroDivisionError), (2, None)]
    worker.close()


def test_a_completion_callback_can_submit_another_job(bench: Bench) -> None:
    worker, done = bench.background(), list[Any]()
    worker.run(lambda: 1, lambda *_: worker.run(lambda: 2, lambda result, _: done.append(result)))
    bench.until(lambda: done == [2])
    worker.close()


def test_two_workers_do_not_wait_for_each_other(bench: Bench) -> None:
    """A checkpoint that is written slowly must not delay a snapshot that arrives."""
    quick, slow, done = bench.background(), bench.background(), list[str]()
    for _ in range(20):
        slow.run(lambda: None, lambda *_: done.append("slow"))
    quick.run(lambda: None, lambda *_: done.append("quick"))
    bench.until(lambda: len(done) == 21)
    assert isinstance(bench, Threads) or done.index("quick") < 15
    slow.close()
    quick.close()


def test_closing_a_worker_finishes_queued_jobs_and_ignores_new_ones(bench: Bench) -> None:
    worker, worked = bench.background(), list[int]()
    worker.run(lambda: worked.append(1), lambda *_: None)
    worker.run(lambda: worked.append(2), lambda *_: None)
    worker.close()
    worker.run(lambda: worked.append(3), lambda *_: None)
    worker.close()
    bench.rest()
    assert worked == [1, 2]


# -------------------------------------------------- loop and connections


class Service:
    """Keeps requests unanswered. A connection that says hello belongs to another member."""

    def __init__(self) -> None:
        self.routes = ()
        self.pending: list[Responder] = []
        self.heard: list[bytes] = []
        self.inbound: list[Any] = []
        self.news: list[str] = []

    def request(self, request: dict[str, Any], responder: Responder) -> None:
        if request["op"] == "hello":
            connection = responder.connection.hand_over()
            self.inbound.append(connection)
            connection.on_payload = self.heard.append
            connection.on_close = lambda: self.news.append(connection.reason)
        elif request["op"] == "hold":
            self.pending.append(responder)
        else:
            raise BadRequest("no")

    def close(self) -> None:
        pass


class Place(Protocol):
    """A server with `service`, and a loop from which to dial it."""

    loop: Loop
    service: Service
    address: tuple[str, int]

    def until(self, condition: Callable[[], object]) -> None: ...
    def rest(self) -> None: ...
    def deafen(self) -> None:
        """Accept no more connections."""

    def close(self) -> None: ...


class OnSockets:
    """Both on one real loop."""

    def __init__(self) -> None:
        self._loop = Loop()
        self.loop: Loop = self._loop
        self.service = Service()
        self._server = Server(self._loop, "127.0.0.1", hold_port(self, "127.0.0.1"), Limits())
        self._server.serve(self.service)
        self.address = self._server.address

    def until(self, condition: Callable[[], object]) -> None:
        end = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < end, "it did not happen in time"
            self._loop.turn(0.02)

    def rest(self) -> None:
        for _ in range(5):
            self._loop.turn(0.02)

    def deafen(self) -> None:
        self._server.stop_accepting()

    def close(self) -> None:
        self._loop.close()


class OnSimulator:
    """Two simulated hosts. A test acts between two turns."""

    def __init__(self) -> None:
        self._clock = Clock()
        network = Network(self._clock, random.Random(1), lambda kind: None)
        self.service = Service()
        self._systems: dict[str, SimOperatingSystem] = {}
        for name in "ab":
            host = Host(name, self._clock, network, random.Random(1))
            host.boot = lambda system, name=name: self._boot(name, system)
            host.start()
        self.loop: Loop = self._systems["a"].loop
        self._listener = self._systems["b"].listen("", 0, Limits())
        self._listener.serve(self.service)
        self.address = ("b", PORT)

    def _boot(self, name: str, system: SimOperatingSystem) -> Any:
        self._systems[name] = system
        return self.service

    def until(self, condition: Callable[[], object]) -> None:
        end = self._clock.now + PATIENCE_S
        self._wake()
        while not condition():
            assert self._clock.step(end), "it did not happen in time"

    def rest(self) -> None:
        self._wake()
        end = self._clock.now + 0.2
        while self._clock.step(end):
            pass

    def _wake(self) -> None:
        for system in self._systems.values():
            system.loop.post(lambda: None)

    def deafen(self) -> None:
        self._listener.stop_accepting()

    def close(self) -> None:
        for system in self._systems.values():
            system.loop.close()


@pytest.fixture(params=[OnSockets, OnSimulator])
def place(request: pytest.FixtureRequest) -> Iterator[Place]:
    found: Place = request.param()
    yield found
    found.close()


class Caller:
    """One dialled connection."""

    def __init__(self, place: Place, timeout_s: float = PATIENCE_S) -> None:
        self.news: list[str] = []
        self.heard: list[bytes] = []
        self.channel: Connection = place.loop.connect(place.address, timeout_s)
        self.channel.on_open = lambda: self.news.append("open")
        self.channel.on_close = lambda: self.news.append("close")
        self.channel.on_payload = self.heard.append

    def say(self, *payloads: bytes) -> None:
        for payload in payloads:
            self.channel.send(wire.frame(payload))


def peers(place: Place) -> tuple[Caller, Any]:
    caller, before = Caller(place), len(place.service.inbound)
    caller.say(b'{"op":"hello"}')
    place.until(lambda: len(place.service.inbound) > before and caller.news)
    return caller, place.service.inbound[-1]


def test_a_call_later_happens_once_and_a_cancelled_one_never(place: Place) -> None:
    done = list[str]()
    place.loop.call_later(3600.0, lambda: done.append("much later"))
    place.loop.call_later(0.0, lambda: done.append("now"))
    place.loop.call_later(0.02, lambda: done.append("late"))
    never = place.loop.call_later(0.01, lambda: done.append("never"))
    never.cancel()
    never.cancel()
    place.until(lambda: len(done) == 2)
    place.rest()
    assert done == ["now", "late"]


def test_a_periodic_timer_repeats_until_its_own_callback_cancels_it(place: Place) -> None:
    done = list[int]()

    def tick() -> None:
        done.append(len(done))
        if len(done) == 3:
            alarm.cancel()

    alarm = place.loop.every(0.005, tick)
    place.until(lambda: len(done) == 3)
    place.rest()
    assert done == [0, 1, 2]


def test_posted_callbacks_run_in_order_and_nested_posts_run_in_the_next_turn(place: Place) -> None:
    done = list[str]()
    place.loop.on_turn.append(lambda: done.append("turn"))

    def first() -> None:
        done.append("first")
        place.loop.post(done.append, "third")

    place.loop.post(first)
    place.loop.post(done.append, "second")
    place.until(lambda: "third" in done)
    del done[: done.index("first")]  # a turn may have passed before
    assert done[:4] == ["first", "second", "turn", "third"]


def test_data_sent_while_connecting_is_delivered_once_connected(place: Place) -> None:
    caller = Caller(place)
    caller.say(b'{"op":"hello"}', b"early")
    place.until(lambda: place.service.heard == [b"early"])
    assert caller.news == ["open"]


def test_a_refused_connection_reports_close_but_not_open(place: Place) -> None:
    place.deafen()
    caller = Caller(place)
    assert caller.news == []
    place.until(lambda: caller.news)
    place.rest()
    assert caller.news == ["close"] and caller.channel.reason == "Connection refused"


def test_a_channel_closed_while_connecting_reports_close_but_not_open(place: Place) -> None:
    caller = Caller(place)
    caller.channel.close()
    place.until(lambda: caller.news)
    place.rest()
    assert caller.news == ["close"] and caller.channel.reason == "closed here"


def test_on_close_fires_once_however_many_times_a_channel_is_closed(place: Place) -> None:
    caller, _ = peers(place)
    caller.channel.end("first")
    caller.channel.end("second")
    caller.channel.close()
    caller.channel.close_when_flushed()
    assert caller.news == ["open"]  # nobody is called back in the middle of their own call
    place.until(lambda: len(caller.news) == 2)
    place.rest()
    assert caller.news == ["open", "close"] and caller.channel.reason == "first"


def test_the_peer_is_notified_when_a_channel_closes(place: Place) -> None:
    caller, _ = peers(place)
    caller.channel.close()
    place.until(lambda: place.service.news)
    assert place.service.news == ["closed by the other side"]


def test_close_drops_buffered_output_but_close_when_flushed_sends_it(place: Place) -> None:
    for politely in (False, True):
        caller, inbound = peers(place)
        heard = len(place.service.heard)
        caller.say(b"last words")
        (caller.channel.close_when_flushed if politely else caller.channel.close)()
        caller.say(b"too late")
        place.until(lambda inbound=inbound: inbound.reason)  # type: ignore[misc]
        assert place.service.heard[heard:] == ([b"last words"] if politely else [])


def test_a_closed_channel_does_not_send_receive_or_buffer_data(place: Place) -> None:
    caller, inbound = peers(place)
    inbound.send(wire.frame(b"crossing"))
    caller.channel.close()
    caller.say(b"x")
    place.rest()
    assert caller.channel.output_bytes == 0 and caller.heard == [] and caller.channel.on_payload is None
    assert place.service.heard == []


def test_coalesced_frames_are_delivered_one_at_a_time_until_the_channel_closes(place: Place) -> None:
    caller, inbound = peers(place)

    def end_at_two(payload: bytes) -> None:
        place.service.heard.append(payload)
        if payload == b"2":
            inbound.close()

    inbound.on_payload = end_at_two
    caller.say(b"1", b"2", b"3")
    place.until(lambda: place.service.news)
    place.rest()
    assert place.service.heard == [b"1", b"2"]


def test_a_replacement_handler_receives_subsequent_frames(place: Place) -> None:
    caller, _ = peers(place)
    caller.channel.on_payload = lambda payload: caller.news.append(payload.decode())
    place.service.inbound[0].send(wire.frame(b"hi"))
    place.until(lambda: "hi" in caller.news)
    assert caller.heard == []


def test_an_invalid_frame_closes_the_connection(place: Place) -> None:
    caller, _ = peers(place)
    caller.channel.send(b"no frame at all\n")
    place.until(lambda: place.service.news)
    assert place.service.news[0].startswith("received an invalid frame")


def test_replies_leave_in_the_order_of_the_requests(place: Place) -> None:
    caller = Caller(place)
    caller.say(b'{"op":"hold"}', b'{"op":"?"}', b'{"op":"hold"}')
    place.until(lambda: len(place.service.pending) == 2)
    first, last = place.service.pending
    place.loop.post(last.reply, b'{"ok":true,"n":3}')
    place.rest()
    assert caller.heard == []
    place.loop.post(first.reply, b'{"ok":true,"n":1}')
    place.loop.post(first.reply, b'{"ok":true,"n":"again"}')
    place.until(lambda: len(caller.heard) == 3)
    assert [strict_json.decode(reply).get("n") for reply in caller.heard] == [1, None, 3]


def test_a_request_whose_client_is_gone_counts_as_answered(place: Place) -> None:
    """On sockets, a client that closes may only have finished asking: its going shows when something is sent to it."""
    caller = Caller(place)
    caller.say(b'{"op":"hold"}', b'{"op":"hold"}')
    place.until(lambda: len(place.service.pending) == 2)
    caller.channel.close()
    place.rest()
    first, second = place.service.pending
    place.loop.post(first.reply, b'{"ok":true}')
    place.until(lambda: first.done)
    place.rest()
    place.loop.post(second.reply, b'{"ok":true}')
    place.until(lambda: second.done)


def test_an_error_in_a_handler_ends_that_connection_and_no_other(place: Place) -> None:
    (bad, inbound), (other, _) = peers(place), peers(place)

    def broken(payload: bytes) -> None:
        raise BadRequest("not mine")

    inbound.on_payload = broken
    bad.say(b"for the broken one")
    place.until(lambda: place.service.news)
    other.say(b"still here")
    place.until(lambda: place.service.heard == [b"still here"] and bad.channel.reason)
    assert place.service.news == ["internal error"] and bad.channel.reason == "closed by the other side"
