"""A session that a program opens for a block: the cluster applies each of its writes once, however often the client
sends it. numbering.py numbers the writes.
"""

from __future__ import annotations

import contextvars
import logging
from collections.abc import Sequence

from ddb.client.aio.operations import Operations
from ddb.client.aio.sessions.numbering import Numbering, Request, Window, end, take
from ddb.client.runtime.owner import Owner
from ddb.errors import BadRequest, DdbError
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")


class Session(Numbering):
    """A session, returned by `Client.session`. Writes in its `async with` block are applied exactly once. It covers
    the task that entered the block, and those that it starts, until the block ends."""

    def __init__(self, db: Operations, timeout_s: float | None = None) -> None:
        super().__init__(db._connections)
        self.db = db  #: The `Client` that created this session.
        self._timeout_s = timeout_s
        self._window: Window | None = None  # None unless the session is open

    @property
    def id(self) -> int:
        """The session ID, recorded in the history with each write. Raises `BadRequest` if the session is not open."""
        if self._window is None:
            raise BadRequest("This session is not open; use it in an `async with` statement.")
        return self._window.client

    @property
    def is_open(self) -> bool:
        """Whether the session is open."""
        return self._window is not None and not self._owner.is_inherited

    async def open(self) -> Session:
        """Open the session if it isn't already open. An `async with` statement calls this for you."""
        if not self.is_open:
            client = int((await self.db.call({"op": "session_open"}, timeout_s=self._timeout_s))["client"])
            with self._state.lock:
                if not self.is_open:  # another task may have opened it meanwhile
                    self._owner = Owner()
                    self._window = Window(client, self._state)
        return self

    async def close(self) -> None:
        """Close the session. Otherwise it expires after an hour of inactivity. Safe to call more than once."""
        with self._state.lock:
            window = self._window if self.is_open else None
            self._window = None
            if window is None:
                return
            self._state.notify()
            if not await self._state.wait_for(lambda: not window.under_way, self.db.timeout_s):
                return  # leave the session open for the unfinished write, which may be putting a queue's item back
        try:
            await self.db.call({"op": "session_close", "client": window.client}, timeout_s=self._timeout_s)
        except DdbError as error:
            _log.debug("could not close session %d; leaving it to expire: %s", window.client, error)

    async def begin(self, requests: Sequence[Request], timeout_s: float | None) -> list[Request]:
        """See `Numbering.begin`. Returns an empty list if the session was closed meanwhile."""
        begun: list[Request] = []
        try:
            with self._state.lock:
                await self._wait_for(
                    lambda: not self._window or take(requests, [self._window], begun), now(), timeout_s
                )
        except BaseException:
            end(begun)
            raise
        return begun

    async def __aenter__(self) -> Session:
        await self.open()
        _entered.set((*_entered.get(), self))
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        _entered.set(tuple(one for one in _entered.get() if one is not self))
        await self.close()


_entered: contextvars.ContextVar[tuple[Session, ...]] = contextvars.ContextVar("ddb_sessions", default=())
"""The sessions whose blocks the caller has entered or inherited. The innermost is the last."""


def current(db: object) -> Session | None:
    """Return the session of the client `db` in whose block the caller is, or None."""
    for session in reversed(_entered.get()):
        if session.db is db and session._window is not None:
            return session
    return None
