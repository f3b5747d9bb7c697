"""The background work of a view (view.py): it loads the keys of a prefix, and follows their changes with a watch.

Invariants:
- Each published `Snapshot` of a known age holds the prefix exactly as it was at one revision. No snapshot is changed
  afterwards (copy on write), so readers need no lock, and a forked child can continue from it.
- A snapshot has every write that was acknowledged before its `fresh_at`. Only a linearizable read, or the `lag` of a
  stale one, sets that moment. A watch proves nothing, because a node that is cut off still sends progress events.
- Changes from one cluster are never applied to the keys of another, as after a restore at the same addresses.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from ddb import strict_json
from ddb.client import requests, results
from ddb.client.aio.listings import BYTES_MAX, KEYS_MAX
from ddb.client.aio.watch import Feed
from ddb.client.results import Columns, Event
from ddb.client.runtime.aio import Background, Monitor, can_start_background, stop_all
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.routing import failover_s
from ddb.client.transport.timeouts import BACKOFF_MAX_S, LOOK_S, brief_s, countdown
from ddb.client.values import to_wire
from ddb.errors import Compacted, DdbError, Forbidden, TooLarge, Unauthorized, Unreachable
from ddb.protocol.commands import SCAN_BYTES_MAX, SCAN_LIMIT_MAX
from ddb.util import real_time as time
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")
CONFIRM_S: Final = 1.0  # how often the follower asks the cluster for its revision
BEHIND_S: Final = 2.0  # the watch leaves a node that has not reached such a revision after this long
REQUEST_S: Final = 5.0  # a request in the background gets at least this long, however short the client's timeout is
# Each change copies all keys. So the follower rests this long for each key afterwards, and more changes share a copy.
REST_PER_KEY_S: Final = 4e-7
OLD_S: Final = 10.0  # a view that has been cut off or stood still for this long logs a warning


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The keys of a prefix with their `values`, at the revision `rev` of the cluster `cluster_id`.

    Measuring a value takes as long as loading it, and most views stay far below BYTES_MAX. So a page of keys counts as
    the most that a page can hold, and its keys are measured only if that estimate exceeds the limit.
    """

    values: dict[str, Any]
    sizes: dict[str, int]  # the bytes of each key and its value, if they have been measured
    size: int  # an upper bound on the bytes of all keys and values
    rev: int
    cluster_id: object
    fresh_at: float

    def with_page(self, page: Columns) -> Snapshot:
        """Return a copy that also has the keys of `page`. Raises TooLarge if the copy is too large."""
        added = dict(zip(page.keys, page.values, strict=True))
        # A page has at most SCAN_BYTES_MAX, unless it has only one key.
        size = SCAN_BYTES_MAX if len(added) > 1 else sum(map(_size, page.keys, page.values))
        return self._holding(self.values | added, self.sizes, self.size + size)

    def after(self, changes: Sequence[Event]) -> Snapshot:
        """Return a copy that has the `changes`. Raises TooLarge if the copy is too large."""
        if not changes:
            return self
        values, sizes, size = self.values.copy(), self.sizes.copy(), self.size
        for change in changes:
            key = change.key
            size -= sizes.pop(key, 0)
            if change.kind == "delete":
                values.pop(key, None)
            else:
                values[key] = change.value
                sizes[key] = _size(key, change.value)
                size += sizes[key]
        return self._holding(values, sizes, size)

    def _holding(self, values: dict[str, Any], sizes: dict[str, int], size: int) -> Snapshot:
        if size > BYTES_MAX:
            sizes = {key: sizes.get(key) or _size(key, value) for key, value in values.items()}
            size = sum(sizes.values())
        _check_limits(len(values), size)
        return replace(self, values=values, sizes=sizes, size=size)


def _size(key: str, value: Any) -> int:
    return len(strict_json.encode([key, to_wire(value)]))


def _check_limits(keys: int, size: int) -> None:
    if keys > KEYS_MAX or size > BYTES_MAX:
        limit = f"{KEYS_MAX:,} keys" if keys > KEYS_MAX else f"{BYTES_MAX >> 20} MiB"
        raise TooLarge(
            f"A view can hold at most {limit}, and this prefix has more. Use a narrower prefix or `scan_all`."
        )


class ViewFeed(Feed):
    """A watch that also leaves a node which stays behind the cluster."""

    _due_rev = 0
    _due_at = math.inf

    @property
    def rev(self) -> int:
        """The revision up to which all changes have arrived."""
        return (self.next_rev or 1) - 1

    def expect(self, rev: int) -> None:
        """Note that the cluster has reached `rev`, so the node should soon send it."""
        if self.rev >= self._due_rev:
            self._due_rev, self._due_at = rev, now() + BEHIND_S

    def take_until(self, rev: int) -> list[Event]:
        """Remove the changes up to the revision `rev` from the buffer, and return them."""
        changes = []
        with self.state.lock:
            while self.events and self.events[0][0].rev <= rev and (change := self.take()) is not None:
                changes.append(change)
        return changes

    def _buffer(self, address: str, payloads: list[bytes], incomplete: list[tuple[Event, int]]) -> None:
        super()._buffer(address, payloads, incomplete)
        # Don't leave in the middle of a revision. On a slow line, a large one would never arrive.
        if payloads and not incomplete and self.rev < self._due_rev and now() > self._due_at:
            self._due_at = now() + BEHIND_S
            raise Unreachable(f"{address} is lagging behind the cluster.")


class Follower:
    """The state that a `View` shares with its background task, and the code of that task.

    It holds no reference to the `View`. So a view that the program has dropped is garbage collected, which ends the
    task.
    """

    def __init__(self, connections: Connections, prefix: str) -> None:
        self.prefix = prefix
        self.state = Monitor()  # wakes the callers of `View.wait`
        self.snapshot = Snapshot({}, {}, 0, 0, None, -math.inf)
        self.changes = 0  # how often the keys have changed
        self.error: DdbError | None = None  # why the view can't be kept current, though the cluster answers
        self.closed = False
        # From this moment on `time.monotonic`, a read checks `closed` and `error`, and calls `resume`.
        self.check_at = -math.inf
        self._connections = connections
        self._background: Background | None = None
        self._feed: ViewFeed | None = None
        self._is_loaded = False  # until then, the snapshot has the program's fallback
        self._fallback: dict[str, Any] = {}
        self._may_be_stale = False  # whether the first load may use a stale read
        self._is_awaited = False  # a caller waits for a revision that the watch has not sent
        self._has_warned = False  # that the background task has stood still
        self._is_cut_off = False  # the view has warned that it can't be updated
        self._tried_at = -math.inf  # an outage also makes a view old, so note when it last tried to update

    @property
    def stands_still(self) -> bool:
        """Whether the view is open, but its background task does not run, as after a fork."""
        return not self.closed and (self._background is None or self._background.stands_still)

    def resume(self) -> bool:
        """Start the background task if the view `stands_still`. Returns False if none can start here."""
        with self.state.lock:
            if not self.stands_still:
                return True
            age_s = now() - self.snapshot.fresh_at
            if self._background is not None and min(age_s, now() - self._tried_at) > OLD_S and not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "The view of %r is %.0f s out of date because its background updater has not run in this "
                    "process. Open the view in the process and event loop where it is used.",
                    self.prefix,
                    age_s,
                )
            if not can_start_background():
                return False
            self._feed = None
            started = Background(self._run, "ddb-view")
            earlier, self._background = self._background, started
            if earlier is not None and not earlier.gone:
                earlier.end()
            return True

    async def wait_until_started(self) -> None:
        """Wait until the background task has started its watch. A program often forks right after opening a view, and
        under gevent, a thread that is only half started then fails in the child."""
        with self.state.lock:
            await self.state.wait_for(lambda: self._feed is not None or self.closed, CONFIRM_S)

    def hurry(self) -> None:
        """Make the background task ask for the latest changes now."""
        self._is_awaited = True
        if (feed := self._feed) is not None:
            with feed.state.lock:
                feed.state.notify()

    async def close(self) -> None:
        """End the background task and its watch, and wake those who wait."""
        background = self._background
        if background is not None and background.gone:
            background = self._feed = None  # they belong to the parent process, or to a closed event loop
        feed = self._feed
        with self.state.lock:
            self.closed = True
            self.check_at = -math.inf
            self.state.notify()
        self.hurry()
        await stop_all(background, None if feed is None else feed.background)

    # ---------------------------------------------------------------- loading

    async def open(self, timeout_s: float | None, may_be_stale: bool, fallback: Mapping[str, Any] | None) -> None:
        """Load the keys, and start the background task. If the cluster is unavailable, begin with the `fallback`."""
        self._may_be_stale = may_be_stale
        self._fallback = dict(fallback or ())
        try:
            self.snapshot = self._with_fallback(await self.load(timeout_s))
            self._is_loaded = True
        except DdbError as error:
            if fallback is None or not error.retry:
                raise
            _log.warning("The view of %r holds its fallback until it can be loaded. %s", self.prefix, error)
            self.snapshot = self._with_fallback(self.snapshot)
            self._is_cut_off = True
        self._tried_at = now()
        self.resume()
        if self._is_loaded and not self._uses_fallback(self.snapshot):
            await self.wait_until_started()

    def _with_fallback(self, snapshot: Snapshot) -> Snapshot:
        """Return `snapshot`. If its age is unknown, it may be older than any key, so add the fallback's other keys."""
        return replace(snapshot, values=self._fallback | snapshot.values) if self._uses_fallback(snapshot) else snapshot

    def _uses_fallback(self, snapshot: Snapshot) -> bool:
        """Whether `snapshot` may have keys of the fallback, which only another load can remove."""
        return snapshot.fresh_at == -math.inf and bool(self._fallback)

    async def load(self, timeout_s: float | None) -> Snapshot:
        """Read all keys. Raises a DdbError if that fails or they are too many."""
        left_s = countdown(timeout_s)
        cluster_id = await self._cluster_id(left_s())
        consistency = {} if self._is_loaded or not self._may_be_stale else await self._consistency(left_s())
        asked_at = now()
        request = requests.columns(self.prefix, limit=SCAN_LIMIT_MAX) | consistency
        page, lag_s = await self._ask(request, lambda reply: (results.columns(reply), reply.get("lag", 0)), left_s())
        fresh_at = -math.inf if lag_s is None else asked_at - lag_s
        snapshot = Snapshot({}, {}, 0, page.rev, cluster_id, fresh_at).with_page(page)
        if not page.more:
            return snapshot
        # Each page shows another revision. So apply all changes since the first page, at least up to the last one.
        with self._watching(page.rev) as feed:
            count = requests.ranged("count", self.prefix) | consistency
            _check_limits(await self._ask(count, lambda reply: int(reply["count"]), left_s()), 0)
            while page.more:
                earlier = page
                page = await self._ask(requests.next_page(request, page.keys[-1]), results.columns, left_s())
                if page.rev < earlier.rev:  # the stale reads have moved to a node with older data
                    return await self.load(left_s())
                snapshot = snapshot.with_page(page)
            feed.expect(page.rev)
            while snapshot.rev < page.rev:
                wait_s = left_s()
                with feed.state.lock:
                    has_news = await feed.state.wait_for(
                        lambda: feed.events or feed.rev >= page.rev or feed.error,
                        self._connections.timeout_s + REQUEST_S if wait_s is None else wait_s,
                    )
                if feed.error is not None or not has_news:
                    raise feed.error or feed.final_error()
                rev = feed.rev
                snapshot = replace(snapshot.after(feed.take_until(rev)), rev=rev)
        return snapshot

    async def _consistency(self, left_s: float | None) -> dict[str, Any]:
        """The fields that make the first load stale, or none if a majority answers soon. A stale read is the second
        choice, because a node that has just started may have very old data."""
        wait_s = brief_s(self._connections.cluster.round_trip_s())
        try:
            await self._latest_rev(wait_s if left_s is None else min(wait_s, left_s / 2))
        except DdbError:
            return {"read": "stale"}
        return {}

    async def _ask[T](self, request: dict[str, Any], read: Callable[[dict[str, Any]], T], timeout_s: float | None) -> T:
        return results.read(request, read, await self._connections.call(request, None, timeout_s))

    async def _latest_rev(self, timeout_s: float) -> int:
        return await self._ask(requests.ranged("scan", self.prefix, limit=1, keys_only=True), results.rev, timeout_s)

    async def _cluster_id(self, timeout_s: float | None) -> object:
        return await self._ask({"op": "status"}, lambda reply: reply.get("cluster"), timeout_s)

    @contextlib.contextmanager
    def _watching(self, rev: int) -> Iterator[ViewFeed]:
        """Watch the changes after `rev` during the block."""
        feed = ViewFeed(self._connections, {"op": "watch", "prefix": self.prefix}, rev + 1, REQUEST_S)
        try:
            feed.start()
            yield feed
        finally:
            feed.end()

    # ------------------------------------------------------ in the background

    async def _run(self, background: Background) -> None:
        """Keep the snapshot current until the view is closed, whatever fails."""
        must_load = self.error is not None or not self._is_loaded
        availability = self._connections.cluster.availability
        try:
            while not self.closed:
                began_at = now()
                pause_s = random.uniform(0, BACKOFF_MAX_S)
                try:
                    while must_load or self._uses_fallback(self.snapshot):  # only the first load can be stale
                        await self._publish(background, self._with_fallback(await self.load(None)))
                        self._is_loaded = True
                        must_load = False
                    with self._watching(self.snapshot.rev) as feed:
                        with self.state.lock:
                            self._feed = feed
                            self.state.notify()
                        await self._follow(background, feed)
                    return
                except Compacted:
                    must_load = True
                except (TooLarge, Forbidden, Unauthorized) as error:
                    # A load may read 64 MiB before it fails. Spend at most a tenth of the time on such attempts.
                    pause_s += CONFIRM_S + (10 * (now() - began_at) if must_load and isinstance(error, TooLarge) else 0)
                    must_load = True
                    self._refuse(error)
                except (DdbError, RuntimeError) as error:  # a RuntimeError says that no thread could start
                    _log.debug("could not update the view of %r; keeping its last state: %s", self.prefix, error)
                    self._warn_if_cut_off(error)
                self._tried_at = now()
                await background.sleep(pause_s)
                # With `fail_fast`, each try would open a watch and fail at once, which would flood the survivors.
                while self._is_loaded and not self.closed and availability.is_down(time.monotonic()):
                    self._tried_at = now()
                    await background.sleep(LOOK_S)
        finally:
            self.check_at = -math.inf

    async def _follow(self, background: Background, feed: ViewFeed) -> None:
        """Publish the changes that `feed` receives. Raises Compacted if the view must load its keys again."""
        timeout_s = max(self._connections.timeout_s, REQUEST_S)
        confirm_at = self.snapshot.fresh_at + CONFIRM_S
        # The revisions that the cluster has reported and the view has not reached, and when the view asked for each.
        reported: deque[tuple[int, float]] = deque(maxlen=100)
        checked_stream = None
        while True:
            with feed.state.lock:
                await feed.state.wait_for(
                    lambda: feed.rev > self.snapshot.rev or feed.error or self._is_awaited or self.closed,
                    max(confirm_at - now(), 0.0),
                )
            if self.closed:
                return
            if feed.error is not None:
                raise feed.error
            before = snapshot = self.snapshot
            if self._is_awaited:
                self._is_awaited = False
                snapshot = await self._caught_up(snapshot, timeout_s)
            if (asked_at := now()) >= confirm_at:
                confirm_at = asked_at + CONFIRM_S
                rev = await self._latest_rev(timeout_s if self._is_cut_off else min(timeout_s, OLD_S))
                if rev < snapshot.rev:
                    raise Compacted("The cluster was rolled back to an earlier revision.")
                reported.append((rev, asked_at))
                feed.expect(rev)
            rev = max(feed.rev, snapshot.rev)
            # A new cluster at the same addresses breaks the watch's connection. So the view must ask which cluster
            # answers only if that connection is missing or new.
            stream = feed._stream
            if stream is None or stream is not checked_stream:
                if await self._cluster_id(timeout_s) != snapshot.cluster_id:
                    raise Compacted("These addresses now belong to a different cluster.")
                checked_stream = stream
            changes = [change for change in feed.take_until(rev) if change.rev > snapshot.rev]
            fresh_at = snapshot.fresh_at
            while reported and reported[0][0] <= rev:
                _, fresh_at = reported.popleft()
            snapshot = replace(snapshot.after(changes), rev=rev, fresh_at=fresh_at)
            await self._publish(background, snapshot)
            if snapshot.values is not before.values:
                await background.sleep(REST_PER_KEY_S * len(snapshot.values))

    async def _caught_up(self, snapshot: Snapshot, timeout_s: float) -> Snapshot:
        """Return `snapshot` with the latest changes from the history, or as it is if they are too many. The watch would
        tell of a revision outside the prefix only with its next progress event."""
        request = {"op": "history", "prefix": self.prefix, "from": snapshot.rev + 1}
        page = await self._ask(request, results.history_page, timeout_s)
        if page.more or page.rev < snapshot.rev:
            return snapshot
        return replace(snapshot.after(page.changes), rev=page.rev)

    async def _publish(self, background: Background, snapshot: Snapshot) -> None:
        await background.sleep(0)  # a green thread that has survived a fork ends here, because another has taken over
        with self.state.lock:
            is_change = snapshot.values is not self.snapshot.values
            self.snapshot = snapshot
            self.changes += is_change
            self.error = None
            self._has_warned = False
            self.state.notify()
        if self._is_cut_off and now() - snapshot.fresh_at < OLD_S:
            self._is_cut_off = False
            _log.warning("The view of %r has caught up.", self.prefix)

    def _warn_if_cut_off(self, error: Exception) -> None:
        """Warn once if the view is much older than a failover would explain. With `fail_fast`, the client warns."""
        cluster = self._connections.cluster
        is_old = now() - self.snapshot.fresh_at > max(OLD_S, 2 * failover_s(cluster))
        if is_old and not (self._is_cut_off or self.closed or cluster.availability.is_down(time.monotonic())):
            self._is_cut_off = True
            _log.warning("The view of %r can't be updated, so it keeps its last state. %s", self.prefix, error)

    def _refuse(self, error: DdbError) -> None:
        """Make reads raise `error`, until the next snapshot is published."""
        if self.error is None:
            _log.warning("The view of %r is currently unavailable: %s", self.prefix, error)
        with self.state.lock:
            self.error = error.with_traceback(None)  # the traceback holds all keys that were loaded
            self.check_at = -math.inf
            self.state.notify()
