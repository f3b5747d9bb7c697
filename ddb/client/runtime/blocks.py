"""The blocks of locks that the caller is in. Its writes carry their guards (guards.py).

Invariant: a guard applies to one client, thread and process. Tasks inherit it, until its block ends.
But if one task's refused write ends the block, the others keep the guard, because `asyncio.gather` lets them run on.
"""

from __future__ import annotations

import contextlib
import contextvars
import threading
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from ddb.client.runtime.owner import Owner


class Held(Protocol):
    """One acquisition of a lock (aio/locks/holds.py)."""

    key: str
    writers: list[object]  # the tasks that have a guarded write in flight

    @property
    def lost(self) -> bool:
        """Whether another program may hold the lock now."""

    def refuse(self, is_lost: bool) -> None:
        """Note that the caller's write is being refused. Unless this hold `is_lost`, another one may be the cause."""


class Block:
    """The `with` block in which `holder` holds a recipe. `title` names that, and `hold` returns the current hold."""

    def __init__(self, holder: object, title: str, hold: Callable[[], Held | None]) -> None:
        self.holder = holder
        self.title = title
        self.hold = hold
        self.db: object = None  # the client whose writes it guards
        self.thread = threading.get_ident()
        self.owner = Owner()

    def guard(self, db: object) -> None:
        """Guard the caller's writes through `db` until `end`."""
        self.db = db
        _entered.set((*_entered.get(), self))

    def end(self, lost: Held | None = None) -> None:
        """Stop guarding. The tasks that have inherited the block keep the guard of the hold `lost`, if there is one."""
        self.hold = lambda: lost
        if lost is None:
            self.db = None
        _entered.set(tuple(block for block in _entered.get() if block.db is not None and block is not self))


_entered: Final[contextvars.ContextVar[tuple[Block, ...]]] = contextvars.ContextVar("ddb_guards", default=())
Holds = dict[Held, str]
"""The holds that guard a write, each with the title of its lock."""


def holds_of(db: object) -> Holds:
    """The holds that guard the caller's writes through the client `db`."""
    holds: Holds = {}
    for block in _entered.get():
        is_own = block.db is db and block.thread == threading.get_ident() and not block.owner.is_inherited
        if is_own and (hold := block.hold()) is not None:
            holds[hold] = block.title
    return holds


@contextlib.contextmanager
def without_guards() -> Iterator[None]:
    """Within this block, and in the tasks that it starts, writes carry no guard."""
    token = _entered.set(())
    try:
        yield
    finally:
        _entered.reset(token)


@contextlib.contextmanager
def writing(holds: Holds, task: object) -> Iterator[None]:
    """Make a release wait for the write of `task`. Otherwise the release could overtake it, and get it refused."""
    for hold in holds:
        hold.writers.append(task)
    try:
        yield
    finally:
        for hold in holds:
            hold.writers.remove(task)
