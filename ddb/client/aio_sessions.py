"""Sessions: the cluster applies each of their writes once, however often the client sends it.

Invariants (docs/protocol.md, "Exactly once"):
- Each number of a session is used for one write. A repeated write keeps its number.
- Number N is sent only when all numbers up to N - 64 are answered, because the cluster keeps 64 replies. A write with
  a possibly large reply goes alone.
"""

from __future__ import annotations

import contextlib
import contextvars
import logging
import os
import sys
import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from ddb.client.aio_operations import Operations
from ddb.client.aio_runtime import Monitor
from ddb.errors import BadRequest, DdbError, Overloaded
from ddb.protocol import Retry, properties

_log = logging.getLogger("ddb.client")
WINDOW: Final = 64


class Numbered(dict[str, Any]):
    """A write with a session's number. It is under way until `Session.end`, or until nobody has it any more: an
    interrupt may come between `begin` and the `try` whose end would call that."""

    __slots__ = ("__weakref__",)


class Session:
    """A session, made by `Client.session`: the writes of its `async with` block are applied exactly once. It covers the
    task that entered the block, and those that it starts, until the block ends."""

    def __init__(self, db: Operations, timeout_s: float | None = None) -> None:
        self.db = db
        self._timeout_s = timeout_s
        self._client: int | None = None  # its number in the cluster
        self._process = os.getpid()
        self._state = Monitor()
        self._next = 1
        self._ended = 0
        self._under_way: weakref.WeakValueDictionary[int, Numbered] = weakref.WeakValueDictionary()
        self._alone = False  # the one under way has a reply that may be large

    @property
    def id(self) -> int:
        """The session's number in the cluster, which history shows with each write. Raises BadRequest if it is not
        open."""
        if self._client is None:
            raise BadRequest("This session is not open; use it in an `async with` statement.")
        return self._client

    @property
    def is_open(self) -> bool:
        """Whether it is open, in this process."""
        return self._client is not None and self._process == os.getpid()

    async def open(self) -> Session:
        """Open the session in the cluster."""
        if not self.is_open:
            client = int((await self.db.call({"op": "session_open"}, timeout_s=self._timeout_s))["client"])
            with self._state.lock:
                if not self.is_open:  # else another task was faster
                    self._under_way = weakref.WeakValueDictionary()
                    self._process = os.getpid()
                    self._next = 1
                    self._alone = False
                    self._client = client
        return self

    async def close(self) -> None:
        """Close the session in the cluster, which otherwise expires it after an hour. Safe to call more than once."""
        with self._state.lock:
            client = self._client if self.is_open else None
            self._client = None
            if client is None:
                return
            await self._state.wait_for(lambda: not self._under_way, self.db.timeout_s)
        try:
            await self.db.call({"op": "session_close", "client": client}, timeout_s=self._timeout_s)
        except DdbError as error:
            _log.debug("session %d is left to run out: %s", client, error)

    async def begin(self, requests: Sequence[Mapping[str, Any]], timeout_s: float | None) -> list[dict[str, Any]]:
        """Return as many of the first `requests` as may be sent now, at least one. Writes get numbers, and count as
        under way until `end`.

        Raises Overloaded if none may begin within `timeout_s`, or without it, if no other write ends for the client's
        time-out.
        """
        if self._process != os.getpid():
            raise BadRequest("This session is that of another process, from which this one was forked; open one here.")
        begun: list[dict[str, Any]] = []

        def some() -> bool:
            for request in requests:
                if not self._admits(request):
                    break
                begun.append(self._numbered(request))
            return bool(begun)

        wait_s = self.db.timeout_s if timeout_s is None else timeout_s
        try:
            with self._state.lock:
                while not await self._state.wait_for(some, wait_s, in_line=is_numbered(requests[0])):
                    ended = self._ended
                    self._ended = 0
                    if not ended or timeout_s is not None:
                        raise Overloaded(
                            f"{WINDOW} writes of this session wait for their replies. Open another session for more."
                        )
                self._state.notify(1)  # perhaps another one may begin, too
        except BaseException:
            self.end(begun)
            raise
        return begun

    def end(self, begun: Sequence[Mapping[str, Any]]) -> None:
        """The requests that `begin` returned have an outcome, or were given up."""
        with self._state.lock:
            for request in begun:
                self._under_way.pop(request.get("seq", 0), None)
            self._ended += 1
            self._state.notify(sys.maxsize if self._client is None else 1)

    def _admits(self, request: Mapping[str, Any]) -> bool:
        if not is_numbered(request):
            return True
        if self._alone or _may_reply_much(request):
            return not self._under_way
        return self._next - min(self._under_way, default=self._next) < WINDOW

    def _numbered(self, request: Mapping[str, Any]) -> dict[str, Any]:
        """Give `request` the next number if it is a write. If the session was closed meanwhile, it is sent without."""
        if self._client is None or not is_numbered(request):
            return dict(request)
        seq = self._next
        self._next += 1
        self._alone = _may_reply_much(request)
        numbered = Numbered(request, client=self._client, seq=seq)
        self._under_way[seq] = numbered
        return numbered

    async def __aenter__(self) -> Session:
        await self.open()
        _entered.set((*_entered.get(), self))
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        _leave(self)
        await self.close()


async def close_all(db: Operations, sessions: Sequence[Session], timeout_s: float) -> None:
    """Close `sessions` together, unless the last call has found no node: then the cluster forgets them by itself."""
    requests = [{"op": "session_close", "client": session.id} for session in sessions if session.is_open]
    if requests and db._known.state == "connected":
        with contextlib.suppress(DdbError):
            await db._connections.call_many(requests, timeout_s)


_entered: contextvars.ContextVar[tuple[Session, ...]] = contextvars.ContextVar("ddb_sessions", default=())
"""The sessions whose blocks the caller has entered or inherited. The innermost is the last."""


def current(db: object) -> Session | None:
    """Return the session of the client `db` in whose block the caller is, or None."""
    for session in reversed(_entered.get()):
        if session.db is db and session._client is not None:
            return session
    return None


@contextlib.contextmanager
def within(session: Session) -> Iterator[Session]:
    """A block whose writes belong to `session`. Other blocks may end within it, or go on after it."""
    _entered.set((*_entered.get(), session))
    try:
        yield session
    finally:
        _leave(session)


def _leave(session: Session) -> None:
    _entered.set(tuple(one for one in _entered.get() if one is not session))


def is_numbered(request: Mapping[str, Any]) -> bool:
    """Whether a session gives `request` a number."""
    return properties(request.get("op")).retry is Retry.IN_SESSION and "client" not in request


def _may_reply_much(request: Mapping[str, Any]) -> bool:
    """Whether the reply to a write contains values, so that it may be large."""
    return request.get("op") == "txn" or "if" in request
