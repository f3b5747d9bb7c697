"""Simulated time keeps its order, drops the events of dead hosts, and stops where it should."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from ddb.tools.sim.clock import Clock


class Host:
    """An actor that handles its events at once."""

    def __init__(self) -> None:
        self.life = 0
        self.events = 0

    def happens(self, fn: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.events += 1
        fn(*args)


def count_steps(clock: Clock, until: float = 1e9) -> int:
    count = 0
    while clock.step(until):
        count += 1
    return count


def test_events_happen_in_the_order_of_time_and_then_of_scheduling() -> None:
    clock, seen = Clock(), list[tuple[float, str]]()

    def note(name: str) -> None:
        seen.append((clock.now, name))
        if name == "b":
            clock.after(0.0, None, note, "after all that was due now")

    for when, name in ((7.5, "d"), (1.0, "a"), (1.0, "b"), (1.0, "c")):
        clock.at(when, None, note, name)
    assert count_steps(clock) == clock.steps == 5
    assert seen == [(1.0, "a"), (1.0, "b"), (1.0, "c"), (1.0, "after all that was due now"), (7.5, "d")]


def test_step_stops_before_events_due_at_the_limit_and_never_rewinds_time() -> None:
    clock, seen = Clock(), list[str]()
    clock.at(2.0, None, seen.append, "x")
    assert not clock.step(2.0) and (clock.now, clock.steps, seen) == (2.0, 0, [])
    assert not clock.step(1.0) and clock.now == 2.0
    assert clock.step(2.1) and (clock.now, seen) == (2.0, ["x"])


def test_events_scheduled_before_a_host_restart_are_dropped_and_not_counted() -> None:
    clock, host, seen = Clock(), Host(), list[str]()
    clock.at(1.0, host, seen.append, "first life")
    host.life += 1
    clock.at(3.0, host, seen.append, "second life")
    assert not clock.step(2.0) and clock.steps == 0
    assert count_steps(clock) == 1 == host.events and seen == ["second life"]


def test_an_exception_leaves_the_clock_usable() -> None:
    clock, seen = Clock(), list[str]()
    clock.at(1.0, None, [].pop)
    clock.at(1.0, None, seen.append, "next")
    with pytest.raises(IndexError):
        clock.step(2.0)
    assert clock.step(2.0) and seen == ["next"]
