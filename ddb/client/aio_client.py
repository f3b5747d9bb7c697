"""The Python client for asyncio: one method for each operation. docs/client.md shows how to use it.

Invariants:
- A write is never sent twice, unless the first attempt surely did nothing, or doing it twice does no harm.
- Every call ends within its `timeout_s`. An interrupt ends it at once and leaves the client usable.
- The only tasks are those that keep leases alive, follow watches and run callbacks. `close` ends them.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable, Mapping, Sequence
from os import PathLike
from typing import Any, Final, TypeVar, Unpack

from ddb.client import aio_sessions
from ddb.client.aio_barriers import Barrier, DoubleBarrier
from ddb.client.aio_connections import Connections
from ddb.client.aio_leases import CLOSE_S, Lease, end_all
from ddb.client.aio_operations import Operations
from ddb.client.aio_queues import Counter, Queue
from ddb.client.aio_recipes import Election, Lock, Options, Party, ReadLock, Semaphore, WriteLock
from ddb.client.aio_runtime import Monitor, opening
from ddb.client.aio_sessions import Session
from ddb.client.aio_transactions import Attempt, Attempts, Pipeline
from ddb.client.aio_watch import Feed, Watch
from ddb.client.clock import seconds
from ddb.client.requests import given, next_page
from ddb.client.results import Event
from ddb.client.retry import CLOSED, Outcome
from ddb.client.servers import OF_REGISTRY, Knowledge, State, know
from ddb.clock import now
from ddb.errors import BadRequest, DdbError
from ddb.security.credentials import Credentials

__all__ = ["TIMEOUT_S", "Client", "connect", "next_page"]

T = TypeVar("T")

TIMEOUT_S: Final = 5.0
MEMBERS_MAX: Final = 1 << 62  # a party has no limit


def connect(
    servers: str | Sequence[str] | None = None,
    *,
    registry: str | None = None,
    credentials: str | PathLike[str] | Credentials | None = None,
    timeout_s: float = TIMEOUT_S,
    discover: bool = True,
    unreachable_s: float | None = None,
) -> Client:
    """Return a client of the cluster whose nodes are at `servers`: "HOST:PORT,HOST:PORT", or a list of such addresses.

    One node is enough, because the client learns the others from it. It uses a learnt address only if the same cluster
    answers there, and none if `discover` is False. Instead of `servers`, you can name the `registry`. A secured cluster
    wants `credentials`: a file that `ddb user add` has written, which names servers, too. Without arguments,
    $DDB_SERVER and $DDB_CREDENTIALS count, as on the command line.

    A call takes at most `timeout_s` if it doesn't say otherwise. If no node can be reached at all, it gives up after
    `unreachable_s`, which is `timeout_s` when not given. Nothing is sent before the first call. Raises BadRequest if an
    address is wrong or missing.

    >>> async with connect(servers) as other:
    ...     (await other.put("city", "Oslo")).applied
    True
    """
    patience_s = timeout_s if unreachable_s is None else unreachable_s
    return Client(
        servers, timeout_s, registry=registry, credentials=credentials, discover=discover, unreachable_s=patience_s
    )


class Client(Operations):
    """A client of a cluster, made by `connect`. Use it in an `async with` statement, or `close` it.

    Every method takes `timeout_s`, the seconds that the whole call may take, and raises a `DdbError` if it fails.
    `error.definite` is False if a write may have been done nevertheless. Any number of tasks may share a client.
    """

    def __init__(
        self,
        servers: str | Sequence[str] | Knowledge | None,
        timeout_s: float = TIMEOUT_S,
        *,
        registry: str | None = None,
        credentials: str | PathLike[str] | Credentials | None = None,
        discover: bool = True,
        unreachable_s: float = TIMEOUT_S,
    ) -> None:
        """The arguments are those of `connect`."""
        self.timeout_s = seconds(timeout_s, "timeout_s")
        if isinstance(servers, Knowledge):
            known = servers
        else:
            known = know(servers, registry, credentials, discover, seconds(unreachable_s, "unreachable_s"))
        super().__init__(Connections(known, self.timeout_s))
        self._known = known
        self._state = Monitor()
        self._closables: weakref.WeakSet[Watch | Lease] = weakref.WeakSet()
        self._kept: set[Lease] = set()  # alive
        self._closing = False  # nothing can `enter` any more
        self.idle_sessions: list[Session] = []  # of queues and counters, which use them one after the other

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
        """Return an iterator of the changes of `key`, of all keys with `prefix`, or of all keys.

        It gets every change from now on, or from revision `from_rev` on, also if the node that it asks fails. Use it in
        an `async with` statement, or `close` it. Raises Compacted if no node has the changes since `from_rev` any more.

        >>> async with db.watch(prefix="city/") as watch:
        ...     _ = await db.put("city/no", "Oslo"), await db.delete("city/no")
        ...     [(event.kind, event.key) for event in (await anext(watch), await anext(watch))]
        [('put', 'city/no'), ('delete', 'city/no')]
        """
        if key is not None and prefix is not None:
            raise BadRequest("Watch a key or a prefix, not both.")
        patience_s = self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s")
        request = given(op="watch", key=key, prefix=prefix or "" if key is None else None)
        watch = Watch(Feed(self._connections, request, from_rev, patience_s))
        self.enter(watch)
        return await watch.start(patience_s)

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
        """Call `callback` with each change of `key`, of all keys with `prefix`, or of all keys, in a task of its own.
        Close the watch that this returns to end it.

        A callback that is much too slow misses changes that the cluster no longer keeps. Then the calls end, and
        `on_end` gets the error.

        >>> from asyncio import Event
        >>> called = Event()
        >>> async with db.on_change(lambda event: called.set(), "city"):
        ...     _ = await db.put("city", "Oslo")
        ...     await called.wait()
        True
        """
        watch = await self.watch(key, prefix=prefix, from_rev=from_rev, timeout_s=timeout_s)
        return watch.tell(callback, on_end)

    # ------------------------------------------------- several at a time

    def pipeline(self, *, timeout_s: float | None = None) -> Pipeline:
        """Return a pipeline. It collects calls and sends them together when its block ends. They take effect in their
        order, but it is no transaction: one may fail while others succeed.

        >>> async with db.pipeline() as pipe:
        ...     for n in range(100):
        ...         _ = pipe.put(f"n/{n}", n)
        ...     last = pipe.get("n/99")
        >>> last.result.value
        99
        """
        return Pipeline(self, timeout_s)

    async def _call_many(self, wanted: Sequence[Mapping[str, Any]], timeout_s: float | None) -> list[Outcome]:
        """Send the requests of a pipeline. In a session's block, send as many at a time as the session allows."""
        session = aio_sessions.current(self)
        if session is None:
            return await self._connections.call_many(wanted, timeout_s)
        end_s = now() + (self.timeout_s if timeout_s is None else seconds(timeout_s, "timeout_s"))
        outcomes: list[Outcome] = []
        while len(outcomes) < len(wanted):
            try:
                some = await session.begin(wanted[len(outcomes) :], max(end_s - now(), 0.0))
            except DdbError as error:  # no more of them can begin
                outcomes += [error] * (len(wanted) - len(outcomes))
                break
            try:
                outcomes += await self._connections.call_many(some, max(end_s - now(), 0.0))
            finally:
                session.end(some)
        return outcomes

    def transaction(self, *, timeout_s: float | None = None) -> Attempts:
        """Return a loop of attempts at a transaction. What the block writes is only done if nothing that it read has
        changed. Otherwise the block runs again, after a short random pause. Don't leave the loop by `break` or
        `return`. Raises Conflict if `timeout_s` is over.

        >>> _ = await db.put("left", 3)
        >>> async for attempt in db.transaction():
        ...     async with attempt as tx:
        ...         tx.put("left", await tx.get("left") - 1)
        >>> (await db.get("left")).value
        2
        """
        return Attempts(self, self.timeout_s if timeout_s is None else timeout_s)

    async def transact(self, function: Callable[[Attempt], Awaitable[T]], *, timeout_s: float | None = None) -> T:
        """Run `function` as a transaction, and return what it returned. It gets the transaction as its argument, and is
        called again if somebody else changed what it read. Raises Conflict if `timeout_s` is over.

        >>> async def draw(tx):
        ...     left = await tx.get("left", 3) - 1
        ...     tx.put("left", left)
        ...     return left
        >>> await db.transact(draw), await db.transact(draw)
        (2, 1)
        """
        async for attempt in self.transaction(timeout_s=timeout_s):
            async with attempt as tx:
                done = await function(tx)
        return done

    def session(self, *, timeout_s: float | None = None) -> Session:
        """Return a session: every write in its `async with` block is done exactly once, even if the client must send it
        again. It holds for the task that enters the block, and for the tasks that it starts, until the block ends. A
        write raises SessionExpired if the session was unused for an hour.

        >>> async with db.session():
        ...     (await db.incr("visits")).value
        1
        """
        return Session(self, timeout_s)

    def idle_session(self) -> Session:
        """Take one of the `idle_sessions`, or a new one. The caller puts it back there."""
        with self._state.lock:
            return self.idle_sessions.pop() if self.idle_sessions else self.session()

    @opening
    async def lease(
        self, ttl_s: float, *, on_lost: Callable[[], object] | None = None, timeout_s: float | None = None
    ) -> Lease:
        """Return a new lease. Keys that are put with it are deleted if nobody keeps it alive for `ttl_s` seconds.

        An `async with` block keeps it alive from a task of its own, and ends it with the block. If the client can't
        reach the cluster for so long that the lease may have ended, it calls `on_lost` in that task.

        >>> async with db.lease(10) as lease:
        ...     _ = await db.put("here", "I am", lease=lease)
        ...     (await db.get("here")).value
        'I am'
        >>> await db.get("here")
        """
        asked_s = now()
        request = {"op": "lease_grant", "ttl": ttl_s}
        lease = await self._ask(request, lambda reply: int(reply["lease"]), timeout_s)
        return Lease(self, lease, ttl_s, asked_s, on_lost)

    # ----------------------------------------------------------- recipes

    def lock(self, name: str, ttl_s: float = 10.0, **options: Unpack[Options]) -> Lock:
        """Return a lock, which one program at a time can hold, in the order of asking.

        Its `async with` block waits for the lock, at most `wait_s` seconds, and then raises NotInTime. If the holder
        dies, the lock is free after `ttl_s`. Others see `value`. A lock can be lost, and `on_lost` is then called:
        docs/recipes.md shows how to use `guard` and `token`.

        >>> async with db.lock("printer", wait_s=5, value="Ada") as lock:
        ...     (await db.put("page", 1, if_=lock.guard)).applied
        True
        """
        return Lock(self, name, 1, ttl_s, **options)

    def read_lock(self, name: str, ttl_s: float = 10.0, **options: Unpack[Options]) -> ReadLock:
        """Return a lock that many programs can hold at a time, but not while somebody holds the `write_lock` of the
        same name. The arguments are those of `lock`.

        >>> async with db.read_lock("ledger"), db.read_lock("ledger"):
        ...     await db.write_lock("ledger").acquire(wait_s=0)
        False
        """
        return ReadLock(self, name, 1, ttl_s, **options)

    def write_lock(self, name: str, ttl_s: float = 10.0, **options: Unpack[Options]) -> WriteLock:
        """Return a lock that excludes everybody else who holds it or the `read_lock` of the same name. The arguments
        are those of `lock`.

        >>> async with db.write_lock("ledger"):
        ...     await db.read_lock("ledger").acquire(wait_s=0)
        False
        """
        return WriteLock(self, name, 1, ttl_s, **options)

    def semaphore(self, name: str, limit: int, ttl_s: float = 10.0, **options: Unpack[Options]) -> Semaphore:
        """Return a lock that `limit` programs can hold at a time. All must give the same limit. The other arguments are
        those of `lock`.

        >>> async with db.semaphore("licences", 2), db.semaphore("licences", 2):
        ...     await db.semaphore("licences", 2).acquire(wait_s=0)
        False
        """
        return Semaphore(self, name, limit, ttl_s, **options)

    def election(self, name: str, ttl_s: float = 10.0, **options: Unpack[Options]) -> Election:
        """Return an election. One of those who `campaign` leads, and everybody can `observe` who. The arguments are
        those of `lock`.

        >>> async with db.election("mayor", value="Ada") as election:
        ...     (await election.leader()).value
        'Ada'
        """
        return Election(self, name, 1, ttl_s, **options)

    def party(
        self, name: str, ttl_s: float = 10.0, *, value: Any = None, on_lost: Callable[[], object] | None = None
    ) -> Party:
        """Return a party, whose members know of each other, and can share work. Others see `value`.

        >>> async with db.party("workers", value="Ada") as party:
        ...     await party.members(), await party.share(["a", "b"])
        (['Ada'], ['a', 'b'])
        """
        return Party(self, name, MEMBERS_MAX, ttl_s, value=value, on_lost=on_lost)

    def barrier(self, name: str, ttl_s: float | None = None) -> Barrier:
        """Return a barrier. While anybody holds it, others wait. With `ttl_s` it falls if its holder dies.

        >>> async with db.barrier("release"):
        ...     await db.barrier("release").wait(wait_s=0)
        False
        >>> await db.barrier("release").wait()
        True
        """
        return Barrier(self, name, ttl_s)

    def double_barrier(self, name: str, count: int, ttl_s: float = 10.0) -> DoubleBarrier:
        """Return a barrier that `count` participants enter together and leave together.

        >>> async with db.double_barrier("round", 1):
        ...     "all are here"
        'all are here'
        """
        return DoubleBarrier(self, name, count, ttl_s)

    def queue(self, name: str) -> Queue:
        """Return a queue. Each item goes to one consumer, first in, first out.

        >>> async with db.queue("letters") as queue:
        ...     _ = await queue.put("to Ada")
        ...     await queue.get(wait_s=1)
        'to Ada'
        """
        return Queue(self, name)

    def counter(self, name: str) -> Counter:
        """Return a counter, to which each addition is counted exactly once.

        >>> async with db.counter("visits") as counter:
        ...     await counter.incr(), await counter.incr(5)
        (1, 6)
        """
        return Counter(self, name)

    # ------------------------------------------------------- its own state

    @property
    def state(self) -> State:
        """ "connected" if the last request was served, "suspended" while the client looks for a node, as it does before
        its first request, and "lost" after it gave up a call."""
        return self._known.state

    def on_state(self, callback: Callable[[State], object]) -> Callable[[], None]:
        """Call `callback` with the new `state` whenever that changes, in the task whose call noticed. Returns a
        function that removes the callback.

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
        """The known addresses: those given, then those learnt."""
        return self._known.servers

    @property
    def given(self) -> tuple[str, ...]:
        """The addresses that were given, with "registry=HOST:PORT". Pass these on to another client, and not `servers`:
        it would trust the learnt ones without asking which cluster answers there."""
        known = self._known
        return (*known.given, *([] if known.registry is None else [OF_REGISTRY + known.registry]))

    def enter(self, closable: Watch | Lease) -> None:
        """Close `closable` together with the client. Raises BadRequest if the client is closed."""
        with self._state.lock:
            if self._closing:
                raise BadRequest(CLOSED)
            self._closables.add(closable)

    async def close(self) -> None:
        """End all watches, tasks and connections of this client. End its leases, too, so that others get its locks at
        once. May be called twice.

        >>> other = connect(servers)
        >>> await other.lock("printer").acquire()
        True
        >>> await other.close()
        >>> await db.lock("printer").holders()
        []
        """
        with self._state.lock:
            self._closing = True
            closables = list(self._closables)
            self._closables.clear()
        try:
            await end_all(self, list(self._kept), CLOSE_S)
            await aio_sessions.close_all(self, self.idle_sessions, CLOSE_S)
        finally:
            self._known.closed = True
            for closable in closables:
                await closable.close()
            await self._connections.close()

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<Client of {','.join(self.servers)}{' closed' if self._known.closed else ''}>"
