"""Simulated watchers. Each watches through any node, resumes at another, and must receive each change exactly once.

A watcher resumes as docs/protocol-watches.md describes: it remembers the last revision from which it received changes,
and how many. The applied log tells which change must come next. So a change that is missing, repeated or out of order
is noticed at once. If the nodes no longer have the next change, the watcher starts a new watch, like a real program.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, cast

from ddb import strict_json, wire
from ddb.protocol import codec
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Batch
from ddb.state.kv import Change, StateMachine
from ddb.tools.sim.host import Host, SimAlarm, SimLoop
from ddb.tools.sim.invariants import History, Violation
from ddb.tools.sim.memory_table import MemoryTable
from ddb.tools.sim.network import Connection

SILENCE_MAX_S: Final = 6.0  # a healthy watch gets a progress message every 5 s
RETRY_S: Final = 0.3
# If more than this many attempts to resume are answered with "compacted", a watcher gives up the changes that it has
# missed, and starts a new watch.
REFUSALS_MAX: Final = 3

ONCE: Final = "a watcher is told every change once and in order (docs/protocol-watches.md)"
BEGINS: Final = "a new watch begins after all that was committed when it was asked for (docs/protocol-watches.md)"
MORE: Final = "a change says whether others of its revision follow (docs/protocol-watches.md)"
PROGRESS: Final = "progress is never ahead of the changes that were told (docs/protocol-watches.md)"


class Changes:
    """All changes that the cluster has made, in order, computed from the applied log."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.revs: list[int] = []
        self.events: list[dict[str, Any]] = []
        self._machine = StateMachine(cast("Any", MemoryTable()))
        self._machine.on_changes = self._take

    def advance(self) -> None:
        """Add the changes of the log entries that the cluster has applied since the last call."""
        applied, machine = self.history.applied, self._machine
        while (known := applied.get(machine.applied + 1)) is not None:
            _, _, data = known
            machine.apply_batch(replace(codec.decode_batch(data), data=data))

    def _take(self, batch: Batch, changes: list[Change]) -> None:
        for rev, key, row, *_ in changes:
            self.revs.append(rev)
            if row is None:
                self.events.append({"event": "delete", "key": key, "rev": rev})
            else:
                encoded, _, _, version, _, _ = row
                value = strict_json.decode_trusted(encoded)
                self.events.append({"event": "put", "key": key, "value": value, "rev": rev, "version": version})


class Watcher:
    """Watches a prefix until `stop`, and raises a Violation if a change is missing, repeated or out of order.
    `count(event)` counts rare events, and `trace(line)` gets the trace, if there is one."""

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
        self._is_sticky = rng.random() < 0.3
        self.prefix = rng.choice(["", "", "a", "n", "b"])
        self._loop = SimLoop(host)
        self._channel: Connection | None = None
        self._alarm: SimAlarm | None = None
        self.received_rev = -1  # the revision of its last change or progress message; -1 before the watch has begun
        self._place = 0  # the index in `changes.events` from which the next expected change is searched
        self._repeats_expected = 0  # how many changes of `_last_rev` a resumed watch will send again
        self._last_rev = 0  # the revision of the last change that it received
        self._received_of_last_rev = 0  # how many changes of that revision it has received
        self._asked_committed = 0
        self._awaits_reply = True
        self._refusals = 0
        self._opened = False
        self._stopped = False
        self._loop.call_later(rng.random(), self._connect)

    def __repr__(self) -> str:
        return f"{self.name} watches {self.prefix!r} at {self.received_rev}"

    def stop(self) -> None:
        """Stop watching."""
        self._stopped = True
        self._drop()

    # --- connections

    def _connect(self) -> None:
        if self._stopped or self._channel is not None:
            return
        rng = self._rng
        address = self._addresses[0] if self._is_sticky else rng.choice(self._addresses)
        self._awaits_reply = True
        self._channel = channel = self._loop.connect(parse_address(address))
        channel.on_open, channel.on_close, channel.on_payload = self._ask, self._reconnect, self._received
        self._restart_timer()

    def _ask(self) -> None:
        request: dict[str, Any] = {"op": "watch", "prefix": self.prefix}
        self._repeats_expected = 0
        if self.received_rev >= 0:
            resumes_within = self._last_rev == self.received_rev and self._received_of_last_rev > 0
            request["from"] = self._last_rev if resumes_within else self.received_rev + 1
            self._repeats_expected = self._received_of_last_rev if resumes_within else 0
            self._count("watch resumed")
        self._asked_committed = self._changes.history.committed
        assert self._channel is not None
        self._channel.send(wire.frame(strict_json.encode(request)))

    def _reconnect(self) -> None:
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

    def _restart_timer(self) -> None:
        """Restart the timer that drops the connection if nothing arrives for SILENCE_MAX_S."""
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = self._loop.call_later(SILENCE_MAX_S, self._silent)

    def _silent(self) -> None:
        self._count("watch fell silent")
        self._drop()
        self._reconnect()

    # --- incoming messages

    def _received(self, payload: bytes) -> None:
        if self._stopped or self._channel is None:
            return
        self._restart_timer()
        message = strict_json.decode_trusted(payload)
        if self._trace is not None:
            self._trace(f"{self.name} is told {payload.decode()}")
        self._changes.advance()
        if self._awaits_reply:
            self._awaits_reply = False
            self._begin(message)
        elif message["event"] == "progress":
            self._progress(message["rev"])
        elif message["event"] == "error":
            self._count(f"watch ended: {message['error']}")
            self._drop()
            self._reconnect()
        else:
            self._event(message)

    def _begin(self, message: dict[str, Any]) -> None:
        if not message["ok"]:
            self._count(f"watch refused: {message['error']}")
            if message["error"] == "compacted":
                self._refusals += 1
                if self._refusals > REFUSALS_MAX:
                    self.received_rev, self._last_rev, self._received_of_last_rev = -1, 0, 0
            self._drop()
            self._reconnect()
            return
        self._refusals = 0
        if self.received_rev < 0:
            if message["rev"] < self._asked_committed:
                self._fail(BEGINS, f"{message}, and {self._asked_committed} was committed before")
            self.received_rev = message["rev"]
            self._place = bisect_left(self._changes.revs, self.received_rev + 1)

    def _progress(self, rev: int) -> None:
        wanted = self._next()
        if wanted is not None and wanted["rev"] <= rev:
            self._fail(PROGRESS, f"progress {rev}, before {wanted}")
        if self._repeats_expected and rev >= self._last_rev:
            self._fail(ONCE, f"{self._repeats_expected} changes of revision {self._last_rev} are not repeated")
        self.received_rev = max(self.received_rev, rev)

    def _event(self, message: dict[str, Any]) -> None:
        more = message.pop("more", False)
        for name in ("ttl", "reason"):  # `Changes` leaves out the details of expiry
            message.pop(name, None)
        if self._repeats_expected and message["rev"] == self._last_rev:
            self._repeats_expected -= 1
            return
        if message["rev"] <= self.received_rev and message["rev"] != self._last_rev:
            self._fail(PROGRESS, f"progress {self.received_rev}, before {message}")
        wanted = self._next()
        if message != wanted:
            self._fail(ONCE, f"{message}, and the next is {wanted}")
        self._place += 1
        rev = message["rev"]
        self._received_of_last_rev = self._received_of_last_rev + 1 if rev == self._last_rev else 1
        self._last_rev = self.received_rev = rev
        following = self._next()
        if more != (following is not None and following["rev"] == rev):
            self._fail(MORE, f"`more` is {more} in {message}, and the next is {following}")
        self._count("change told")

    def _next(self) -> dict[str, Any] | None:
        """The next change that this watcher must receive, or None if it has received all so far."""
        events = self._changes.events
        while self._place < len(events):
            if events[self._place]["key"].startswith(self.prefix):
                return events[self._place]
            self._place += 1
        return None

    def _fail(self, invariant: str, evidence: str) -> None:
        raise Violation(invariant, self.name, f"{self!r}: {evidence}")
