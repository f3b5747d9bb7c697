"""Simulated watchers: each watches through any node, resumes at another, and must be told each change once.

A watcher resumes as docs/protocol.md says. It knows the last revision that it was told something of, and how many
changes of that revision. From this and the applied log follows what it must be told next. So a change that is left
out, repeated or out of order is noticed at once. If the nodes no longer have what comes next, the watcher starts
anew, as a program would.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, cast

from ddb import wire
from ddb.protocol import codec
from ddb.protocol.messages import Batch
from ddb.state.kv import Change, StateMachine
from ddb.tools.sim.host import Host, SimAlarm, SimLoop
from ddb.tools.sim.invariants import History, Violation
from ddb.tools.sim.memory_table import MemoryTable
from ddb.tools.sim.network import Connection

SILENCE_MAX_S: Final = 6.0  # there is progress every 5 s
RETRY_S: Final = 0.3
REFUSALS_MAX: Final = 3  # so many nodes must say "compacted" before a watcher starts anew

ONCE: Final = "a watcher is told every change once and in order (docs/protocol.md)"
BEGINS: Final = "a new watch begins after all that was committed when it was asked for (docs/protocol.md)"
MORE: Final = "a change says whether others of its revision follow (docs/protocol.md)"
PROGRESS: Final = "progress is never ahead of the changes that were told (docs/protocol.md)"


class Changes:
    """All changes that the cluster has made, in order, computed from the applied log."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.revs: list[int] = []
        self.events: list[dict[str, Any]] = []
        self._machine = StateMachine(cast("Any", MemoryTable()))
        self._machine.on_changes = self._take

    def advance(self) -> None:
        """Add what was applied since the last call."""
        applied, machine = self.history.applied, self._machine
        while (known := applied.get(machine.applied + 1)) is not None:
            batch = codec.decode_batch(known[2])
            machine.apply_batch(replace(batch, data=known[2]))

    def _take(self, batch: Batch, changes: list[Change]) -> None:
        for rev, key, row, _, _ in changes:
            self.revs.append(rev)
            if row is None:
                self.events.append({"event": "delete", "key": key, "rev": rev})
            else:
                value = wire.decode_trusted(row[0])
                self.events.append({"event": "put", "key": key, "value": value, "rev": rev, "version": row[3]})


class Watcher:
    """Watches until `stop`. `count(event)` counts rare events, and `trace(line)` gets the trace, if there is one."""

    def __init__(
        self,
        host: Host,
        addresses: list[str],
        rng: random.Random,
        changes: Changes,
        count: Callable[[str], None],
        trace: Callable[[str], None] | None,
    ) -> None:
        self.name = host.name
        self._host = host
        self._addresses = addresses
        self._rng = rng
        self._changes = changes
        self._count = count
        self._trace = trace
        self._stays = rng.random() < 0.3
        self.prefix = rng.choice(["", "", "a", "n", "b"])
        self._loop = SimLoop(host)
        self._channel: Connection | None = None
        self._alarm: SimAlarm | None = None
        self.told = -1  # it was told all changes up to here; -1: nothing yet
        self._place = 0  # in `changes.events`
        self._skipped = 0  # changes of `_last` that this connection is to repeat
        self._last = 0  # the last revision of which it was told something
        self._of_last = 0  # how many changes of that revision
        self._asked_committed = 0
        self._fresh = True
        self._refusals = 0
        self._opened = False
        self._stopped = False
        self._loop.call_later(rng.random(), self._connect)

    def __repr__(self) -> str:
        return f"{self.name} watches {self.prefix!r} at {self.told}"

    def stop(self) -> None:
        """Stop watching."""
        self._stopped = True
        self._drop()

    # --- connections

    def _connect(self) -> None:
        if self._stopped or self._channel is not None:
            return
        rng = self._rng
        address = self._addresses[0] if self._stays else rng.choice(self._addresses)
        self._fresh = True
        self._channel = channel = self._loop.connect(wire.parse_address(address))
        channel.on_open, channel.on_close, channel.on_payload = self._ask, self._again, self._took
        self._expect()

    def _ask(self) -> None:
        request: dict[str, Any] = {"op": "watch", "prefix": self.prefix}
        self._skipped = 0
        if self.told >= 0:
            resumes_within = self._last == self.told and self._of_last > 0
            request["from"] = self._last if resumes_within else self.told + 1
            self._skipped = self._of_last if resumes_within else 0
            self._count("watch resumed")
        self._asked_committed = self._changes.history.committed
        assert self._channel is not None
        self._channel.send(wire.frame(wire.encode(request)))

    def _again(self) -> None:
        self._channel = None
        if self._alarm is not None:
            self._alarm.cancel()
        self._loop.call_later(self._rng.random() * RETRY_S, self._connect)

    def _drop(self) -> None:
        channel, self._channel = self._channel, None
        if self._alarm is not None:
            self._alarm.cancel()
        if channel is not None:
            channel.on_close = None
            channel.close()

    def _expect(self) -> None:
        """Give up the connection if it stays silent for longer than progress takes."""
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = self._loop.call_later(SILENCE_MAX_S, self._silent)

    def _silent(self) -> None:
        self._count("watch fell silent")
        self._drop()
        self._again()

    # --- what it is told

    def _took(self, payload: bytes) -> None:
        if self._stopped or self._channel is None:
            return
        self._expect()
        said = wire.decode_trusted(payload)
        if self._trace is not None:
            self._trace(f"{self.name} is told {payload.decode()}")
        self._changes.advance()
        if self._fresh:
            self._fresh = False
            self._begin(said)
        elif said["event"] == "progress":
            self._progress(said["rev"])
        elif said["event"] == "error":
            self._count(f"watch ended: {said['error']}")
            self._drop()
            self._again()
        else:
            self._event(said)

    def _begin(self, said: dict[str, Any]) -> None:
        if not said["ok"]:
            self._count(f"watch refused: {said['error']}")
            if said["error"] == "compacted":
                self._refusals += 1
                if self._refusals > REFUSALS_MAX:
                    self.told, self._last, self._of_last = -1, 0, 0
            self._drop()
            self._again()
            return
        self._refusals = 0
        if self.told < 0:
            if said["rev"] < self._asked_committed:
                self._fail(BEGINS, f"{said}, and {self._asked_committed} was committed before")
            self.told = said["rev"]
            self._place = bisect_left(self._changes.revs, self.told + 1)

    def _progress(self, rev: int) -> None:
        wanted = self._next()
        if wanted is not None and wanted["rev"] <= rev:
            self._fail(PROGRESS, f"progress {rev}, before {wanted}")
        if self._skipped and rev >= self._last:
            self._fail(ONCE, f"{self._skipped} changes of revision {self._last} are not repeated")
        self.told = max(self.told, rev)

    def _event(self, said: dict[str, Any]) -> None:
        more = said.pop("more", False)
        if self._skipped and said["rev"] == self._last:
            self._skipped -= 1
            return
        if said["rev"] <= self.told and said["rev"] != self._last:
            self._fail(PROGRESS, f"progress {self.told}, before {said}")
        wanted = self._next()
        if said != wanted:
            self._fail(ONCE, f"{said}, and the next is {wanted}")
        self._place += 1
        rev = said["rev"]
        self._of_last = self._of_last + 1 if rev == self._last else 1
        self._last = self.told = rev
        following = self._next()
        if more != (following is not None and following["rev"] == rev):
            self._fail(MORE, f"`more` is {more} in {said}, and the next is {following}")
        self._count("change told")

    def _next(self) -> dict[str, Any] | None:
        """The next change that it must be told, if there is one."""
        events = self._changes.events
        while self._place < len(events):
            if events[self._place]["key"].startswith(self.prefix):
                return events[self._place]
            self._place += 1
        return None

    def _fail(self, invariant: str, evidence: str) -> None:
        raise Violation(invariant, self.name, f"{self!r}: {evidence}")
