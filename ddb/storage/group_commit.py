"""Group commit: many saves share one fdatasync.

The writer's thread collects all saves that arrive during one fdatasync, and makes them durable with the next one. So
the busier a node is, the less a save costs.

An idle follower may save *in place*, that is, on the event loop's thread, which avoids two thread switches. If the disk
is slow just then, the event loop is blocked. The writer's thread notices that, and informs the other members.

A leader's own save usually ends before any follower has answered, so it can't commit anything yet. The writer then does
not wake the event loop, which learns of the save when the next answer arrives.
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

# After a sync that takes longer than this, the event loop stops syncing the log itself, and leaves that to the writer's
# thread.
QUICK_SYNC_S: Final = 0.005
SLOW_SYNCS: Final = 20  # after this many quick syncs in a row, the event loop may sync the log itself again
STALLED_S: Final = 3.0  # a disk that has not finished a save for so long counts as failed
WATCH_EVERY_S: Final = 0.1

_log = logging.getLogger(__name__)

_Save = tuple[HardState | None, Sequence[Batch], tuple[int, int] | None]


class LogWriter:
    """Writes the log on a thread of its own. It reports through these callbacks, which `post` runs on the event loop:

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
        self.free_up_space: Callable[[], bool] = lambda: False  # called on a full disk; returns whether it freed any
        # While a slow save blocks the event loop's own thread, the writer's thread calls `on_loop_held_up` repeatedly,
        # and after STALLED_S `on_loop_stalled` instead. The event loop stays blocked until they return, so they may
        # safely use its state.
        self.on_loop_held_up: Callable[[], None] = lambda: None
        self.on_loop_stalled: Callable[[], None] = lambda: None
        self.is_awaited = True  # the event loop sets this to say whether it must be woken when a save ends
        # Posts `on_saved`; a node replaces it with a function that wakes the event loop only if `is_awaited`.
        self.post_saved: Callable[..., None] = post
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
        # How long the current save on the event loop's thread has taken, or None if there is no such save.
        self._in_place_s: float | None = None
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
        """Queue a save, with the arguments of `Log.write`. Returns the id of the save: 1, 2, 3, …

        With `in_place`, the caller's thread does the work itself if the writer's is idle and the disk has been quick
        lately. Then `saved` is up to date when this returns, and `on_saved` is not called. If the disk fails,
        `on_failure` is called at once. If it is full, the writer's thread takes over.
        """
        in_place = in_place and self.saved == self._last_save_id and self.is_quick
        self._last_save_id += 1
        if not in_place:
            self._queue.put((hard_state, batches, reset))
            return self._last_save_id
        # The writer's thread has finished all earlier saves, and only this thread can give it more. So this thread may
        # use the log without a lock.
        self._log.write(hard_state, batches, reset)
        try:
            self._sync_watched()
            self.saved = self._last_save_id
        except ReadOnly:
            self._queue.put((None, (), None))  # the log keeps the records; the writer's thread retries the sync
        except OSError as error:
            self.failed = True
            self._on_failure(error)
        return self._last_save_id

    @property
    def is_quick(self) -> bool:
        """Whether none of the last SLOW_SYNCS syncs took longer than QUICK_SYNC_S, so that the event loop can afford to
        wait for the next one."""
        return not self._slow_syncs

    def _sync_watched(self) -> None:
        self._in_place_s = 0.0
        try:
            self._sync_timed()
        finally:
            with self._watching:
                self._in_place_s = None

    def _watch(self) -> None:
        """Check whether a save on the event loop's thread is taking too long. The writer's thread calls this every
        WATCH_EVERY_S.

        It adds up these intervals and reads no clock. Otherwise a process that was suspended for a while would mistake
        the pause for a stalled disk.
        """
        with self._watching:
            if self._in_place_s is not None:
                self._in_place_s += WATCH_EVERY_S
                if self._in_place_s >= STALLED_S:
                    self.on_loop_stalled()
                elif self._in_place_s > WATCH_EVERY_S:  # even a quick save may be running during one check
                    self.on_loop_held_up()

    def _sync_timed(self) -> None:
        began_at = time.monotonic()
        self._log.sync()
        took_s = time.monotonic() - began_at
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
            _log.error("could not close the log: the disk has not responded for %.0f s", timeout_s)
        else:
            self._log.close()

    def _run(self) -> None:
        try:
            while not (self._stopping.is_set() and self._queue.empty()):
                taken = self.take()
                if self.failed:  # a save on the event loop's thread has failed, so nothing more may be written
                    return
                while not self.sync():
                    if self._stopping.wait(self.space_retry_s):
                        return
                self.report(taken)
        except BaseException as error:  # after any error, even a bug, no more saves may be reported as durable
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
        """Mark the writer as failed, and report `error` to the event loop."""
        self.failed = True
        if not isinstance(error, DdbError):
            _log.critical("could not write to the log: %s", error)
        self._post(self._on_failure, error)
