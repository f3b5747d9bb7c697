"""The Python client for asyncio: one method for each operation. docs/client.md shows how to use it.

Invariants:
- A write is never sent twice, unless the first attempt certainly had no effect, or repeating it is harmless.
- Every call ends within its `timeout_s`. An interrupt ends it at once and leaves the client usable.
- Background tasks only renew or revoke leases, follow watches, run callbacks, undo failed calls and, with `fail_fast`,
  monitor the cluster. `close` ends them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from os import PathLike
from typing import Any, Final

from ddb.client.aio.core import Core
from ddb.client.aio.locks.barriers import Barrier, DoubleBarrier
from ddb.client.aio.locks.locks import Election, Lock, Party, ReadLock, Semaphore, WriteLock
from ddb.client.aio.locks.once import Once
from ddb.client.aio.pipelines import Pipeline
from ddb.client.aio.queues.queues import Counter, Queue
from ddb.client.aio.replicated.replicated import Replicated
from ddb.client.aio.transactions import Attempt, transact
from ddb.client.aio.views.view import View
from ddb.client.keywords import explains_attributes, explains_keywords
from ddb.client.replicated.user_class import Migration
from ddb.client.requests import Consistency
from ddb.client.runtime.aio import opening
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.servers import ClusterView, new_cluster_view
from ddb.client.transport.timeouts import SECONDS_MAX, seconds
from ddb.security.credentials import Credentials

TIMEOUT_S: Final = 5.0  #: The default `timeout_s` of `connect`.
MEMBERS_MAX: Final = 1 << 62  # a party is a semaphore whose limit is so high that no member ever waits


@explains_keywords
def connect(
    servers: str | Sequence[str] | None = None,
    *,
    registry: str | None = None,
    credentials: str | PathLike[str] | Credentials | None = None,
    timeout_s: float = TIMEOUT_S,
    discover: bool = True,
    unreachable_s: float | None = None,
    exactly_once: bool = False,
    fail_fast: bool = False,
) -> Client:
    """Return a `Client` for the cluster at `servers`, given as "HOST:PORT,HOST:PORT" or a list of addresses.

    One address is enough, unless `discover` is False. You can pass a `registry` instead. A secured cluster requires
    `credentials`, a file created by `ddb user add` that also lists servers. The defaults come from $DDB_SERVER and
    $DDB_CREDENTIALS. If you omit the port, it is 8050 for a node and 8080 for the registry.

    `timeout_s` is the default timeout for each call. Set a shorter `unreachable_s` to fail sooner when no node is
    reachable. The client connects on first use. Raises `BadRequest` if an address is invalid or missing.

    With `exactly_once`, the client retries each write until it gets a reply, and the cluster applies it only once.

    With `fail_fast`, calls wait through a failover, but raise `NoLeader` or `Unreachable` immediately once an outage
    has lasted about 4 seconds, even in a new client. See docs/applications.md#during-an-outage.

    >>> async with connect(servers) as other:
    ...     (await other.put("city", "Oslo")).applied
    True
    """
    return Client(
        servers,
        timeout_s,
        registry=registry,
        credentials=credentials,
        discover=discover,
        unreachable_s=unreachable_s,
        exactly_once=exactly_once,
        fail_fast=fail_fast,
    )


@explains_keywords
@explains_attributes
class Client(Core):
    """A client for a cluster, returned by `connect`. Use it in an `async with` statement, or call `close`.

    A method's `timeout_s` covers the whole call, including retries. Failed calls raise `DdbError`. If
    `error.definite` is False, the write may still have been applied. A client can be shared between tasks.
    """

    @explains_keywords
    def __init__(
        self,
        servers: str | Sequence[str] | ClusterView | None = None,
        timeout_s: float = TIMEOUT_S,
        *,
        registry: str | None = None,
        credentials: str | PathLike[str] | Credentials | None = None,
        discover: bool = True,
        unreachable_s: float | None = None,
        exactly_once: bool = False,
        fail_fast: bool = False,
    ) -> None:
        """Accepts the same arguments as `connect`."""
        timeout_s = seconds(timeout_s, "timeout_s")
        if isinstance(servers, ClusterView):
            cluster = servers
        else:
            unreachable_s = SECONDS_MAX if unreachable_s is None else seconds(unreachable_s, "unreachable_s")
            cluster = new_cluster_view(servers, registry, credentials, discover, unreachable_s)
        super().__init__(Connections(cluster, timeout_s), exactly_once, fail_fast)

    # ------------------------------------------------- several at a time

    def pipeline(self, *, timeout_s: float | None = None) -> Pipeline:
        """Return a `Pipeline`, which sends many calls together.

        Calls are applied in order but not atomically: one may fail while others succeed. `timeout_s` covers the whole
        pipeline, so send about 1,000 calls at a time.

        >>> async with db.pipeline() as pipe:
        ...     for n in range(100):
        ...         _ = pipe.put(f"n/{n}", n)
        ...     last = pipe.get("n/99")
        >>> last.result.value
        99
        """
        return Pipeline(self, timeout_s)

    async def transact[T](self, function: Callable[[Attempt], Awaitable[T]], *, timeout_s: float | None = None) -> T:
        """Run `function` as a transaction and return its result.

        The function receives an `Attempt` and is retried if another client changes the data it read. Raises `Conflict`
        if time runs out after a conflict.

        >>> async def draw(tx):
        ...     left = await tx.get("left", 3) - 1
        ...     tx.put("left", left)
        ...     return left
        >>> await db.transact(draw), await db.transact(draw)
        (2, 1)
        """
        return await transact(self, function, self.timeout_s if timeout_s is None else timeout_s)

    # ------------------------------------------------------ a local copy

    @opening
    async def view(
        self,
        prefix: str,
        *,
        timeout_s: float | None = None,
        read: Consistency = "linearizable",
        fallback: Mapping[str, Any] | None = None,
    ) -> View:
        """Return a `View`: a read-only local copy of the keys under `prefix`, updated in the background.

        Use it in an `async with` statement, or keep it for the client's lifetime. Raises `TooLarge` if the prefix
        exceeds 100,000 keys or 64 MiB.

        Two options let a program start during an outage. With `read="stale"`, the view opens from any node's copy if no
        majority answers within a second. With a `fallback`, it holds those keys and values until it can load the real
        ones, instead of raising an error. The fallback also supplies the keys that a copy of unknown age lacks. Check
        `View.age_s`.

        >>> async with db.view("flags/") as flags:
        ...     written = await db.put("flags/dark", True)
        ...     await flags.wait(written.rev), flags["flags/dark"]
        (True, True)
        """
        return await View(self, prefix)._open(timeout_s, read, fallback)

    # ----------------------------------------------------------- recipes

    def lock(
        self,
        name: str,
        ttl_s: float = 10.0,
        *,
        wait_s: float | None = None,
        value: Any = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Return a `Lock`, which waiters acquire in order of arrival.

        An `async with` block waits up to `wait_s` seconds (no limit by default), then raises `NotInTime`. A long
        outage also ends the wait; see docs/python-recipes.md#outages. If the holder dies, the lock is released after
        `ttl_s` seconds. `value` identifies the holder to other clients. `on_lost` is called if the lock is lost, and
        the block's writes then raise `LockLost`; see docs/recipes.md.

        >>> async with db.lock("printer", wait_s=5, value="Ada"):
        ...     (await db.put("page", 1)).applied
        True
        """
        return Lock(self, name, ttl_s=ttl_s, wait_s=wait_s, value=value, on_lost=on_lost)

    def read_lock(
        self,
        name: str,
        ttl_s: float = 10.0,
        *,
        wait_s: float | None = None,
        value: Any = None,
        on_lost: Callable[[], object] | None = None,
    ) -> ReadLock:
        """Return a shared lock. Arguments work as in `lock`.

        >>> async with db.read_lock("ledger"), db.read_lock("ledger"):
        ...     await db.write_lock("ledger").acquire(wait_s=0)
        False
        """
        return ReadLock(self, name, ttl_s=ttl_s, wait_s=wait_s, value=value, on_lost=on_lost)

    def write_lock(
        self,
        name: str,
        ttl_s: float = 10.0,
        *,
        wait_s: float | None = None,
        value: Any = None,
        on_lost: Callable[[], object] | None = None,
    ) -> WriteLock:
        """Return the exclusive counterpart of `read_lock`. Arguments work as in `lock`.

        >>> async with db.write_lock("ledger"):
        ...     await db.read_lock("ledger").acquire(wait_s=0)
        False
        """
        return WriteLock(self, name, ttl_s=ttl_s, wait_s=wait_s, value=value, on_lost=on_lost)

    def semaphore(
        self,
        name: str,
        limit: int,
        ttl_s: float = 10.0,
        *,
        wait_s: float | None = None,
        value: Any = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Semaphore:
        """Return a `Semaphore` that allows up to `limit` concurrent holders. All clients must pass the same limit.
        Other arguments work as in `lock`.

        >>> async with db.semaphore("licences", 2), db.semaphore("licences", 2):
        ...     await db.semaphore("licences", 2).acquire(wait_s=0)
        False
        """
        return Semaphore(self, name, limit=limit, ttl_s=ttl_s, wait_s=wait_s, value=value, on_lost=on_lost)

    def election(
        self,
        name: str,
        ttl_s: float = 10.0,
        *,
        wait_s: float | None = None,
        value: Any = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Election:
        """Return an `Election`, which elects one leader among its candidates. Arguments work as in `lock`.

        >>> async with db.election("mayor", value="Ada") as election:
        ...     (await election.leader()).value
        'Ada'
        """
        return Election(self, name, ttl_s=ttl_s, wait_s=wait_s, value=value, on_lost=on_lost)

    def party(
        self, name: str, ttl_s: float = 10.0, *, value: Any = None, on_lost: Callable[[], object] | None = None
    ) -> Party:
        """Return a `Party`: a group whose members can list each other and divide up work. Arguments work as in `lock`.

        >>> async with db.party("workers", value="Ada") as party:
        ...     await party.members(), await party.share(["a", "b"])
        (['Ada'], ['a', 'b'])
        """
        return Party(self, name, limit=MEMBERS_MAX, ttl_s=ttl_s, value=value, on_lost=on_lost)

    def barrier(self, name: str, ttl_s: float | None = None) -> Barrier:
        """Return a `Barrier`, which blocks waiters while it is held.

        If a holder dies, the barrier is released after `ttl_s` seconds. Without `ttl_s`, it remains held until
        `Barrier.clear` is called.

        >>> async with db.barrier("release"):
        ...     await db.barrier("release").wait(wait_s=0)
        False
        >>> await db.barrier("release").wait()
        True
        """
        return Barrier(self, name, ttl_s)

    def double_barrier(self, name: str, count: int, ttl_s: float = 10.0) -> DoubleBarrier:
        """Return a barrier that `count` participants enter and leave together.

        >>> async with db.double_barrier("round", 1):
        ...     "everyone has arrived"
        'everyone has arrived'
        """
        return DoubleBarrier(self, name, count, ttl_s)

    def queue(
        self,
        name: str,
        *,
        attempts_max: int | None = None,
        backoff_s: float | None = None,
        time_limit_s: float | None = None,
    ) -> Queue:
        """Return a FIFO work `Queue`.

        The options apply to `Queue.take` and `Queue.work` on this object. An attempt fails if it exceeds
        `time_limit_s`. The item is retried after `backoff_s`, which doubles with each failure, up to an hour; other
        items are not blocked. After `attempts_max` attempts, the item moves to `Queue.failed`. Without `backoff_s` and
        `attempts_max`, items are retried forever: immediately with `take`, or with a one-second backoff with `work`.

        >>> async with db.queue("letters") as queue:
        ...     _ = await queue.put("to Ada")
        ...     await queue.get(wait_s=1)
        'to Ada'
        """
        return Queue(self, name, attempts_max=attempts_max, backoff_s=backoff_s, time_limit_s=time_limit_s)

    def counter(self, name: str) -> Counter:
        """Return an exactly-once counter.

        >>> async with db.counter("visits") as counter:
        ...     await counter.incr(), await counter.incr(5)
        (1, 6)
        """
        return Counter(self, name)

    async def once(
        self,
        name: str,
        job: Callable[[], object],
        *,
        every_s: float,
        overdue_s: float | None = None,
        retry: bool = False,
        ttl_s: float = 10.0,
        on_lost: Callable[[], object] | None = None,
    ) -> bool:
        """Call `job` unless the job `name` is running or has already run in this period. Returns True if this call ran
        it. Exceptions from `job` are recorded and re-raised.

        `every_s` is the shortest interval in your schedule. `ddb once` reports the job as overdue after `overdue_s`
        without a successful run (default: 1.5 periods).

        If the process running the job dies, that run is missed, unless other callers are waiting with `retry`. The job
        runs under a lock; see `lock` for `ttl_s` and `on_lost`.

        >>> async def report():
        ...     print("sent")
        >>> await db.once("report", report, every_s=3600), await db.once("report", report, every_s=3600)
        sent
        (True, False)
        """
        return await Once(self, name, every_s, retry, ttl_s, on_lost, overdue_s).run(job)

    def replicated[T](
        self,
        name: str,
        cls: type[T],
        *,
        version: int = 1,
        migrations: Sequence[Migration] = (),
        timeout_s: float | None = None,
    ) -> Replicated[T]:
        """Return a `Replicated` instance of your class `cls`, shared by all clients that use the same `name`.

        The first call initializes it with `cls()`. Increment `version` whenever the class's commands or attributes
        change, and pass `migrations` from earlier versions. `timeout_s` applies to each request or wait within a call.

        >>> import ddb
        >>> class Seats:
        ...     def __init__(self):
        ...         self.taken = {}
        ...     @ddb.command
        ...     def book(self, seat, who):
        ...         return self.taken.setdefault(seat, who) == who
        >>> seats = db.replicated("seats", Seats)
        >>> await seats.call(Seats.book, "1A", "Ada"), await seats.call(Seats.book, "1A", "Bob")
        (True, False)
        >>> await seats.read(lambda state: state.taken)
        {'1A': 'Ada'}
        """
        return Replicated(self, name, cls, version, migrations, self.timeout_s if timeout_s is None else timeout_s)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<Client of {','.join(self.servers)}{' closed' if self._cluster.closed else ''}>"
