"""Watches: each watcher is told the changes that it wants, in order, as fast as it takes them.

A watcher is *live* while it has been told everything that was applied here. Live watchers get new changes at the end of
each turn of the event loop. If the connection of a watcher is full, or the turn has no time left for it, the watcher
stops being live. Nothing is queued for it. Once it has drained, it catches up from the history (state/history.py),
a little in each turn. A watch that begins in the past begins by catching up.

Invariants:
- A watcher gets every change that it wants after its first revision, once, in the order of the log. If that is
  impossible, because the history no longer reaches back far enough, it gets an error and its connection ends.
- A progress event for a revision comes after all events up to that revision.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

from ddb import wire
from ddb.errors import BadRequest, DdbError, NoLeader, ShuttingDown
from ddb.net.client_connection import Responder
from ddb.net.streams import STREAM_BYTES_MAX, Event, Stream
from ddb.protocol.messages import Command
from ddb.replica.replica import Replica
from ddb.state.commands import prefix_end
from ddb.state.history import History, Page, event, first_revision, key_range

log = logging.getLogger(__name__)

DELIVERY_S: Final = 0.05  # how long new changes are delivered in one turn; more than a slice, as to catch up costs more
READ_MAX: Final = 16  # results of reading the history that are kept, for other watchers at the same place
CHANGES_A_TURN: Final = 2000  # of the history, that one watcher may look at
PROGRESS_S: Final = 3.4  # between two progress events; with ROUND_TICKS below the 5 s that docs/protocol.md promises
ROUND_TICKS: Final = 50  # ticks over which the progress events of all watchers are spread
QUICK_MIN_S: Final = 0.5  # between two progress events on a connection with heartbeats
QUICK_MAX_S: Final = 0.9  # the same if there are so many that they would exceed QUICK_PER_S
QUICK_PER_S: Final = 5000


@dataclass(frozen=True, slots=True)
class WatchRequest:
    """A watch of the key `name`, or with `is_prefix` of all keys that begin with it. `first` is the first revision to
    tell of; None means from now on."""

    name: str
    is_prefix: bool
    first: int | None

    @property
    def command(self) -> Command:
        """The watch as state/rights.py knows it."""
        return ["watch", {"start": self.name, "end": prefix_end(self.name) if self.is_prefix else self.name + "\0"}]

    def includes(self, key: str) -> bool:
        """Whether the changes of `key` are wanted."""
        return key.startswith(self.name) if self.is_prefix else key == self.name


def prepare_watch(request: dict[str, Any]) -> WatchRequest:
    """Check a `watch`. Raises BadRequest and TooLarge."""
    first = first_revision(request)
    key = request.get("key")
    prefix = request.get("prefix")
    if (key is None) is (prefix is None):
        raise BadRequest('Say what to watch: either a `key`, or a `prefix` ("" for all keys).')
    name: str = key_range(request)["start"]
    return WatchRequest(name, key is None, first)


class WatchIndex:
    """Finds the watchers of a key.

    A change costs one look for its key, and one for each different length of the watched prefixes, however many
    watchers there are.
    """

    def __init__(self) -> None:
        # By name, and whether that is a prefix. The inner dicts are no sets, so that the order can be repeated.
        self._watchers: dict[tuple[str, bool], dict[Watcher, None]] = {}
        self._lengths: Counter[int] = Counter()  # of the watched prefixes, for each watcher

    def __bool__(self) -> bool:
        return bool(self._watchers)

    def add(self, watcher: Watcher, name: str, is_prefix: bool) -> None:
        """`watcher` wants the changes of the key `name`, or of all keys that begin with it."""
        self._watchers.setdefault((name, is_prefix), {})[watcher] = None
        self._lengths[len(name)] += is_prefix

    def remove(self, watcher: Watcher, name: str, is_prefix: bool) -> None:
        """Undo an `add`."""
        del self._watchers[name, is_prefix][watcher]
        if not self._watchers[name, is_prefix]:
            del self._watchers[name, is_prefix]
        self._lengths[len(name)] -= is_prefix
        self._lengths = +self._lengths  # without those that are 0

    def find(self, key: str) -> list[Watcher]:
        """The watchers of `key`, each once."""
        found = list(self._watchers.get((key, False), ()))
        for length in self._lengths:
            if length <= len(key):
                found += self._watchers.get((key[:length], True), ())
        return found


@dataclass(slots=True, eq=False)
class Watcher:
    """One watch. It has been told everything that it wants up to the revision `seen`."""

    stream: Stream
    wanted: WatchRequest
    seen: int
    user: int = 0  # whose rights it needs
    live: bool = False
    gone: bool = False
    due_s: float = 0.0  # when it gets the next progress event


class Watchers:
    """All watchers of one node. `now` is its monotonic clock. `check` raises if a user may not do a command."""

    def __init__(
        self,
        replica: Replica,
        history: History,
        now: Callable[[], float],
        check: Callable[[int, Command], None] = lambda user, command: None,
    ) -> None:
        self._replica = replica
        self._history = history
        self._now = now
        self._check = check
        self._users: object = None  # for whom the rights of all watchers were checked
        self._index = WatchIndex()
        self._usual: deque[Watcher] = deque()  # by due_s; also those that are gone since
        self._quick: deque[Watcher] = deque()  # the same for connections with heartbeats
        self._pages: list[Page] = []  # applied, and not delivered yet
        self._read: dict[tuple[str, bool, int, int], tuple[list[Event], int]] = {}
        self._leaving = False

    @property
    def _all(self) -> Iterator[Watcher]:
        return chain(self._usual, self._quick)

    @property
    def count(self) -> int:
        """How many there are."""
        return sum(not watcher.gone for watcher in self._all)

    # --- begin and end ------------------------------------------------------------------------------------------

    def watch(self, request: dict[str, Any], responder: Responder, user: int = 0) -> None:
        """Begin a watch for `user`. Raises BadRequest and TooLarge, and what `_begin` raises."""
        wanted = prepare_watch(request)
        if wanted.first is None or user:  # "now" is after all that was acknowledged before, changes of rights included
            self._replica.reads.confirm(responder, lambda: self._begin(wanted, responder, user))
        else:
            self._begin(wanted, responder, user)

    def _begin(self, wanted: WatchRequest, responder: Responder, user: int) -> None:
        if user:
            self._check(user, wanted.command)
        if self._leaving:
            raise ShuttingDown("This node is leaving; watch at another.")
        if self._replica.state.corrupt:
            raise NoLeader("This node's data is being replaced by the leader's; watch at another.")
        seen = self._applied if wanted.first is None else max(wanted.first, 1) - 1
        if seen < self._history.floor:
            raise self._history.compacted()
        if responder.done or responder.connection.sock is None:
            return
        stream = responder.open(b'{"ok":true,"watch":true,"rev":%d}' % seen, seen)
        watcher = Watcher(stream, wanted, seen, user)
        stream.on_drain = lambda: self._catch_up(watcher)
        responder.connection.on_close = lambda: self._forget(watcher)
        self._index.add(watcher, wanted.name, wanted.is_prefix)
        is_quick = responder.connection.has_heartbeats
        watcher.due_s = self._now() + (QUICK_MIN_S if is_quick else PROGRESS_S)
        (self._quick if is_quick else self._usual).append(watcher)
        self._history.on_page = self._pages.append
        self._history.on_reset = self._on_reset
        stream.wait_for_drain()

    def _forget(self, watcher: Watcher) -> None:
        if not watcher.gone:
            watcher.gone = True
            self._index.remove(watcher, watcher.wanted.name, watcher.wanted.is_prefix)
            if not self._index:
                self._history.on_page = None
                self._pages.clear()

    def _drop(self, watcher: Watcher, error: DdbError) -> None:
        """End a watch that can't go on."""
        log.info("the watch of %r ends at revision %d: %s", watcher.wanted.name, watcher.seen, error.message)
        body = {"event": "error", "error": error.code, "message": error.message, **error.fields}
        watcher.stream.send([Event(b"error", wire.encode(body), None)])
        watcher.stream.close()
        self._forget(watcher)

    def leave(self) -> None:
        """The node is leaving: deliver what was applied, then end all watches."""
        self._leaving = True
        self.turn()
        for watcher in self._all:
            if not watcher.gone:
                self._drop(watcher, ShuttingDown("This node is leaving; go on watching at another."))
        self._usual.clear()
        self._quick.clear()

    # --- deliver ------------------------------------------------------------------------------------------------

    @property
    def _applied(self) -> int:
        return self._replica.machine.applied

    def turn(self) -> None:
        """Deliver what was applied since the last call."""
        users = self._replica.machine.users.by_id
        if users is not self._users:
            self._users = users
            for watcher in self._all:
                if watcher.user and not watcher.gone:
                    try:
                        self._check(watcher.user, watcher.wanted.command)
                    except DdbError as error:
                        self._drop(watcher, error)
        if self._pages:
            pages = self._pages[:]
            self._pages.clear()
            ends_s = self._now() + DELIVERY_S
            for page in pages:
                if not self._deliver(page, ends_s):
                    self._stop_live(page.first - 1)
                    return

    def _deliver(self, page: Page, ends_s: float) -> bool:
        """Tell the changes of `page` to the live watchers. Returns False, and has told nobody, if that takes too
        long."""
        find = self._index.find
        found: dict[Watcher, list[Event]] = {}
        for rev, key, row, *_ in page.records:
            if self._now() > ends_s:
                return False
            watchers = find(key)
            if watchers:
                one = Event(b"delete" if row is None else b"put", event(key, row, rev), rev)
                for watcher in watchers:
                    if watcher.seen < rev:
                        found.setdefault(watcher, []).append(one)
        for watcher, events in found.items():
            if watcher.live and watcher.stream.is_writable and self._now() <= ends_s:
                watcher.stream.send(events)
            else:
                self._fall_behind(watcher, page.first - 1)
        return True

    def _fall_behind(self, watcher: Watcher, told: int) -> None:
        """`watcher` was told everything up to `told`. It goes on from there with the history."""
        if watcher.live and not watcher.gone:
            watcher.live = False
            watcher.seen = max(watcher.seen, told)
            watcher.stream.wait_for_drain()

    def _stop_live(self, told: int) -> None:
        """All live watchers were told everything up to `told`, and can't be told more in this way."""
        for watcher in self._all:
            self._fall_behind(watcher, told)

    def _catch_up(self, watcher: Watcher) -> None:
        """Its connection has drained: tell `watcher` some whole revisions from the history."""
        if watcher.gone or watcher.live:
            return
        wanted = watcher.wanted
        applied = self._applied
        history = self._history
        place = (wanted.name, wanted.is_prefix, watcher.seen, applied)
        try:
            if self._replica.state.corrupt:
                raise ShuttingDown("This node's data is being replaced; go on watching at another.")
            if watcher.seen < history.floor:
                raise history.compacted()
            if place not in self._read:
                if len(self._read) == READ_MAX:
                    self._read.clear()
                self._read[place] = self._read_history(wanted, watcher.seen)
        except DdbError as error:
            self._drop(watcher, error)
            return
        events, watcher.seen = self._read[place]
        watcher.live = watcher.seen >= applied
        if not watcher.live:
            watcher.stream.wait_for_drain()
        watcher.stream.send(events)

    def _read_history(self, wanted: WatchRequest, seen: int) -> tuple[list[Event], int]:
        """The next events after the revision `seen`, and up to which revision these are all."""
        events: list[Event] = []
        size = 0
        for looked_at, (rev, key, row, *_) in enumerate(self._history.records(seen)):
            if rev != seen and (looked_at >= CHANGES_A_TURN or size >= STREAM_BYTES_MAX):
                return events, seen
            seen = rev
            if wanted.includes(key):
                events.append(Event(b"delete" if row is None else b"put", event(key, row, rev), rev))
                size += len(events[-1].body)
        return events, max(seen, self._applied)

    def _on_reset(self, told: int) -> None:
        """The history is about to be replaced. Watchers go on with the new one if it has what came after `told`."""
        self._read.clear()
        self.turn()
        self._stop_live(told)

    def tick(self, now: float) -> None:
        """Send the progress events that are due."""
        self._read.clear()
        if not self._usual and not self._quick:
            return
        self.turn()  # events come before the progress event for their revision
        self._send_progress(self._usual, 1 + len(self._usual) // ROUND_TICKS, now, PROGRESS_S)
        quick_s = min(max(len(self._quick) / QUICK_PER_S, QUICK_MIN_S), QUICK_MAX_S)
        self._send_progress(self._quick, len(self._quick), now, quick_s)

    def _send_progress(self, watchers: deque[Watcher], count_max: int, now: float, interval_s: float) -> None:
        """Tell up to `count_max` of the `watchers` that are due how far they have got."""
        events: dict[int, list[Event]] = {}  # by revision, so that each is encoded once
        for _ in range(count_max):
            if not watchers or watchers[0].due_s > now:
                return
            watcher = watchers.popleft()
            if watcher.gone:
                continue
            watcher.due_s = now + interval_s
            watchers.append(watcher)
            if watcher.stream.is_writable:
                # A watcher that catches up may find nothing for a long time, and must not take its node for dead.
                rev = max(watcher.seen, self._applied) if watcher.live else watcher.seen
                if rev not in events:
                    events[rev] = [Event(b"progress", b'{"event":"progress","rev":%d}' % rev, rev)]
                watcher.stream.send(events[rev])
