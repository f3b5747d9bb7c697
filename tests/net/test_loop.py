"""The event loop: posted calls, timers, and what ends it."""

from __future__ import annotations

import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from selectors import EVENT_READ

import pytest

from ddb.errors import InvariantError, invariant
from ddb.net.loop import BUSY_EVENTS, GATHER_S, SLICE_S, TURN_KEPT_S, Loop
from tests.support.harness import wait
from tests.support.serving import TIMEOUT_S, turn_until


def test_posted_calls_run_in_order_on_the_loops_thread() -> None:
    calls: list[tuple[int, int]] = []
    with Loop() as loop:

        def poster(number: int) -> None:
            for n in range(1000):
                loop.post(lambda n=n: calls.append((number, n)))

        threads = [threading.Thread(target=poster, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()
        turn_until(loop, lambda: len(calls) == 4000)
        for thread in threads:
            thread.join()
    for number in range(4):
        assert [n for who, n in calls if who == number] == list(range(1000))


def test_a_sleeping_loop_is_woken_by_a_post() -> None:
    done = threading.Event()
    with Loop() as loop:
        thread = threading.Thread(target=loop.run)
        thread.start()
        for _ in range(200):
            done.clear()
            loop.post(done.set)
            assert done.wait(TIMEOUT_S)
        loop.stop()
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()


@pytest.mark.parametrize("is_urgent", [False, True])
def test_a_lazy_post_wakes_the_loop_only_if_it_is_urgent(is_urgent: bool) -> None:
    seen: list[str] = []
    with Loop() as loop:
        thread = threading.Thread(target=loop.turn, args=(TIMEOUT_S,))
        thread.start()
        wait(lambda: not loop._awake and sys._current_frames()[thread.ident or 0].f_code.co_name in ("wait", "select"))
        loop.post_lazily(lambda: is_urgent, seen.append, "lazy")
        if not is_urgent:
            assert not loop._awake
            loop.post(lambda: None)
        wait(lambda: seen == ["lazy"])
        thread.join()


class Echo:
    """Reads its socket, and then makes the sockets of `others` readable."""

    def __init__(self, loop: Loop, seen: list[object], others: Sequence[Echo] = ()) -> None:
        self.sock, self.far = socket.socketpair()
        self.seen = seen
        self.others = others
        loop.watch(self.sock, 0, EVENT_READ, self)

    def on_events(self, mask: int) -> None:
        self.sock.recv(100)
        self.seen.append(self)
        for other in self.others:
            other.far.send(b"x")

    def close(self) -> None:
        self.sock.close()
        self.far.close()


@pytest.mark.parametrize(
    ("ready", "took_s", "is_taken"), [(BUSY_EVENTS, 0.0, True), (BUSY_EVENTS, GATHER_S, False), (1, 0.0, False)]
)
def test_a_busy_iteration_also_handles_newly_arrived_input_until_its_time_limit(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, ready: int, took_s: float, is_taken: bool
) -> None:
    seen: list[object] = []
    with Loop() as loop:
        late = Echo(loop, seen)
        for _ in range(ready):
            early = Echo(loop, seen, [late])
            early.far.send(b"x")
        on_events = early.on_events
        monkeypatch.setattr(early, "on_events", lambda mask: (on_events(mask), clock.advance(2 * took_s)))
        loop.turn(0)
        assert (late in seen) is is_taken
        loop.turn(0)
        assert seen.count(late) == 1


def test_on_turn_callbacks_run_after_all_posted_calls() -> None:
    seen: list[str] = []
    with Loop() as loop:
        loop.on_turn.append(lambda: seen.append("turn"))
        loop.post(seen.append, "a")
        loop.post(seen.append, "b")
        loop.turn(0)
    assert seen == ["a", "b", "turn"]


class Clock:
    """A clock that moves only when it is told to."""

    now_s = 1000.0

    def advance(self, span_s: float) -> None:
        self.now_s += span_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """The clock of the loops that the test makes."""
    made = Clock()
    monkeypatch.setattr("ddb.net.loop.now", lambda: made.now_s)
    return made


def test_the_longest_iteration_time_is_reported_for_a_limited_period(clock: Clock) -> None:
    with Loop() as loop:
        loop.post(clock.advance, 2.0)
        loop.turn(0)
        loop.turn(0)
        assert loop.longest_turn_s == 2.0
        clock.advance(TURN_KEPT_S)
        loop.post(clock.advance, 1.0)
        loop.turn(0)
        assert loop.longest_turn_s == 1.0


def test_timers_fire_in_order_and_a_cancelled_one_never(clock: Clock) -> None:
    fired: list[str] = []
    with Loop() as loop:
        loop.call_later(0.03, lambda: fired.append("late"))
        loop.call_later(0.01, lambda: fired.append("early"))
        cancelled = loop.call_later(0.02, lambda: fired.append("cancelled"))
        cancelled.cancel()
        cancelled.cancel()
        clock.advance(1.0)
        turn_until(loop, lambda: "late" in fired)
    assert fired == ["early", "late"]


def test_timers_keep_firing_after_a_signal_interrupts_the_timer_thread() -> None:
    before = signal.signal(signal.SIGUSR1, lambda *_: None)
    fired: list[None] = []
    try:
        with Loop() as loop:
            loop.every(0.002, lambda: fired.append(None))
            for _ in range(20):
                fired.clear()
                deadline = time.monotonic() + 30
                while len(fired) < 2:
                    assert time.monotonic() < deadline, "the timer has stopped"
                    loop.turn(1.0)
                signal.pthread_kill(loop._timers._thread.ident, signal.SIGUSR1)
                sum(range(500_000))  # keeps the global lock until the timer is overdue
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_a_timer_that_is_due_can_still_be_cancelled() -> None:
    fired: list[str] = []
    with Loop() as loop:
        timers = [loop.call_later(0.0, lambda: fired.append("fired")) for _ in range(2)]
        loop.call_later(0.001, lambda: fired.append("sentinel"))
        wait(lambda: len(loop._posted) == 3)  # all are due, and the loop has not turned yet
        timers[0].cancel()
        loop.turn(0)
    assert fired == ["fired", "sentinel"]


def test_a_repeating_timer_has_no_backlog_after_a_pause() -> None:
    fired: list[float] = []
    with Loop() as loop:
        timer = loop.every(0.002, lambda: fired.append(time.monotonic()))
        wait(lambda: len(loop._posted) == 1)
        paused_until_s = time.monotonic() + 0.05
        wait(lambda: time.monotonic() > paused_until_s)
        loop.turn(0)
        assert len(fired) == 1
        turn_until(loop, lambda: len(fired) == 5)
        timer.cancel()


@pytest.mark.parametrize("where", ["post", "timer", "on_turn"])
def test_an_exception_outside_a_connection_handler_propagates_from_run(where: str) -> None:
    with Loop() as loop:
        if where == "post":
            loop.post(lambda: invariant(False, "posted"))
        elif where == "timer":
            loop.call_later(0.001, lambda: invariant(False, "due"))
        else:
            loop.on_turn.append(lambda: invariant(False, "turned"))
            loop.post(lambda: None)
        with pytest.raises(InvariantError):
            loop.run()


def test_watch_events_are_flushed_in_time_slices_but_other_output_is_flushed_immediately() -> None:
    sent: list[int] = []

    class Slow:
        def __init__(self, number: int) -> None:
            self.number = number
            self.stream = number or None  # the loop may postpone only the flush of a stream

        def flush(self) -> None:
            time.sleep(SLICE_S / 2)
            sent.append(self.number)

    with Loop() as loop:
        loop.dirty += [Slow(number) for number in (*range(1, 10), 0)]  # type: ignore[misc]
        loop.flush()
        assert sent[:1] == [1] and sent[-1] == 0 and len(sent) < 6
        while loop.dirty:
            loop.turn()
        assert [number for number in sent if number] == list(range(1, 10))
