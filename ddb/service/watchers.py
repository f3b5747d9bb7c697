"""Watches: each watcher gets the changes of its keys, in order, as fast as its client reads them.

A watcher is *live* while it has been sent everything that this node has applied. Live watchers get new changes at the
end of each iteration of the event loop. If a watcher's connection is full, or sending takes too long, the watcher stops
being live, and nothing is queued for it. Once its connection has drained, it catches up from the history
(state/history.py), a little in each iteration. A watch that starts at a past revision begins by catching up.

Invariants:
- A watcher gets every change of its keys from its first revision on, once, in the order of the log. If that is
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

from ddb import strict_json
from ddb.errors import BadRequest, CorruptStore, DdbError, NoLeader, ShuttingDown
from ddb.net.client_connection import Responder
from ddb.net.streams import STREAM_BYTES_MAX, Event, Stream
from ddb.protocol.commands import prefix_end, prepare
from ddb.protocol.grammar import Command
from ddb.protocol.queue_keys import queue_prefix
from ddb.replica.replica import Replica
from ddb.service.history_index import HistoryIndex
from ddb.service.idle_workers import IdleWorkers
from ddb.state.history import History, Page, Record, event, first_revision, key_range

log = logging.getLogger(__name__)

# One iteration of the event loop may spend this long on sending new changes. It is longer than the loop's usual time
# slice, because a watcher that is skipped must catch up from the history, which costs more.
DELIVERY_S: Final = 0.05
# This many reads of the history are cached, for other watchers of the same keys that catch up from the same revision.
CACHED_READS_MAX: Final = 16
# A watcher that catches up passes about this many changes of the history, and then lets the event loop serve others.
CHANGES_A_TURN: Final = 2000
# The interval between progress events. Together with the delay from ROUND_TICKS, it stays below the 5 s that
# docs/protocol-watches.md promises.
PROGRESS_S: Final = 3.4
# If all watchers are due for a progress event at once, the events are spread over this many calls of `tick`.
ROUND_TICKS: Final = 50
# A client that asked for heartbeats gets progress events more often, normally every QUICK_MIN_S. If the node would then
# send more than QUICK_PER_S a second, the interval grows, up to QUICK_MAX_S.
QUICK_MIN_S: Final = 0.5
QUICK_MAX_S: Final = 0.9
QUICK_PER_S: Final = 5000


@dataclass(frozen=True, slots=True)
class WatchRequest:
    """The keys to watch: the key `name`, or with `is_prefix` all keys that begin with `name`. `first` is the first
    revision to send, or None to send only future changes. With `queue`, the watcher is a worker that waits for the
    queue of that name (idle_workers.py), and `name` is the queue's prefix. With `keys_only`, events have no values.
    """

    name: str
    is_prefix: bool
    first: int | None
    queue: str | None = None
    keys_only: bool = False

    @property
    def command(self) -> Command:
        """This watch as a command, which is the form in which state/rights.py checks a user's rights."""
        if self.queue is not None:  # a user who may only read must not take the turn of a worker
            return ["queue_get", self.queue]
        return ["watch", {"start": self.name, "end": self.end}]

    @property
    def end(self) -> str | None:
        """The end of the range of the watched keys, which starts at `name`."""
        return prefix_end(self.name) if self.is_prefix else self.name + "\0"


def prepare_watch(request: dict[str, Any]) -> WatchRequest:
    """Validate a `watch` request, and return what it asks for. Raises BadRequest if a field is wrong, and TooLarge if
    the key or prefix is too long."""
    first = first_revision(request)
    key = request.get("key")
    prefix = request.get("prefix")
    if request.get("queue") is not None and key is None and prefix is None:
        _, (_, queue) = prepare({"op": "queue_get", "queue": request["queue"]})
        return WatchRequest(queue_prefix(queue), False, None, queue)
    if (key is None) is (prefix is None):
        raise BadRequest('Specify either a `key` or a `prefix` to watch (the prefix "" matches all keys).')
    name: str = key_range(request)["start"]
    keys_only = strict_json.optional(request, "keys_only", False)
    if type(keys_only) is not bool:
        raise BadRequest("`keys_only` must be true or false.")
    return WatchRequest(name, key is None, first, keys_only=keys_only)


class WatchIndex:
    """Finds the watchers of a key.

    A search costs one dict lookup for the key, and one for each distinct length of the watched prefixes, however many
    watchers there are.
    """

    def __init__(self) -> None:
        # The watchers by (name, is_prefix). The inner dicts serve as sets with a fixed order, which the simulator needs
        # to replay a run.
        self._watchers: dict[tuple[str, bool], dict[Watcher, None]] = {}
        self._lengths: Counter[int] = Counter()  # for each length, how many watchers have a prefix that long

    def __bool__(self) -> bool:
        return bool(self._watchers)

    def add(self, watcher: Watcher, name: str, is_prefix: bool) -> None:
        """Register `watcher` for the key `name`, or with `is_prefix` for all keys that begin with `name`."""
        self._watchers.setdefault((name, is_prefix), {})[watcher] = None
        self._lengths[len(name)] += is_prefix

    def remove(self, watcher: Watcher, name: str, is_prefix: bool) -> None:
        """Undo an `add`."""
        del self._watchers[name, is_prefix][watcher]
        if not self._watchers[name, is_prefix]:
            del self._watchers[name, is_prefix]
        self._lengths[len(name)] -= is_prefix
        self._lengths = +self._lengths  # unary plus drops the lengths whose count is 0

    def find(self, key: str) -> list[Watcher]:
        """The watchers of `key`, each once."""
        found = list(self._watchers.get((key, False), ()))
        for length in self._lengths:
            if length <= len(key):
                found += self._watchers.get((key[:length], True), ())
        return found


@dataclass(slots=True, eq=False)
class Watcher:
    """One open watch. It has been sent all changes of its keys up to the revision `seen`.

    A `live` watcher has caught up, and gets new changes as they are applied. Its `seen` is not updated meanwhile.
    """

    stream: Stream
    wanted: WatchRequest
    seen: int
    user: int = 0  # the user who must keep the right to read these keys; 0 if no check is needed
    live: bool = False
    gone: bool = False
    due_at: float = 0.0  # when the next progress event is due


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
        self._users: object = None  # the table of users at the last check of rights; a change replaces it
        self._index = WatchIndex()
        self._idle_workers = IdleWorkers()
        # The watchers, ordered by when their next progress event is due. A closed one stays until that time.
        self._usual: deque[Watcher] = deque()
        self._quick: deque[Watcher] = deque()  # likewise, for connections with heartbeats
        self._pages: list[Page] = []  # the changes of batches that were applied but not yet sent to watchers
        # Recent results of `_read_history`, by (name, is_prefix, keys_only, revision seen, revision applied).
        self._cached_reads: dict[tuple[str, bool, bool, int, int], tuple[list[Event], int]] = {}
        self._history_index = HistoryIndex(history, CHANGES_A_TURN)
        self._leaving = False

    @property
    def _all(self) -> Iterator[Watcher]:
        return chain(self._usual, self._quick)

    @property
    def count(self) -> int:
        """The number of open watches."""
        return sum(not watcher.gone for watcher in self._all)

    # --- begin and end ------------------------------------------------------------------------------------------

    def watch(self, request: dict[str, Any], responder: Responder, user: int = 0) -> None:
        """Start a watch for `user`. It fails if the request is invalid, the user may not read the keys, the history
        does not reach back far enough, or this node is leaving or has corrupt data."""
        wanted = prepare_watch(request)
        # Catch up with the leader first. A watch from "now" must start after all writes that were already acknowledged,
        # and a user's rights must be checked against the current state.
        if wanted.first is None or user:
            self._replica.reads.confirm(responder, lambda: self._begin(wanted, responder, user))
        else:
            self._begin(wanted, responder, user)

    def _begin(self, wanted: WatchRequest, responder: Responder, user: int) -> None:
        if user:
            self._check(user, wanted.command)
        if self._leaving:
            raise ShuttingDown("This node is shutting down; use another node.")
        if self._replica.state.corrupt:
            raise NoLeader("This node is restoring its data from the leader; use another node.")
        seen = self._applied if wanted.first is None else max(wanted.first, 1) - 1
        past_begins = self._replica.machine.users.require(user).past_begins if user else 0
        self._history.check_past(seen, wanted.name, wanted.end, past_begins)
        if responder.done or responder.connection.sock is None:
            return
        stream = responder.open(b'{"ok":true,"watch":true,"rev":%d}' % seen, seen)
        watcher = Watcher(stream, wanted, seen, user)
        stream.on_drain = lambda: self._catch_up(watcher)
        responder.connection.on_close = lambda: self._forget(watcher)
        is_quick = responder.connection.has_heartbeats
        watcher.due_at = self._now() + (QUICK_MIN_S if is_quick else PROGRESS_S)
        (self._quick if is_quick else self._usual).append(watcher)
        if wanted.queue is not None:
            watcher.live = True
            self._idle_workers.add(wanted.name, stream)
            stream.on_drain = lambda: self._idle_workers.look_at(wanted.name)  # once the reply has left
            stream.wait_for_drain()
            return
        self._index.add(watcher, wanted.name, wanted.is_prefix)
        self._history.on_page = self._pages.append
        self._history.on_reset = self._on_reset
        stream.wait_for_drain()

    def _forget(self, watcher: Watcher) -> None:
        if not watcher.gone:
            watcher.gone = True
            if watcher.wanted.queue is not None:
                self._idle_workers.remove(watcher.wanted.name, watcher.stream)
                return
            self._index.remove(watcher, watcher.wanted.name, watcher.wanted.is_prefix)
            if not self._index:
                self._history.on_page = None
                self._history_index.clear()  # a node without watchers may stop ticking
                self._pages.clear()

    def _drop(self, watcher: Watcher, error: DdbError) -> None:
        """End a watch with an error event."""
        log.info("closing the watch on %r at revision %d: %s", watcher.wanted.name, watcher.seen, error.message)
        body = {"event": "error", "error": error.code, "message": error.message, **error.fields}
        watcher.stream.send([Event(b"error", strict_json.encode(body), None)])
        watcher.stream.close()
        self._forget(watcher)

    def leave(self) -> None:
        """The node is leaving: deliver what was applied, then end all watches."""
        self._leaving = True
        self.turn()
        for watcher in self._all:
            if not watcher.gone:
                self._drop(watcher, ShuttingDown("This node is shutting down; resume the watch on another node."))
        self._usual.clear()
        self._quick.clear()

    # --- deliver ------------------------------------------------------------------------------------------------

    @property
    def _applied(self) -> int:
        return self._replica.machine.applied

    def turn(self) -> None:
        """Send the changes that were applied since the last call. If the users have changed, first end the watches that
        are no longer allowed."""
        users = self._replica.machine.users.by_id
        if users is not self._users:
            self._users = users
            for watcher in self._all:
                if watcher.user and not watcher.gone:
                    try:
                        self._check(watcher.user, watcher.wanted.command)
                    except DdbError as error:
                        self._drop(watcher, error)
        if self._idle_workers.lines and not self._replica.state.corrupt:
            try:
                self._idle_workers.turn(self._replica.machine.queues, self._applied, self._now())
            except CorruptStore as error:
                self._replica.mark_corrupt(error.message)
        if self._pages:
            pages = self._pages[:]
            self._pages.clear()
            ends_at = self._now() + DELIVERY_S
            for page in pages:
                if not self._deliver(page, ends_at):
                    self._stop_live(page.first - 1)
                    return

    def _deliver(self, page: Page, ends_at: float) -> bool:
        """Send the changes in `page` to the live watchers of their keys. Returns False, without having sent anything,
        if `ends_at` passes before those watchers are found."""
        find = self._index.find
        found: dict[Watcher, list[Event]] = {}
        for record in page.records:
            rev, key, *_ = record
            if self._now() > ends_at:
                return False
            forms: dict[bool, Event] = {}  # each form of the event is encoded once, and only if a watcher wants it
            for watcher in find(key):
                if watcher.seen < rev:
                    keys_only = watcher.wanted.keys_only
                    if keys_only not in forms:
                        forms[keys_only] = self._event(record, keys_only)
                    found.setdefault(watcher, []).append(forms[keys_only])
        for watcher, events in found.items():
            if watcher.live and watcher.stream.is_writable and self._now() <= ends_at:
                watcher.stream.send(events)
            else:
                self._fall_behind(watcher, page.first - 1)
        return True

    def _event(self, record: Record, keys_only: bool) -> Event:
        rev, _, row, *_ = record
        return Event(b"delete" if row is None else b"put", event(record, self._history.clock_ms, keys_only), rev)

    def _fall_behind(self, watcher: Watcher, sent_rev: int) -> None:
        """Stop sending new changes directly to `watcher`, and make it catch up from the history. It has been sent
        everything up to the revision `sent_rev`."""
        if watcher.live and not watcher.gone and watcher.wanted.queue is None:
            watcher.live = False
            watcher.seen = max(watcher.seen, sent_rev)
            watcher.stream.wait_for_drain()

    def _stop_live(self, sent_rev: int) -> None:
        """Stop sending new changes directly, and make the watchers catch up from the history. Those that were up to
        date have been sent everything up to the revision `sent_rev`."""
        for watcher in self._all:
            self._fall_behind(watcher, sent_rev)

    def _catch_up(self, watcher: Watcher) -> None:
        """Send `watcher` the next few revisions from the history. Called when its connection has drained."""
        if watcher.gone or watcher.live:
            return
        wanted = watcher.wanted
        applied = self._applied
        history = self._history
        cache_key = (wanted.name, wanted.is_prefix, wanted.keys_only, watcher.seen, applied)
        try:
            if self._replica.state.corrupt:
                raise ShuttingDown("This node is restoring its data; resume the watch on another node.")
            if watcher.seen < history.floor:
                raise history.compacted()
            if cache_key not in self._cached_reads:
                if len(self._cached_reads) == CACHED_READS_MAX:
                    self._cached_reads.clear()
                self._cached_reads[cache_key] = self._read_history(wanted, watcher.seen)
        except DdbError as error:
            self._drop(watcher, error)
            return
        events, watcher.seen = self._cached_reads[cache_key]
        watcher.live = watcher.seen >= applied
        if not watcher.live:
            watcher.stream.wait_for_drain()
        watcher.stream.send(events)

    def _read_history(self, wanted: WatchRequest, seen: int) -> tuple[list[Event], int]:
        """Read the next events for `wanted` after the revision `seen`. Returns them, and the revision up to which they
        are complete. It never stops in the middle of a revision."""
        events: list[Event] = []
        size = 0
        passed = 0
        while seen < self._applied and passed < CHANGES_A_TURN and size < STREAM_BYTES_MAX:
            stretch = self._history_index.stretch_after(seen, self._applied, self._now())
            passed += stretch.count_after(seen)
            for record in stretch.find(seen, wanted.name, wanted.end):
                rev, *_ = record
                if rev != seen and size >= STREAM_BYTES_MAX:
                    return events, seen
                seen = rev
                events.append(self._event(record, wanted.keys_only))
                size += len(events[-1].body)
            seen = stretch.upto
        return events, seen

    def _on_reset(self, sent_rev: int) -> None:
        """Prepare for a snapshot that replaces the history. The old history ends at `sent_rev`, and watchers continue
        from there in the new one. If that does not reach back so far, `_catch_up` ends them with an error."""
        self._cached_reads.clear()
        self._history_index.clear()
        self.turn()
        self._stop_live(sent_rev)

    def tick(self, now: float) -> None:
        """Send the progress events that are due. They tell a client that its watch still works, even if no key
        changes."""
        self._cached_reads.clear()
        self._history_index.free_unused(now)
        if not self._usual and not self._quick:
            return
        self._idle_workers.tick()
        self.turn()  # send pending changes first, or a progress event would overtake them
        self._send_progress(self._usual, 1 + len(self._usual) // ROUND_TICKS, now, PROGRESS_S)
        quick_s = min(max(len(self._quick) / QUICK_PER_S, QUICK_MIN_S), QUICK_MAX_S)
        self._send_progress(self._quick, len(self._quick), now, quick_s)

    def _send_progress(self, watchers: deque[Watcher], count_max: int, now: float, interval_s: float) -> None:
        """Send a progress event to at most `count_max` of the `watchers` that are due. The event names the revision up
        to which the watcher has all changes."""
        events: dict[int, list[Event]] = {}  # by revision, so that each is encoded once
        for _ in range(count_max):
            if not watchers or watchers[0].due_at > now:
                return
            watcher = watchers.popleft()
            if watcher.gone:
                continue
            watcher.due_at = now + interval_s
            watchers.append(watcher)
            if watcher.stream.is_writable:
                # A watcher that is catching up gets progress events, too. It may find no matching change for a long
                # time, and its client would then think that the node is dead.
                rev = max(watcher.seen, self._applied) if watcher.live else watcher.seen
                if rev not in events:
                    events[rev] = [Event(b"progress", b'{"event":"progress","rev":%d}' % rev, rev)]
                watcher.stream.send(events[rev])
