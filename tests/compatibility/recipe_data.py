"""A program that leaves the keys of recipes and of a replicated object behind, and dies while it holds its locks.

fixtures.py runs it with the client of a release from 5.1.0 on. Its arguments are the servers and a file of credentials.
The files in `data/` hold its calls, so never change the class or the names.
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, field
from typing import Any

import ddb

NAME = '"it\'s" C:\\temp\\new 100%/\U0001f600'
VALUES = [NAME, "", None, 10**30, b"\x00\xff", [[[NAME]]]]
CALLS = 210  # so that a snapshot covers some calls, and the object's log has the others
TTL_S = 365 * 24 * 3600


@dataclass
class Diary:
    """The class of the replicated object."""

    entries: list[Any] = field(default_factory=list)

    @ddb.command
    def add(self, entry: Any) -> int:
        self.entries.append(entry)
        return len(self.entries)


def entries() -> list[Any]:
    """The program adds this to its `Diary`."""
    return [VALUES[number % len(VALUES)] for number in range(CALLS)]


def main(servers: str, credentials: str) -> None:
    db = ddb.connect(servers, credentials=credentials, timeout_s=30, exactly_once=True)
    diary = db.replicated(NAME, Diary)
    for entry in entries():
        diary.call(Diary.add, entry)

    queue = db.queue(NAME)
    queue.put("claimed")
    queue.take(0, TTL_S).__enter__()
    queue.put_all(VALUES)
    queue.put("urgent", priority=1)
    db.counter(NAME).incr(10**30)
    db.barrier(NAME).hold()
    held = [
        db.lock(NAME, TTL_S, value="holder"),
        db.semaphore(NAME, 2, TTL_S, value="holder"),
        db.read_lock(NAME, TTL_S, value="holder"),
        db.election(NAME, TTL_S, value="holder"),
        db.party(NAME, TTL_S, value="holder"),
    ]
    for recipe in held:
        assert recipe.acquire(30)
    os._exit(0)  # an ordinary exit would release them


if __name__ == "__main__":
    main(*sys.argv[1:])
