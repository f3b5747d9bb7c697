"""The sessions that a client opens, renews and closes by itself. All its tasks share them.

A write takes a sequence number from the first session that has room for another unanswered write. If none has, one task
at a time opens more sessions, up to SESSIONS_MAX. The other tasks wait for a new session or for room in an old one.

Invariants:
- A write is resent in another session only if it was certainly not applied in the first.
- No write is sent in a session that may have expired. Suppose that its first attempt got no reply, and its retry found
  the session expired. Then nobody could tell whether the write was applied.
"""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Callable, Sequence
from typing import Final

from ddb.client import exiting
from ddb.client.aio.cleanup import send_last
from ddb.client.aio.sessions.numbering import (
    WINDOW,
    Numbered,
    Numbering,
    Request,
    Window,
    end,
    is_write,
    next_write,
    take,
)
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.steps import CLOSED, Outcome
from ddb.errors import BadRequest, DdbError, Forbidden, ReadOnly, SessionExpired
from ddb.util.clock import now

SESSIONS_MAX: Final = 32  # a client with this many usable sessions opens no more; further writes wait for room in one
# One pipeline uses at most this many sessions at a time, so that some are left for other writes.
PIPELINE_SESSIONS_MAX: Final = 16
PIPELINE_WRITES_MAX: Final = PIPELINE_SESSIONS_MAX * WINDOW
# A session that was idle for this long is replaced. A cluster that is short of sessions may expire one after twice this
# time.
UNUSED_S: Final = 30.0
GROW_PAUSE_S: Final = 1.0  # after failing to open an additional session, wait this long before trying again
OPEN: Final = {"op": "session_open"}


class SessionPool(Numbering):
    """The sessions of one client in one process."""

    def __init__(self, connections: Connections) -> None:
        super().__init__(connections)
        self._windows: list[Window] = []
        self._opener: object = None  # identifies the one call that is opening sessions, if there is one
        self._may_grow_at = 0.0
        self._closed = False

    async def begin(self, requests: Sequence[Request], timeout_s: float | None) -> list[Request]:
        """See `Numbering.begin`. It opens a session if need be, and raises the error if that fails."""
        began_at = now()
        begun: list[Request] = []

        def ready() -> bool:
            if self._closed:
                raise BadRequest(CLOSED)
            return self._take(requests, begun) or self._may_open()

        try:
            while not begun:
                with self._state.lock:
                    await self._wait_for(ready, began_at, timeout_s)
                    if begun and not (_wants_more(requests, begun) and self._may_open()):
                        break
                    self._opener = begun
                await self._open(requests, begun, self._wait_s(began_at, timeout_s))
        except ReadOnly, Forbidden:
            # The cluster opens no session, but the request itself may still be allowed. A disk that is too full for
            # sessions accepts deletes, and a read-only user can read in a transaction. So send the request without a
            # session. It is then never retried after an unknown outcome.
            return begun or list(requests)
        except BaseException:
            self._end_opening(begun)  # an interrupt may have come outside the `try` of `_open`
            end(begun)
            raise
        return begun

    def _usable(self) -> list[Window]:
        """Return the sessions that may take new writes: those not known to have expired, and used within UNUSED_S."""
        oldest_at = now() - UNUSED_S
        return [window for window in self._windows if window.used_at > oldest_at and not window.expired]

    def _take(self, requests: Sequence[Request], begun: list[Request]) -> bool:
        free = [window for window in self._usable() if window.admits(requests[0])]
        return take(requests, free[:PIPELINE_SESSIONS_MAX], begun)

    def _may_open(self) -> bool:
        count = len(self._usable())
        return self._opener is None and (not count or (count < SESSIONS_MAX and now() >= self._may_grow_at))

    async def _open(self, requests: Sequence[Request], begun: list[Request], timeout_s: float) -> None:
        """Open as many sessions as `requests` need, and close those that are no longer usable. The requests that are
        not in `begun` yet get the first sequence numbers of the new sessions."""
        with self._state.lock:
            usable = self._usable()
            old = [window for window in self._windows if window not in usable and not window.under_way]
            self._windows = [window for window in self._windows if window not in old]
        try:
            # Open all sessions in one round trip. Over a slow link, opening them one by one would use up a long
            # pipeline's time.
            needed = math.ceil(sum(map(is_write, requests[len(begun) : len(begun) + PIPELINE_WRITES_MAX])) / WINDOW)
            more = [OPEN] * (min(needed, PIPELINE_SESSIONS_MAX - len(usable)) - 1)
            wanted = [*more, *_closing(old), OPEN]
            exiting.close_at_exit(self)
            # Only one session is essential, and only if none is usable. The other requests get a single attempt.
            optional = len(wanted) if usable else len(more)
            outcomes = await self._connections.call_many(wanted, timeout_s, optional)
            replies = [outcome for outcome in (*outcomes[: len(more)], outcomes[-1]) if isinstance(outcome, dict)]
            if not replies and isinstance(outcomes[-1], DdbError):
                raise outcomes[-1]
            opened = [Window(int(reply["client"]), self._state) for reply in replies]
            with self._state.lock:
                self._windows += opened
                self._opened_at = now()
                if not self._owner.is_inherited:
                    take(requests, opened, begun)
        except DdbError:
            if not usable:
                raise
            self._may_grow_at = now() + GROW_PAUSE_S
        finally:
            self._end_opening(begun)

    def _end_opening(self, opener: object) -> None:
        with self._state.lock:
            if self._opener is opener:
                self._opener = None
            self._state.notify(1)

    def _note(self, begun: Request, outcome: Outcome) -> bool:
        if not (isinstance(begun, Numbered) and isinstance(outcome, SessionExpired)):
            return super()._note(begun, outcome)
        with self._state.lock:
            if not begun.window.expired:
                for window in self._windows:  # the cause, such as a restore or a purge, has probably ended others
                    window.expired = True
        return outcome.definite

    async def close(self) -> None:
        """Close all sessions in one round trip. Writes that still wait for a sequence number raise BadRequest."""
        with self._state.lock:
            self._closed = True
            self._state.notify()
        if requests := self._give_up():
            with contextlib.suppress(DdbError):
                await send_last(self._connections, requests)

    def _give_up(self) -> list[Request]:
        """Forget all sessions, and return the requests that close them. Returns an empty list if the client is not
        connected, because sending them would only delay the caller. The cluster then expires the sessions by itself."""
        windows = self._windows
        self._windows = []
        return (
            _closing(windows) if self._connections.cluster.state == "connected" and not self._owner.is_inherited else []
        )

    def _forget(self) -> None:
        """Hand the sessions to exiting.py, which closes them at the end of the program. The garbage collector may call
        this at any point, so it must not wait for the network."""
        if requests := self._give_up():
            exiting.close_later(self._connections.cluster, self._connections.timeout_s, requests)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():  # by then exiting.py has run, and Python may have cleared the names of any module
            self._forget()


def _wants_more(requests: Sequence[Request], begun: Sequence[Request]) -> bool:
    """Whether another session would have let more of a pipeline's `requests` begin."""
    if next_write(requests, begun) is None or not isinstance(begun[-1], Numbered):
        return False
    return len({request["client"] for request in begun}) < PIPELINE_SESSIONS_MAX


def _closing(windows: Sequence[Window]) -> list[Request]:
    return [{"op": "session_close", "client": window.client} for window in windows]
