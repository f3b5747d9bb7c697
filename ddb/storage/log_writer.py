"""Group commit: many saves share one fdatasync.

A thread takes all that was saved during one fdatasync and makes it durable with the next. So the busier a node is, the
less a save costs. A follower that has nothing else to do may save in place, on the loop's thread: that is quicker than
to hand the work over and to be woken. If the disk is slow or stalls just then, it holds up the loop, and the writer's
thread tells the other members in its place.

A leader's save mostly ends before the first follower answers, and commits nothing by itself. Then the loop is not
woken, and hears of the save together with that answer.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import Final

from ddb.errors import DdbError, ReadOnly
from ddb.protocol.messages import Batch, HardState
from ddb.storage.log import Log
from ddb.util.histogram import Histogram

QUICK_SYNC_S: Final = 0.005  # if the disk takes longer, the thread waits for it
SLOW_SYNCS: Final = 20  # the disk counts as quick again this many syncs after a slow one
STALLED_S: Final = 3.0  # a disk that has not finished a save for so long counts as failed
WATCH_EVERY_S: Final = 0.1

_log = logging.getLogger(__name__)

_Save = tuple[HardState | None, Sequence[Batch], tuple[int, int] | None]


class LogWriter:
    """Makes durable what `save` was given, and then calls these functions through `post`, which runs them on the loop's
    thread:

    - `on_saved(save_id)`: all saves up to that one are durable.
    - `on_space(False)`: the disk is full, and the log waits for space. `on_space(True)`: it has found some.
    - `on_failure(error)`: the disk has failed. Nothing is written any more, and the process must end.
    """

    def __init__(
        self,
        log: Log,
        post: Callable[..., None],
        on_saved: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        on_space: Callable[[bool], None],
    ) -> None:
        self.saved = 0  # the id of the latest save that is durable
        self.failed = False
        self.sync_times = Histogram()
        self.free_up_space: Callable[[], bool] = lambda: False  # called on a full disk: whether to try again at once
        # These two are called on the writer's thread, again and again while a save in place is slow, or has stalled.
        # The loop's thread can't go on before they return, so they may touch what belongs to the loop.
        self.on_loop_held_up: Callable[[], None] = lambda: None
        self.on_loop_stalled: Callable[[], None] = lambda: None
        self.is_awaited = True  # the loop sets this: whether it must be woken when a save ends
        self.post_saved: Callable[..., None] = post  # for `on_saved` alone, so that it can heed `is_awaited`
        self._log = log
        self._post = post
        self._on_saved = on_saved
        self._on_failure = on_failure
        self._on_space = on_space
        self.space_retry_s = 0.5
        self._queue: SimpleQueue[_Save | None] = SimpleQueue()  # None only wakes the thread
        self._last_save_id = 0
        self._full = False
        self._slow_syncs = 0  # syncs to go until the disk counts as quick again
        self._in_place_s: float | None = None  # for how long the thread has watched the present save in place
        self._watching = threading.Lock()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="log-writer", daemon=True)
        self.start()

    def start(self) -> None:
        """Start the thread. (The simulator has none.)"""
        self._thread.start()

    def save(
        self,
        hard_state: HardState | None,
        batches: Sequence[Batch] = (),
        reset: tuple[int, int] | None = None,
        *,
        in_place: bool = False,
    ) -> int:
        """Queue what `Log.write` takes. Returns its id: 1, 2, 3, …

        With `in_place`, the caller's thread does the work itself if the writer's is idle and the disk has been quick
        lately. Then `saved` says so at once, and `on_saved` is not called. If the disk fails, `on_failure` is called at
        once. If it is full, the writer's thread takes over.
        """
        in_place = in_place and self.saved == self._last_save_id and self.is_quick
        self._last_save_id += 1
        if not in_place:
            self._queue.put((hard_state, batches, reset))
            return self._last_save_id
        # The thread has reported all that it was given. It touches the log only when something is queued, which only
        # this thread does.
        self._log.write(hard_state, batches, reset)
        try:
            self._sync_watched()
            self.saved = self._last_save_id
        except ReadOnly:
            self._queue.put((None, (), None))  # the log keeps the group: let the thread wait for space
        except OSError as error:
            self.failed = True
            self._on_failure(error)
        return self._last_save_id

    @property
    def is_quick(self) -> bool:
        """Whether the last syncs took so little time that the caller may wait for the next one."""
        return not self._slow_syncs

    def _sync_watched(self) -> None:
        self._in_place_s = 0.0
        try:
            self._sync_timed()
        finally:
            with self._watching:
                self._in_place_s = None

    def _watch(self) -> None:
        """Look at the save in place. Looks are counted, because a clock would go on while the process is stopped."""
        with self._watching:
            if self._in_place_s is not None:
                self._in_place_s += WATCH_EVERY_S
                if self._in_place_s >= STALLED_S:
                    self.on_loop_stalled()
                elif self._in_place_s > WATCH_EVERY_S:  # a quick save may meet one look
                    self.on_loop_held_up()

    def _sync_timed(self) -> None:
        began_s = time.monotonic()
        self._log.sync()
        took_s = time.monotonic() - began_s
        self.sync_times.add(took_s)
        if took_s > QUICK_SYNC_S:
            self._slow_syncs = SLOW_SYNCS
        elif self._slow_syncs:
            self._slow_syncs -= 1

    def close(self, timeout_s: float = 5.0) -> None:
        """Sync what was saved, unless the disk is full, end the thread and close the log. May be called twice."""
        self._stopping.set()
        self._queue.put(None)
        self._thread.join(timeout_s)
        if self._thread.is_alive():
            _log.error("the disk has not answered for %.0f s: the log is left open", timeout_s)
        else:
            self._log.close()

    def _run(self) -> None:
        try:
            while not (self._stopping.is_set() and self._queue.empty()):
                taken = self.take()
                if self.failed:  # in place, on the loop's thread: nothing is written any more
                    return
                while not self.sync():
                    if self._stopping.wait(self.space_retry_s):
                        return
                self.report(taken)
        except BaseException as error:  # an invariant, too: whatever it is, nothing more may be acknowledged
            self.fail(error)

    def take(self) -> int:
        """Wait for a save, and hand all that are queued to the log. Returns how many they are."""
        save = self._next()
        taken = 0
        while True:
            if save is not None:
                self._log.write(*save)
                taken += 1
            if self._queue.empty():
                return taken
            save = self._queue.get()

    def _next(self) -> _Save | None:
        while True:
            try:
                return self._queue.get(timeout=WATCH_EVERY_S)
            except Empty:
                self._watch()

    def sync(self) -> bool:
        """Sync the log. Returns False if the disk is full; then call it again later."""
        try:
            self._sync_timed()
        except ReadOnly as error:
            if self.free_up_space():
                return self.sync()
            if not self._full:
                self._full = True
                _log.error("%s", error)
                self._post(self._on_space, False)
            return False
        if self._full:
            self._full = False
            _log.warning("the disk has free space again")
            self._post(self._on_space, True)
        return True

    def report(self, taken: int) -> None:
        """Report that `taken` more saves are durable."""
        if taken:
            self.saved += taken
            self.post_saved(self._on_saved, self.saved)

    def fail(self, error: BaseException) -> None:
        """The disk has failed: report that, and nothing more."""
        self.failed = True
        if not isinstance(error, DdbError):
            _log.critical("the log can't be written any more: %s", error)
        self._post(self._on_failure, error)
