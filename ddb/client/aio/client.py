"""The Python client for asyncio: one method for each operation. docs/client.md shows how to use it.

Invariants:
- A write is never sent twice, unless the first attempt certainly had no effect, or repeating it is harmless.
- Every call ends within its `timeout_s`. An interrupt ends it at once and leaves the client usable.
- Background tasks only renew or revoke leases, follow watches, run callbacks and undo failed calls. `close` ends them.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from os import PathLike
from typing import Any, Final, TypeVar, Unpack

from ddb.client.aio.barriers import Barrier, DoubleBarrier
from ddb.client.aio.core import Core
from ddb.client.aio.locks import Election, Lock, Options, Party, ReadLock, Semaphore, WriteLock
from ddb.client.aio.once import Once
from ddb.client.aio.queues import Counter, Queue
from ddb.client.aio.replicated import Replicated
from ddb.client.aio.transactions import Attempt, Attempts, Pipeline
from ddb.client.aio.view import View
from ddb.client.keywords import explains_keywords
from ddb.client.replicated.user_class import Migration
from ddb.client.requests import next_page
from ddb.client.runtime.aio import opening
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.servers import ClusterView, new_cluster_view
from ddb.client.transport.timeouts import SECONDS_MAX, seconds
from ddb.errors import BadRequest
from ddb.security.credentials import Credentials

__all__ = ["TIMEOUT_S", "Client", "connect", "next_page"]

T = TypeVar("T")

TIMEOUT_S: Final = 5.0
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
) -> Client:
    """Return a client of the cluster whose nodes are at `servers`: "HOST:PORT,HOST:PORT", or a list of such addresses.

    One node is enough, because the client learns the others from it. It uses a learnt address only if the same cluster
    answers there, and none if `discover` is False. Instead of `servers`, you can name the `registry`. A secured cluster
    requires `credentials`: a file written by `ddb user add`, which also lists servers. Without arguments, the client
    uses $DDB_SERVER and $DDB_CREDENTIALS, as the command line does.

    `timeout_s` is the default timeout of a call. A call waits for its whole timeout even if no node can be reached at
    all, unless you give a shorter `unreachable_s`. Nothing is sent before the first call. Raises BadRequest if an
    address is invalid or missing.

    With `exactly_once`, the client retries each write until it is answered, and the cluster applies it only once. So a
    program does not notice that a node fails, as long as a majority serves within `timeout_s`. The client opens, renews
    and closes the sessions for this by itself.

    >>> async with connect(servers) as other:
    ...     (await other.put("city", "Oslo")).applied
    True
    """
    if unreachable_s is None:
        unreachable_s = SECONDS_MAX
    return Client(
        servers,
        timeout_s,
        registry=registry,
        credentials=credentials,
        discover=discover,
        unreachable_s=unreachable_s,
        exactly_once=exactly_once,
    )


@explains_keywords
class Client(Core):
    """A client of a cluster, made by `connect`. Use it in an `async with` statement, or `close` it.

    A method's `timeout_s` limits the whole call, retries included. A call that fails raises a `DdbError`. If
    `error.definite` is False, the write may still have been applied. Any number of tasks may share a client.
    """

    @explains_keywords
    def __init__(
        self,
        servers: str | Sequence[str] | ClusterView | None,
        timeout_s: float = TIMEOUT_S,
        *,
        registry: str | None = None,
        credentials: str | PathLike[str] | Credentials | None = None,
        discover: bool = True,
        unreachable_s: float = TIMEOUT_S,
        exactly_once: bool = False,
    ) -> None:
        """The arguments are those of `connect`."""
        timeout_s = seconds(timeout_s, "timeout_s")
        if isinstance(servers, ClusterView):
            cluster = servers
        else:
            cluster = new_cluster_view(
                servers, registry, credentials, discover, seconds(unreachable_s, "unreachable_s")
            )
        super().__init__(Connections(cluster, timeout_s), exactly_once)

    # ------------------------------------------------- several at a time

    def pipeline(self, *, timeout_s: float | None = None) -> Pipeline:
        """Return a pipeline. It collects calls and sends them together when its block ends. They take effect in order,
        but a pipeline is not a transaction: one call may fail while others succeed. `timeout_s` covers the whole
        pipeline, so send about 1,000 calls at a time.

        >>> async with db.pipeline() as pipe:
        ...     for n in range(100):
        ...         _ = pipe.put(f"n/{n}", n)
        ...     last = pipe.get("n/99")
        >>> last.result.value
        99
        """
        return Pipeline(self, timeout_s)

    def transaction(self, *, timeout_s: float | None = None) -> Attempts:
        """Return an iterator of attempts at a transaction. The block's writes are applied only if nothing that it read
        has changed. Otherwise the block runs again, after a short random pause. Don't leave the loop with `break` or
        `return`. Raises Conflict if no attempt commits within `timeout_s`.

        >>> _ = await db.put("left", 3)
        >>> async for attempt in db.transaction():
        ...     async with attempt as tx:
        ...         tx.put("left", await tx.get("left") - 1)
        >>> (await db.get("left")).value
        2
        """
        return Attempts(self, self.timeout_s if timeout_s is None else timeout_s)

    async def transact(self, function: Callable[[Attempt], Awaitable[T]], *, timeout_s: float | None = None) -> T:
        """Run `function` as a transaction, and return its result. It receives the transaction as its argument, and is
        called again if another client changed what it read. Raises Conflict if no attempt commits within `timeout_s`.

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
                if inspect.iscoroutine(done):
                    done.close()
                    raise BadRequest(
                        "The function returned a coroutine, so nothing was written. Use the client of ddb.aio, and "
                        "make sure that each coroutine is awaited."
                    )
        return done

    # ------------------------------------------------------ a local copy

    @opening
    async def view(self, prefix: str, *, timeout_s: float | None = None) -> View:
        """Return a read-only mapping of all keys with `prefix` to their values, which stays current in the background.

        Reading it never waits for the network. Use it in an `async with` statement, or keep it for as long as the
        client. Raises TooLarge if the prefix has more than 100,000 keys or 64 MiB.

        >>> async with db.view("flags/") as flags:
        ...     written = await db.put("flags/dark", True)
        ...     await flags.wait(written.rev), flags["flags/dark"]
        (True, True)
        """
        return await View(self, prefix)._open(timeout_s)

    # ----------------------------------------------------------- recipes

    def lock(self, name: str, ttl_s: float = 10.0, **options: Unpack[Options]) -> Lock:
        """Return a lock that one program can hold at a time. Waiters get it first come, first served.

        Its `async with` block waits up to `wait_s` seconds for the lock, and then raises NotInTime. If the holder dies,
        the lock is released after `ttl_s`. Other clients can read `value`. If the holder loses the lock, `on_lost` is
        called. docs/recipes.md shows how to protect writes with `guard` and `token`.

        >>> async with db.lock("printer", wait_s=5, value="Ada") as lock:
        ...     (await db.put("page", 1, if_=lock.guard)).applied
        True
        """
        return Lock(self, name, 1, ttl_s, **options)

    def read_lock(self, name: str, ttl_s: float = 10.0, **options: Unpack[Options]) -> ReadLock:
        """Return a shared lock. Many programs can hold it at once, but not while one holds the `write_lock` of the same
        name. The arguments are those of `lock`.

        >>> async with db.read_lock("ledger"), db.read_lock("ledger"):
        ...     await db.write_lock("ledger").acquire(wait_s=0)
        False
        """
        return ReadLock(self, name, 1, ttl_s, **options)

    def write_lock(self, name: str, ttl_s: float = 10.0, **options: Unpack[Options]) -> WriteLock:
        """Return an exclusive lock. While it is held, no other program can hold it or the `read_lock` of the same name.
        The arguments are those of `lock`.

        >>> async with db.write_lock("ledger"):
        ...     await db.read_lock("ledger").acquire(wait_s=0)
        False
        """
        return WriteLock(self, name, 1, ttl_s, **options)

    def semaphore(self, name: str, limit: int, ttl_s: float = 10.0, **options: Unpack[Options]) -> Semaphore:
        """Return a lock that up to `limit` programs can hold at once. They must all pass the same limit. The other
        arguments are those of `lock`.

        >>> async with db.semaphore("licences", 2), db.semaphore("licences", 2):
        ...     await db.semaphore("licences", 2).acquire(wait_s=0)
        False
        """
        return Semaphore(self, name, limit, ttl_s, **options)

    def election(self, name: str, ttl_s: float = 10.0, **options: Unpack[Options]) -> Election:
        """Return an election. Candidates `campaign`, one of them leads, and any client can `observe` the leader. The
        arguments are those of `lock`.

        >>> async with db.election("mayor", value="Ada") as election:
        ...     (await election.leader()).value
        'Ada'
        """
        return Election(self, name, 1, ttl_s, **options)

    def party(
        self, name: str, ttl_s: float = 10.0, *, value: Any = None, on_lost: Callable[[], object] | None = None
    ) -> Party:
        """Return a party: a group whose members can list each other and share work. Other clients can read `value`.

        >>> async with db.party("workers", value="Ada") as party:
        ...     await party.members(), await party.share(["a", "b"])
        (['Ada'], ['a', 'b'])
        """
        return Party(self, name, MEMBERS_MAX, ttl_s, value=value, on_lost=on_lost)

    def barrier(self, name: str, ttl_s: float | None = None) -> Barrier:
        """Return a barrier. While any program holds it, the others wait. With `ttl_s`, it is released that many
        seconds after its holder dies. Without, it stays held until a program calls `clear`.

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

    def queue(
        self,
        name: str,
        *,
        attempts_max: int | None = None,
        backoff_s: float | None = None,
        time_limit_s: float | None = None,
    ) -> Queue:
        """Return a queue. Each item goes to one consumer, first in, first out.

        The options hold for the attempts of this object's `take` and `work`. An attempt fails if it lasts longer than
        `time_limit_s`. After a failure, the item waits for `backoff_s` while others go on, and twice as long after each
        further failure, up to an hour. After `attempts_max` attempts it is set aside, for `Queue.failed`. Without these
        two, it is tried for ever: at once after `take`, and with a backoff of one second after `work`.

        >>> async with db.queue("letters") as queue:
        ...     _ = await queue.put("to Ada")
        ...     await queue.get(wait_s=1)
        'to Ada'
        """
        return Queue(self, name, attempts_max=attempts_max, backoff_s=backoff_s, time_limit_s=time_limit_s)

    def counter(self, name: str) -> Counter:
        """Return a counter that applies each increment exactly once.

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
        """Call `job`, unless a program has already run the job `name` in this period or is running it now. Returns
        whether this call ran it. An exception of `job` is recorded and raised.

        `every_s` is the shortest gap in your schedule. `ddb once` reports the job as overdue after `overdue_s` without
        a success, by default after one and a half periods.

        Call this from the scheduler of each host. If the program that runs the job dies, the run is missed. With
        `retry`, the other programs wait for its end, and one of them makes another attempt if it dies. The job runs
        under a lock, and `ttl_s` and `on_lost` work as in `lock`.

        >>> async def report():
        ...     print("sent")
        >>> await db.once("report", report, every_s=3600), await db.once("report", report, every_s=3600)
        sent
        (True, False)
        """
        return await Once(self, name, every_s, retry, ttl_s, on_lost, overdue_s).run(job)

    def replicated(
        self,
        name: str,
        cls: type[T],
        *,
        version: int = 1,
        migrations: Sequence[Migration] = (),
        timeout_s: float | None = None,
    ) -> Replicated[T]:
        """Return the object called `name`, of your own class `cls`. All programs that use this name share its state.

        Its first call creates it as `cls()`. Raise `version` whenever the commands or attributes of the class change,
        and list `migrations` from the earlier versions. `timeout_s` limits each request and each wait of a call.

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
