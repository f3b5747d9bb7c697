"""The core of a client: the layer that pipelines and recipes build on.

It adds sessions and watches to the operations and leases. Its `close` ends all of them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ddb.client.aio_connections import Connections
from ddb.client.aio_leases import CLOSE_S, LeaseOwner, end_all
from ddb.client.aio_runtime import opening
from ddb.client.aio_sessions import Session, close_all, current, is_numbered
from ddb.client.aio_watch import Feed, Watch
from ddb.client.clock import seconds
from ddb.client.requests import given
from ddb.client.results import Event
from ddb.client.retry import Outcome
from ddb.client.servers import OF_REGISTRY, State
from ddb.clock import now
from ddb.errors import BadRequest, DdbError


class Core(LeaseOwner):
    """A client without pipelines, transactions and recipes. Those take a `Core`, and `Client` creates them."""

    def __init__(self, connections: Connections) -> None:
        super().__init__(connections)
        self.idle_sessions: list[Session] = []  # queues and counters borrow these

    # ------------------------------------------------ requests and sessions

    async def call(
        self, request: Mapping[str, Any], *, at: str | None = None, timeout_s: float | None = None, repeat: bool = False
    ) -> dict[str, Any]:
        """Send a raw `request`, as described in docs/protocol.md, and return the server's reply.

        The request goes to the leader, or only to the address `at`. An unknown operation is treated like a write. With
        `repeat`, a write is retried until it is answered. Raises a DdbError if the server replies with an error.

        >>> (await db.call({"op": "put", "key": "city", "value": "Oslo"}))["version"]
        1
        """
        session = current(self)
        if session is None or not is_numbered(request):
            return await self._connections.call(request, at, timeout_s, repeat)
        began_s = time.monotonic()
        (numbered,) = await session.begin([request], timeout_s)
        try:
            left_s = None if timeout_s is None else max(began_s + timeout_s - time.monotonic(), 0.0)
            return await self._connections.call(numbered, at, left_s)
        finally:
            session.end([numbered])

    async def _call_many(self, wanted: Sequence[Mapping[str, Any]], timeout_s: float | None) -> list[Outcome]:
        """Send the requests of a pipeline. In a session's block, send as many at a time as the session allows."""
        session = current(self)
        if session is None:
            return await self._connections.call_many(wanted, timeout_s)
        end_s = now() + (self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s"))
        outcomes: list[Outcome] = []
        while len(outcomes) < len(wanted):
            try:
                some = await session.begin(wanted[len(outcomes) :], max(end_s - now(), 0.0))
            except DdbError as error:  # the session can't start any more of them
                outcomes += [error] * (len(wanted) - len(outcomes))
                break
            try:
                outcomes += await self._connections.call_many(some, max(end_s - now(), 0.0))
            finally:
                session.end(some)
        return outcomes

    def session(self, *, timeout_s: float | None = None) -> Session:
        """Return a session. Every write in its `async with` block is applied exactly once, even if the client must
        retry it. The session covers the task that enters the block, and the tasks that it starts, until the block ends.
        A write raises SessionExpired if the session has been idle for an hour.

        >>> async with db.session():
        ...     (await db.incr("visits")).value
        1
        """
        return Session(self, timeout_s)

    def idle_session(self) -> Session:
        """Borrow one of the `idle_sessions`, or create one. The caller must append it to that list afterwards."""
        with self._state.lock:
            return self.idle_sessions.pop() if self.idle_sessions else self.session()

    # --------------------------------------------------------- changes

    @opening
    async def watch(
        self,
        key: str | None = None,
        *,
        prefix: str | None = None,
        from_rev: int | None = None,
        timeout_s: float | None = None,
    ) -> Watch:
        """Return an iterator over the changes to `key`, to all keys with `prefix`, or to all keys.

        It yields every change from now on, or from revision `from_rev` on, even if the node that serves it fails. Use
        it in an `async with` statement, or `close` it. Raises Compacted if no node still has the changes since
        `from_rev`.

        >>> async with db.watch(prefix="city/") as watch:
        ...     _ = await db.put("city/no", "Oslo"), await db.delete("city/no")
        ...     [(event.kind, event.key) for event in (await anext(watch), await anext(watch))]
        [('put', 'city/no'), ('delete', 'city/no')]
        """
        if key is not None and prefix is not None:
            raise BadRequest("Watch a key or a prefix, not both.")
        timeout_s = self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s")
        if key is None:
            prefix = prefix or ""
        request = given(op="watch", key=key, prefix=prefix)
        watch = Watch(Feed(self._connections, request, from_rev, timeout_s))
        self.enter(watch)
        return await watch.start(timeout_s)

    @opening
    async def on_change(
        self,
        callback: Callable[[Event], object],
        key: str | None = None,
        *,
        prefix: str | None = None,
        from_rev: int | None = None,
        timeout_s: float | None = None,
        on_end: Callable[[DdbError], object] | None = None,
    ) -> Watch:
        """Call `callback` in a background task for each change to `key`, to all keys with `prefix`, or to all keys. To
        stop the calls, close the watch that this returns.

        If the callback falls so far behind that the cluster no longer has the next change, the calls stop and `on_end`
        receives the error.

        >>> from asyncio import Event
        >>> called = Event()
        >>> async with db.on_change(lambda event: called.set(), "city"):
        ...     _ = await db.put("city", "Oslo")
        ...     await called.wait()
        True
        """
        watch = await self.watch(key, prefix=prefix, from_rev=from_rev, timeout_s=timeout_s)
        return watch.tell(callback, on_end)

    # ------------------------------------------------------- its own state

    @property
    def state(self) -> State:
        """The state of the connection to the cluster. It is "connected" if the last request was served, "suspended"
        before the first request and while the client looks for a node, and "lost" after a call gave up."""
        return self._known.state

    def on_state(self, callback: Callable[[State], object]) -> Callable[[], None]:
        """Call `callback` with the new `state` whenever it changes. It runs in the task whose call noticed the change.
        Returns a function that removes the callback.

        >>> async with connect(servers) as other:
        ...     forget = other.on_state(print)
        ...     await other.count()
        connected
        0
        """
        callbacks = self._known.on_state
        callbacks.append(callback)
        return lambda: callbacks.remove(callback) if callback in callbacks else None

    @property
    def servers(self) -> tuple[str, ...]:
        """All known addresses: first those passed to `connect`, then those that the client has learnt."""
        return self._known.servers

    @property
    def given(self) -> tuple[str, ...]:
        """The addresses passed to `connect`, including any "registry=HOST:PORT". Give another client these rather than
        `servers`, or it will trust the learnt addresses without checking which cluster answers there."""
        if self._known.registry is None:
            return tuple(self._known.given)
        return (*self._known.given, OF_REGISTRY + self._known.registry)

    async def close(self) -> None:
        """Close this client's watches, tasks and connections. Also revoke its leases, so that its locks are released at
        once. Safe to call more than once.

        >>> other = connect(servers)
        >>> await other.lock("printer").acquire()
        True
        >>> await other.close()
        >>> await db.lock("printer").holders()
        []
        """
        closables = self._begin_closing()
        try:
            await end_all(self, list(self._kept), CLOSE_S)
            await close_all(self, self.idle_sessions, CLOSE_S)
        finally:
            self._known.closed = True
            for closable in closables:
                await closable.close()
            await self._connections.close()


def known_ids(db: Core) -> Sequence[Any]:
    """The ids of the cluster of `db` and of its nodes. A tool that contacts a learnt address itself needs them, to
    check that the same cluster answers there."""
    return db._known.ids
