"""A program that leaves the records of jobs and an object with more than JSON's types behind, and dies in a job.

fixtures.py runs it with the client of a release from 5.2.0 on. Its arguments are the servers and a file of credentials.
The files in `data/` hold its calls, so never change the classes or the names.
"""

from __future__ import annotations

import contextlib
import enum
import os
import sys
from collections import Counter, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import ddb

NAME = 'typed "it\'s" C:\\temp\\new 100%/\U0001f600'
CALLS = 230  # so that a snapshot has each value, and so has the object's log
YEAR_S = 365 * 24 * 3600
EVERY_S = 10**9  # the longest period, so that no run is due for decades


class Colour(enum.Enum):
    RED = NAME


@dataclass(frozen=True)
class Label:
    colour: Colour
    size: tuple[int, int]


VALUES = [
    {NAME, ""},
    frozenset({10**30}),
    date(2024, 2, 29),
    datetime(2024, 2, 29, 1, 2, 3, 4, UTC),
    timedelta(days=-1, microseconds=1),
    Decimal("0.10"),
    UUID(int=10**30),
    deque([b"\x00\xff"]),
    Colour.RED,
    Label(Colour.RED, (1, 10**30)),
]


@dataclass
class Shelf:
    """The class of the replicated object."""

    things: dict[tuple[int, str], Any] = field(default_factory=dict)
    kinds: Counter[str] = field(default_factory=Counter)

    @ddb.command
    def add(self, thing: Label | Any) -> int:
        self.things[len(self.things), NAME] = thing
        self.kinds["label" if isinstance(thing, Label) else "other"] += 1
        return len(self.things)


def things() -> list[Any]:
    """The program adds these to its `Shelf`."""
    return [VALUES[number % len(VALUES)] for number in range(CALLS)]


def main(servers: str, credentials: str) -> None:
    db = ddb.connect(servers, credentials=credentials, timeout_s=30, exactly_once=True)
    shelf = db.replicated(NAME, Shelf)
    for thing in things():
        shelf.call(Shelf.add, thing)
    with db.pipeline() as pipe:  # each write names the one before it
        for _ in range(5):
            pipe.incr("piped")

    def interrupted() -> None:
        raise KeyboardInterrupt

    for result, job in {"ok": list, "failed": lambda: int(NAME), "interrupted": interrupted}.items():
        with contextlib.suppress(ValueError, KeyboardInterrupt):
            db.once(NAME + result, job, every_s=EVERY_S)
    db.once(NAME + "running", lambda: os._exit(0), every_s=EVERY_S, ttl_s=YEAR_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
