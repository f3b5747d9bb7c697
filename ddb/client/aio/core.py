"""The core of a client: the layer that pipelines and recipes build on.

It adds sessions and watches to the operations and leases. Its `close` ends all of them.
"""

from __future__ import annotations

import itertools
import logging
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from ddb.client import exiting, guards
from ddb.client.aio.cleanup import finish_undos, try_undo
from ddb.client.aio.leases import LeaseOwner
from ddb.client.aio.outages.outage_monitor import OutageMonitor
from ddb.client.aio.sessions.numbering import OF_LEASES, Numbering, Request, end, is_write
from ddb.client.aio.sessions.session_pool import SessionPool
from ddb.client.aio.sessions.sessions import Session, current
from ddb.client.aio.watch import Feed, Watch
from ddb.client.callbacks import check_function, check_result
from ddb.client.generated import cleanup as blocking_cleanup
from ddb.client.keywords import explains_keywords, refuses_folder
from ddb.client.requests import given
from ddb.client.results import Event
from ddb.client.runtime import blocks
from ddb.client.runtime.aio import Background, check_callback, opening, this_task
from ddb.client.runtime.owner import renewed_after_fork
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.servers import OF_REGISTRY, State
from ddb.client.transport.steps import CLOSED, Outcome
from ddb.client.transport.timeouts import countdown, seconds
from ddb.client.undo import GoesOn, Undo, pending
from ddb.errors import BadRequest, DdbError, LockLost
from ddb.util import real_time as time
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")
exiting.clean_up_with(blocking_cleanup)  # the cleanup at exit blocks, because the event loop is gone by then
UNDO_PAUSE_S: Final = 0.5  # the client waits this long before it resends an undo that the cluster has not served
# The client gives an undo up after this time. By then the cluster has expired the session that an undo depends on.
UNDO_MAX_S: Final = 3600.0


@explains_keywords
class Core(LeaseOwner):
    """A client without pipelines, transactions and recipes. Those take a `Core`, and `Client` creates them.

    recipe_support.py names the private members that recipes may use.
    """

    def __init__(self, connections: Connections, exactly_once: bool = False, fail_fast: bool = False) -> None:
        super().__init__(connections)
        self._exactly_once = exactly_once
        self._pool = SessionPool(connections)
        self._risky: set[object] = set()  # the writes under way that need an undo if they fail
        self._undoing: weakref.WeakSet[Background] = weakref.WeakSet()
        self._callback_watches: weakref.WeakSet[Watch] = weakref.WeakSet()  # the watches of `on_change`
        self._has_lost_callbacks = False  # True in a forked child until it has warned that `on_change` has ended
        self._was_empty: dict[str, bool] = {}  # by a queue's prefix: whether the latest take found nothing
        renewed_after_fork.add(self)
        if fail_fast:
            self._monitor = OutageMonitor(self, connections)
            self.enter(self._monitor)

    # ------------------------------------------------ requests and sessions

    async def call(
        self, request: Mapping[str, Any], *, at: str | None = None, timeout_s: float | None = None, repeat: bool = False
    ) -> dict[str, Any]:
        """Send a raw `request` (see docs/protocol.md) and return the reply.

        The request goes to the leader unless `at` specifies an address. With `repeat`, a write is retried until a reply
        arrives. Raises `DdbError` if the server returns an error.

        >>> (await db.call({"op": "put", "key": "city", "value": "Oslo"}))["version"]
        1
        """
        return await self._call(request, self._exactly_once, timeout_s, at, repeat)

    async def call_once(self, request: Mapping[str, Any], *, timeout_s: float | None = None) -> dict[str, Any]:
        """Like `call`, but applies a write exactly once, even without `exactly_once`.

        >>> (await db.call_once({"op": "incr", "key": "visits"}))["value"]
        1
        """
        return await self._call(request, True, timeout_s)

    async def _call(
        self, request: Request, once: bool, timeout_s: float | None, at: str | None = None, repeat: bool = False
    ) -> dict[str, Any]:
        """Send `request`. Inside the block of a lock, a write carries its guard."""
        if not (holds := blocks.holds_of(self)) or (sent := guards.guarded(request, holds)) is request:
            return await self._call_as_given(request, once, timeout_s, at, repeat)
        with blocks.writing(holds, this_task()):
            reply = await self._call_as_given(sent, once, timeout_s, at, repeat)
        outcome = guards.unguarded(sent, reply, is_repeated=repeat)
        if isinstance(outcome, LockLost):
            raise outcome
        return outcome

    async def _call_as_given(
        self, request: Request, once: bool, timeout_s: float | None, at: str | None, repeat: bool
    ) -> dict[str, Any]:
        self._warn_of_lost_callbacks()
        if not once and current(self) is None:
            return await self._connections.call(request, at, timeout_s, repeat)
        begun: list[Request] = []
        try:
            return await self._send(request, begun, once, timeout_s, at, repeat)
        finally:
            end(begun)

    async def _send(
        self,
        request: Request,
        begun: list[Request],
        once: bool,
        timeout_s: float | None,
        at: str | None = None,
        repeat: bool = False,
    ) -> dict[str, Any]:
        """Send `request`, with a session's sequence number if it needs one. If the session turns out to have expired
        before the write was applied, try again in a new one.

        Each numbered write is added to `begun`, and the caller must pass that list to `end`. Until then the cluster
        keeps the write's reply, so the caller can send the write again to learn its outcome.
        """
        self._warn_of_lost_callbacks()
        if once and _only_reads(request):
            return await self._connections.call(request, at, timeout_s, True)
        began_at = now()
        while (numbering := self._numbering(request, once)) is not None:
            for write in await numbering.begin([request], numbering._left_s(began_at, timeout_s)):
                begun.append(write)
                try:
                    reply = await self._connections.call(write, at, numbering._left_s(began_at, timeout_s), repeat)
                except DdbError as error:
                    if not numbering._note(write, error):
                        raise
                else:
                    numbering._note(write, reply)
                    return reply
        return await self._connections.call(request, at, self._pool._left_s(began_at, timeout_s), repeat)

    def _numbering(self, request: Request, once: bool) -> Numbering | None:
        """Choose where `request` gets its sequence number: from the session whose block the caller is in, or else from
        the client's own pool if the write must be applied `once`. Returns None if it needs no number."""
        if not is_write(request):
            return None
        session = current(self)
        if session is not None and request["op"] not in OF_LEASES and (session.is_open or not once):
            return session
        if not once:
            return None
        if self._pool._owner.is_inherited:
            self._pool = SessionPool(self._connections)
        return self._pool

    async def _call_many(self, wanted: Sequence[Request], timeout_s: float | None) -> list[Outcome]:
        """Send the requests of a pipeline. Inside the block of a lock, each write carries its guard."""
        if not (holds := blocks.holds_of(self)):
            return await self._call_all(wanted, timeout_s)
        sent = [guards.guarded(request, holds) for request in wanted]
        with blocks.writing(holds, this_task()):
            outcomes = await self._call_all(sent, timeout_s)
        return [
            outcome if isinstance(outcome, DdbError) else guards.unguarded(request, outcome)
            for request, outcome in zip(sent, outcomes, strict=True)
        ]

    async def _call_all(self, wanted: Sequence[Request], timeout_s: float | None) -> list[Outcome]:
        """Send the requests together. If writes need sequence numbers, send as many at a time as the sessions allow."""
        self._warn_of_lost_callbacks()
        if not self._exactly_once and current(self) is None:
            return await self._connections.call_many(wanted, timeout_s)
        left_s = countdown(self.timeout_s if timeout_s is None else timeout_s)
        outcomes: list[Outcome] = []
        while len(outcomes) < len(wanted):
            try:
                outcomes += await self._call_some(wanted[len(outcomes) :], left_s)
            except DdbError as error:  # no sequence number is to be had, so all remaining requests fail
                outcomes += [error] * (len(wanted) - len(outcomes))
        return outcomes

    async def _call_some(self, wanted: Sequence[Request], left_s: Callable[[], float | None]) -> list[Outcome]:
        """Send the first requests of a pipeline, as many as the sessions have room for. Returns the outcomes of those
        that are finished. The caller sends the rest again, including writes that an expired session has refused."""
        numbering = self._numbering(wanted[0], self._exactly_once)
        if numbering is None:
            plain = itertools.takewhile(lambda request: not self._numbering(request, self._exactly_once), wanted)
            return await self._connections.call_many(list(plain), left_s())
        begun = await numbering.begin(wanted, left_s())
        try:
            outcomes = await self._connections.call_many(begun, left_s())
            anew = [numbering._note(*sent) for sent in zip(begun, outcomes, strict=True)]
        finally:
            end(begun)
        first = None
        for index in reversed(range(len(begun))):
            if anew[index]:
                first = index
            elif is_write(wanted[index]) and not getattr(outcomes[index], "definite", False):
                break  # this write may have taken effect, so resending an earlier one would break the order
        return outcomes[:first]

    def session(self, *, timeout_s: float | None = None) -> Session:
        """Return a `Session` for exactly-once writes. After an idle hour or a purge, they may raise `SessionExpired`.

        >>> async with db.session():
        ...     (await db.incr("visits")).value
        1
        """
        return Session(self, timeout_s)

    # --------------------------------------------------------- changes

    @refuses_folder
    @opening
    async def watch(
        self,
        key: str | None = None,
        *,
        prefix: str | None = None,
        from_rev: int | None = None,
        timeout_s: float | None = None,
    ) -> Watch:
        """Return a `Watch` that yields changes to `key`, to keys under `prefix`, or to all keys.

        It starts at `from_rev` (default: now) and misses no changes, even if a node fails. Use it in an `async with`
        statement, or close it. Raises `Compacted` if `from_rev` is no longer available on any node.

        >>> async with db.watch(prefix="city/") as watch:
        ...     _ = await db.put("city/no", "Oslo"), await db.delete("city/no")
        ...     [(event.kind, event.key) for event in (await anext(watch), await anext(watch))]
        [('put', 'city/no'), ('delete', 'city/no')]
        """
        self._cluster.availability.require(time.monotonic())
        self._warn_of_lost_callbacks()
        if key is not None and prefix is not None:
            raise BadRequest("Watch a key or a prefix, not both.")
        timeout_s = self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s")
        if key is None:
            prefix = prefix or ""
        return await self._open_watch(Watch, given(op="watch", key=key, prefix=prefix), from_rev, timeout_s)

    async def _open_watch(
        self, kind: type[Watch], request: dict[str, Any], from_rev: int | None, timeout_s: float
    ) -> Watch:
        watch = kind(Feed(self._connections, request, from_rev, timeout_s))
        self.enter(watch)
        return await watch.start(timeout_s)

    @refuses_folder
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
        """Call `callback` in a background task for each change to `key`, to keys under `prefix`, or to all keys.
        Close the returned `Watch` to stop.

        If the callback falls so far behind that the next change has been compacted, the watch stops and `on_end`
        receives the error.

        >>> from asyncio import Event
        >>> called = Event()
        >>> async with db.on_change(lambda event: called.set(), "city"):
        ...     _ = await db.put("city", "Oslo")
        ...     await called.wait()
        True
        """
        check_callback("The callback of `on_change`", callback, 1)
        if on_end is not None:
            check_callback("`on_end`", on_end, 1)
        self._has_lost_callbacks = False  # the program is registering its callbacks again, so it needs no warning
        watch = await self.watch(key=key, prefix=prefix, from_rev=from_rev, timeout_s=timeout_s)
        self._callback_watches.add(watch)
        return watch._start_callbacks(callback, on_end)

    # ----------------------------------------------------------- forks

    def _renew(self) -> None:
        """After a fork, forget what the tasks of the parent were doing."""
        self._has_lost_callbacks |= any(not watch._feed.closed for watch in self._callback_watches)
        self._callback_watches.clear()
        self._risky.clear()

    def _warn_of_lost_callbacks(self) -> None:
        """Warn once in a forked child that its `on_change` callbacks have ended. Without the warning, a cache that such
        a callback updates would silently go stale."""
        if self._has_lost_callbacks:
            with self._state.lock:
                is_first, self._has_lost_callbacks = self._has_lost_callbacks, False
            if is_first:
                _log.warning(
                    "on_change callbacks no longer run in this forked process. Call on_change again after the fork, "
                    "for example in gunicorn's post_fork hook."
                )

    # ------------------------------------------- undoing what a call has left

    def _begin_risk(self, write: object) -> None:
        """Let `close` wait for a `write` that needs an undo if it fails. Raises BadRequest if the client is closed."""
        with self._state.lock:
            if self._closing:
                raise BadRequest(CLOSED)
            self._risky.add(write)

    def _end_risk(self, write: object) -> None:
        """Let `close` stop waiting for `write`, which has either finished or been handed to an undo."""
        with self._state.lock:
            self._risky.discard(write)
            self._state.notify()

    def _undo(self, requests: Sequence[Request], risk: str, goes_on: GoesOn = bool) -> Background:
        """Send the `requests` of an `Undo` in a background task, until they are answered."""
        undo = Undo(self._cluster, self.timeout_s, requests, risk, goes_on)
        exiting.register()
        left_s = countdown(UNDO_MAX_S)

        async def work(background: Background) -> None:
            await try_undo(self._connections, undo)
            while undo.is_pending and left_s():
                await background.sleep(UNDO_PAUSE_S)
                await try_undo(self._connections, undo)
            undo.give_up("The cleanup request timed out.")
            end(requests)

        background = Background(work, "ddb-undo", cleans_up=True)
        with self._state.lock:
            self._undoing.add(background)
        return background

    # ------------------------------------------------------- its own state

    @property
    def state(self) -> State:
        """The connection state. It is "connected" if the last request was served, "suspended" before the first request
        or while reconnecting, and "lost" after a call gives up."""
        return self._cluster.state

    def on_state(self, callback: Callable[[State], object]) -> Callable[[], None]:
        """Call `callback` with the new `state` whenever it changes. It runs in the task that detected the change.
        Returns a function that unregisters the callback.

        >>> async with connect(servers) as other:
        ...     forget = other.on_state(print)
        ...     await other.count()
        connected
        0
        """
        check_function("The callback of `on_state`", callback, 1)

        @blocks.without_guards()
        def tell(state: State) -> None:
            check_result("The callback", callback(state))

        callbacks = self._cluster.on_state
        callbacks.append(tell)
        return lambda: callbacks.remove(tell) if tell in callbacks else None

    @property
    def servers(self) -> tuple[str, ...]:
        """All known addresses, starting with those passed to `connect`, followed by discovered ones."""
        return self._cluster.servers

    @property
    def given(self) -> tuple[str, ...]:
        """The addresses passed to `connect`, including any "registry=HOST:PORT". Use these rather than `servers` to
        create another client."""
        if self._cluster.registry is None:
            return tuple(self._cluster.given)
        return (*self._cluster.given, OF_REGISTRY + self._cluster.registry)

    async def close(self) -> None:
        """Close the client's watches, tasks and connections, and revoke its leases, releasing its locks immediately.

        If no node responds, it gives up after about two seconds. Safe to call more than once.

        >>> other = connect(servers)
        >>> await other.lock("printer").acquire()
        True
        >>> await other.close()
        >>> await db.lock("printer").holders()
        []
        """
        closables = self._begin_closing()
        self._cluster.availability.resume_monitor = None  # data may be at stake, so the cleanup doesn't fail fast
        try:
            with self._state.lock:
                await self._state.wait_for(lambda: not self._risky, self.timeout_s)
            await finish_undos(self._connections, pending(self._cluster))
            await self._end_leases()
            await self._pool.close()
        finally:
            self._cluster.closed = True
            for closable in closables:
                await closable.close()
            with self._state.lock:
                undoing = list(self._undoing)
            for background in undoing:
                await background.stop()
            await self._late_releases.close()
            await self._starter.close()
            await self._connections.close()


def _only_reads(request: Request) -> bool:
    """Whether `request` is a transaction without writes. It needs no session, because repeating it does no harm."""
    if request.get("op") != "txn":
        return False
    branches = (request.get("then", ()), request.get("else", ()))
    if not all(isinstance(branch, list | tuple) for branch in branches):
        return False
    return all(isinstance(one, dict) and one.get("op") == "get" for branch in branches for one in branch)
