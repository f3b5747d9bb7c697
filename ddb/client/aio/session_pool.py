"""The sessions that a client opens, renews and closes by itself. All its tasks share them.

A write takes a number from the first session that admits it. If none does, one task at a time opens more, up to
SESSIONS_MAX. The others wait for whichever comes first.

Invariants:
- A write begins anew in another session only if it was surely not applied in the first.
- No write goes into a session that may have expired. If its first attempt got no reply, nobody could tell whether the
  session ended before or after it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Final

from ddb.client import exiting
from ddb.client.aio.cleanup import send_last
from ddb.client.aio.numbering import WINDOW, Numbered, Numbering, Request, Window, end, is_write, next_write, take
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.steps import CLOSED, Outcome
from ddb.errors import BadRequest, DdbError, Forbidden, ReadOnly, SessionExpired
from ddb.util.clock import now

SESSIONS_MAX: Final = 32
PIPELINE_SESSIONS_MAX: Final = 16  # for one pipeline at a time, so that it leaves some to other writes
PIPELINE_WRITES_MAX: Final = PIPELINE_SESSIONS_MAX * WINDOW
UNUSED_S: Final = 30.0  # then a session is replaced; a crowded cluster keeps it for twice as long
GROW_PAUSE_S: Final = 1.0  # after a failure to open a session that a call can do without
OPEN: Final = {"op": "session_open"}


class SessionPool(Numbering):
    """The sessions of one client in one process."""

    def __init__(self, connections: Connections) -> None:
        super().__init__(connections)
        self._windows: list[Window] = []
        self._opener: object = None  # stands for the call that opens a session now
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
        except (ReadOnly, Forbidden):
            # A full disk still takes deletes, and a user who may not write can still read in a transaction. Without
            # a number, a write is sent once at most, and the cluster says whether it is allowed.
            return begun or list(requests)
        except BaseException:
            self._end_opening(begun)  # an interrupt may have come outside the `try` of `_open`
            end(begun)
            raise
        return begun

    def _usable(self) -> list[Window]:
        """The sessions that take new writes."""
        oldest_at = now() - UNUSED_S
        return [window for window in self._windows if window.used_at > oldest_at and not window.expired]

    def _take(self, requests: Sequence[Request], begun: list[Request]) -> bool:
        free = [window for window in self._usable() if window.admits(requests[0])]
        return take(requests, free[:PIPELINE_SESSIONS_MAX], begun)

    def _may_open(self) -> bool:
        count = len(self._usable())
        return self._opener is None and (not count or (count < SESSIONS_MAX and now() >= self._may_grow_at))

    async def _open(self, requests: Sequence[Request], begun: list[Request], timeout_s: float) -> None:
        """Open as many sessions as `requests` need, and close those that are no longer usable. The requests that have
        not `begun` go first in the new ones."""
        with self._state.lock:
            usable = self._usable()
            old = [window for window in self._windows if window not in usable and not window.under_way]
            self._windows = [window for window in self._windows if window not in old]
        try:
            # All in one round trip. One by one, a long pipeline would use up its time far from the cluster.
            needed = math.ceil(sum(map(is_write, requests[len(begun) : len(begun) + PIPELINE_WRITES_MAX])) / WINDOW)
            more = [OPEN] * (min(needed, PIPELINE_SESSIONS_MAX - len(usable)) - 1)
            wanted = [*more, *_closing(old), OPEN]
            exiting.close_at_exit(self)
            optional = len(wanted) if usable else len(more)  # one attempt is enough for those that the call can spare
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
                for window in self._windows:  # a restore or a change of rights ends them all
                    window.expired = True
        return outcome.definite

    async def close(self) -> None:
        """Close the sessions together. Writes that have no number yet raise BadRequest."""
        with self._state.lock:
            self._closed = True
            self._state.notify()
        if requests := self._give_up():
            with contextlib.suppress(DdbError):
                await send_last(self._connections, requests)

    def _give_up(self) -> list[Request]:
        """Forget all sessions, and return the requests that close them. If the last call has found no node, the cluster
        forgets them by itself."""
        windows = self._windows
        self._windows = []
        return (
            _closing(windows) if self._connections.cluster.state == "connected" and not self._owner.is_inherited else []
        )

    def _forget(self) -> None:
        """Leave the sessions for the end of the program. The garbage collector may call this anywhere, so it must not
        wait for the network."""
        if requests := self._give_up():
            exiting.close_later(self._connections.cluster, self._connections.timeout_s, requests)

    def __del__(self) -> None:
        self._forget()


def _wants_more(requests: Sequence[Request], begun: Sequence[Request]) -> bool:
    """Whether another session would have let more of a pipeline's `requests` begin."""
    if next_write(requests, begun) is None or not isinstance(begun[-1], Numbered):
        return False
    return len({request["client"] for request in begun}) < PIPELINE_SESSIONS_MAX


def _closing(windows: Sequence[Window]) -> list[Request]:
    return [{"op": "session_close", "client": window.client} for window in windows]
