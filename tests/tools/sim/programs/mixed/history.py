"""Every change of a key in a run, and which command of the operator made it. It looks into the nodes, so it sends no
request and no fault holds it up."""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ddb import strict_json
from ddb.errors import OutcomeUnknown
from ddb.state.expiry import EXPIRED
from ddb.state.table import VALUE
from tests.support.sim_commands import Result
from tests.support.simulated import SimulatedPrograms


@dataclass(eq=False)
class Command:
    """A command of the operator. It `removes` the keys that it names, and writes in its `sessions`. An undo is about
    the keys with `prefix` in some `revisions`."""

    words: list[str]
    removes: Callable[[str], bool] = lambda key: False
    prefix: str = ""
    revisions: range = range(0)
    sessions: set[int] = field(default_factory=set)
    began_at: float = math.inf
    result: Result | None = None

    @property
    def may_write(self) -> bool:
        """Whether it runs, or has left a write whose outcome it does not know."""
        return self.result is None or self.result.code == OutcomeUnknown.exit_code


@dataclass(eq=False)
class Change:
    """A put, or a deletion, whose `value` is None. `replaced` is the put that it has ended, if the key existed."""

    rev: int
    key: str
    is_put: bool
    value: Any
    replaced: Change | None
    command: Command | None
    is_expiry: bool
    seen_at: float
    gone_at: float = math.inf

    @property
    def by(self) -> str:
        """The name of the command, "expiry" or "program". The end of a lease counts as its program's."""
        return self.command.words[0] if self.command else "expiry" if self.is_expiry else "program"

    def __repr__(self) -> str:
        what = f"puts {self.key!r} = {self.value!r:.60}" if self.is_put else f"deletes {self.key!r}"
        return f"<{self.rev}: {self.by} {what}>"


class History:
    """`changes` has all changes up to `rev`, `of` those of each key, and `live` the last put of each key that exists.
    `on_revision` gets the changes of each new revision."""

    def __init__(self, sim: SimulatedPrograms, on_revision: Callable[[list[Change]], None]) -> None:
        self.rev = 0
        self.changes: list[Change] = []
        self.of = defaultdict[str, list[Change]](list)
        self.live: dict[str, Change] = {}
        self.commands: list[Command] = []
        self._sim = sim
        self._on_revision = on_revision

    def catch_up(self) -> int:
        """Follow the changes that the fastest node has applied, and return the revision of the last."""
        for node in self._sim.cluster.running:
            records = list(node.engine.history.records(self.rev))
            for rev, its in itertools.groupby(records, lambda record: record[0]):
                self.rev = rev
                self._on_revision([self._add(key, row, session) for _, key, row, session, *_ in its])
        return self.rev

    def put_at(self, key: str, rev: int) -> Change | None:
        """The put whose value `key` had at the revision `rev`, or None if it did not exist."""
        last = next((change for change in reversed(self.of[key]) if change.rev <= rev), None)
        return last if last and last.is_put else None

    def was_operated_on(self, prefix: str, after: int) -> bool:
        """Whether the operator has changed a key with `prefix` after this revision."""
        self.catch_up()
        return any(one.command and one.rev > after and one.key.startswith(prefix) for one in self.changes)

    def _add(self, key: str, row: Any, session: int) -> Change:
        def has_made(command: Command) -> bool:
            return session in command.sessions if session else not row and command.may_write and command.removes(key)

        now = self._sim.now
        if replaced := self.live.pop(key, None):
            replaced.gone_at = now
        value = row and strict_json.decode_trusted(row[VALUE])
        command = next(filter(has_made, reversed(self.commands)), None)
        change = Change(self.rev, key, bool(row), value, replaced, command, session == EXPIRED, now)
        if row:
            self.live[key] = change
        self.changes.append(change)
        self.of[key].append(change)
        return change
