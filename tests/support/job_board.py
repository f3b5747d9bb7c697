"""A replicated class that uses every supported type, and a program that calls its methods on behalf of a test.

    python -m tests.support.job_board SERVERS

The program reads pickled `(object name, method, args, kwargs)` tuples from stdin. It writes the pickled outcome of each
call to stdout.
"""

from __future__ import annotations

import enum
import pickle
import sys
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

import ddb
from ddb.client.replicated import local_copy

CALLS_PER_SNAPSHOT = 7


class Status(enum.StrEnum):
    NEW = "new"
    DONE = "done"


class Priority(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Right(enum.Flag):
    READ = 1
    WRITE = 2


class Place(NamedTuple):
    x: int
    y: int = 0


@dataclass(frozen=True, slots=True)
class Price:
    amount: Decimal
    until: date | None = None


@dataclass
class Job:
    id: UUID
    due: datetime
    priority: Priority
    price: Price | None
    status: Status = Status.NEW
    tags: set[str] = field(default_factory=set)


@dataclass
class Board:
    jobs: dict[int, Job] = field(default_factory=dict)
    ready: set[str] = field(default_factory=set)
    pairs: set[frozenset[str]] = field(default_factory=set)
    recent: deque[tuple[int, Status]] = field(default_factory=lambda: deque(maxlen=3))
    counts: Counter[Status] = field(default_factory=Counter)
    rights: OrderedDict[Place, Right] = field(default_factory=OrderedDict)
    anything: Any = None

    def first_of(self, items: set[Any]) -> Any:
        return items.pop()

    @ddb.command
    def add(self, number: int, id: UUID, due: datetime, priority: Priority, price: Price | None = None) -> Job:
        self.jobs[number] = Job(id, due, priority, price)
        return self.jobs[number]

    @ddb.command
    def mark(self, number: int, status: Status) -> bool:
        self.recent.append((number, status))
        self.counts[status] += 1
        self.jobs[number].status = status
        return status is Status.DONE

    @ddb.command
    def delay(self, number: int, by: timedelta) -> datetime:
        self.jobs[number].due += by
        return self.jobs[number].due

    @ddb.command
    def tag(self, number: int, *tags: str) -> None:
        self.jobs[number].tags = {*self.jobs[number].tags, *tags}

    @ddb.command
    def untag(self, number: int) -> str:
        return self.first_of(self.jobs[number].tags)

    @ddb.command
    def offer(self, names: frozenset[str]) -> set[str]:
        self.ready |= names
        self.pairs.add(frozenset([*names, "all"]))
        return self.ready

    @ddb.command
    def claim(self, busy: set[str]) -> str:
        name = self.first_of(self.ready - busy)
        self.ready.remove(name)
        return name

    @ddb.command
    def allow(self, place: Place, *, right: Right) -> Right:
        self.rights[place] = self.rights.get(place, Right(0)) | right
        self.rights.move_to_end(place)
        return self.rights[place]

    @ddb.command
    def swap(self, value):
        value, self.anything = self.anything, value
        return value


def outcome_of(function: Any, *args: Any, **kwargs: Any) -> Any:
    """Call `function` and return its result. If it raises KeyError, as the commands may, return the error's type."""
    try:
        return function(*args, **kwargs)
    except KeyError as error:
        return type(error)


def main(servers: str) -> None:
    from tests.support.job_board import Board  # use the same class as the test, not the copy in __main__

    assert local_copy.CALLS_MIN > CALLS_PER_SNAPSHOT
    local_copy.CALLS_MIN = CALLS_PER_SNAPSHOT
    boards = {}
    with ddb.connect(servers, timeout_s=60) as db:
        while sys.stdin.buffer.peek(1):
            name, method, args, kwargs = pickle.load(sys.stdin.buffer)
            if method == "forget":  # drop the local copy, so that the next call loads a snapshot
                outcome = boards.pop(name, None) and None
            else:
                board = boards[name] = boards.get(name) or db.replicated(name, Board)
                outcome = (
                    board.read()
                    if method == "read"
                    else outcome_of(board.call, getattr(Board, method), *args, **kwargs)
                )
            pickle.dump(outcome, sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main(sys.argv[1])
