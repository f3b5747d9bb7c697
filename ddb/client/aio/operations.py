"""The client's operations on keys, leases and members. docs/protocol.md describes each."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import Any, Final, overload

from ddb.client import requests, results
from ddb.client.aio.iterators import iterates_range
from ddb.client.aio.listings import Listing
from ddb.client.keywords import explains_keywords
from ddb.client.prefetched_leases import prefetched_in
from ddb.client.requests import Conditions, Consistency, HasId, given
from ddb.client.results import (
    DeleteResult,
    HistoryPage,
    IncrResult,
    Item,
    LeaseInfo,
    MemberInfo,
    PutResult,
    ScanResult,
    TxnResult,
)
from ddb.client.runtime.aio import Dictionary
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.timeouts import countdown
from ddb.client.values import to_wire
from ddb.errors import BadRequest, DdbError, TooLarge
from ddb.protocol.commands import SCAN_LIMIT_MAX, prefix_end

GUARDED_BATCH_KEYS: Final = 2000  # as many keys as a transaction may delete in one range


@explains_keywords
class Operations(Dictionary):
    """The methods that build a request and read its reply. They all send it through `call`."""

    def __init__(self, connections: Connections) -> None:
        self.timeout_s = connections.timeout_s  #: The default timeout for calls, in seconds.
        self._connections = connections
        self._cluster = connections.cluster

    @abstractmethod
    async def call(
        self, request: Mapping[str, Any], *, at: str | None = None, timeout_s: float | None = None, repeat: bool = False
    ) -> dict[str, Any]:
        """Send `request`, and return the reply."""

    async def _ask[T](
        self,
        request: dict[str, Any],
        read: Callable[[dict[str, Any]], T],
        timeout_s: float | None,
        at: str | None = None,
        repeat: bool = False,
    ) -> T:
        """Send `request`, and `read` the reply. Raises BadFrame if the reply violates the protocol."""
        try:
            reply = await self.call(request, at=at, timeout_s=timeout_s, repeat=repeat)
        except BadRequest as error:
            requests.explain(error)
            raise
        return results.read(request, read, reply)

    async def _list(self, request: dict[str, Any], limit: int | None, timeout_s: float | None) -> dict[str, Any]:
        """Read all pages of `request` up to `limit`, within one timeout, and join them into one reply."""
        timeout_s = self._connections.timeout_s if timeout_s is None else timeout_s
        return await Listing(self.call, request, limit).whole(timeout_s)

    # ------------------------------------------------------------- data

    async def put(
        self,
        key: str,
        value: Any,
        *,
        if_: Conditions | None = None,
        lease: int | HasId | None = None,
        ttl_s: float | None = None,
        keep_ttl: bool = False,
        repeat: bool = False,
        timeout_s: float | None = None,
    ) -> PutResult:
        """Set `key` to `value` if all conditions in `if_` hold. The result is truthy if the write was applied.

        `key` is a string of 1 to 4,096 bytes; `value` is any JSON value or bytes. The key expires after `ttl_s` seconds
        or with its `lease`. If you pass neither, any previous expiry is removed. With `keep_ttl`, an existing key keeps
        its TTL or lease, and `ttl_s` applies only to a new key.

        If the write is safe to apply twice, pass `repeat=True` to retry it until a reply arrives. A conditional put
        needs a `session` instead, because its retry would fail the condition.

        >>> (await db.put("city", "Oslo")).version
        1
        >>> if not await db.put("city", "Rome", if_={"value": "Bonn"}):
        ...     print("it is not Bonn")
        it is not Bonn
        """
        _check_repeat(repeat, if_)
        request = requests.put(key, value, if_, lease, ttl_s, keep_ttl)
        return await self._ask(request, results.put_result, timeout_s, None, repeat)

    @overload
    async def get(
        self,
        key: str,
        *,
        timeout_s: float | None = None,
        rev: int | None = None,
        read: Consistency = "linearizable",
        max_lag_s: float | None = None,
    ) -> Item | None: ...

    @overload
    async def get(
        self,
        key: str,
        default: Any,
        *,
        timeout_s: float | None = None,
        rev: int | None = None,
        read: Consistency = "linearizable",
        max_lag_s: float | None = None,
    ) -> Any: ...

    async def get(
        self,
        key: str,
        default: Any = ...,
        *,
        timeout_s: float | None = None,
        rev: int | None = None,
        read: Consistency = "linearizable",
        max_lag_s: float | None = None,
    ) -> Any:
        """Return the `Item` for `key`, or None if the key doesn't exist. If you pass `default`, return just the value
        (or `default`), like `dict.get`.

        Pass `rev` to read at a past revision; this raises `Compacted` if it is no longer available. With
        `read="stale"`, any node can serve the read from its local state, and `max_lag_s` bounds the staleness.

        >>> first = (await db.put("city", "Oslo")).rev
        >>> _ = await db.put("city", "Rome")
        >>> (await db.get("city")).value, (await db.get("city", rev=first)).value, await db.get("town")
        ('Rome', 'Oslo', None)
        >>> await db.get("visits", 0) + 1
        1
        """
        item = await self._ask(requests.get(key, rev, read, max_lag_s), results.found_item, timeout_s)
        if default is ...:
            return item
        return default if item is None else item.value

    async def delete(
        self, key: str, *, if_: Conditions | None = None, repeat: bool = False, timeout_s: float | None = None
    ) -> DeleteResult:
        """Delete `key` if all conditions in `if_` hold. The result is truthy if a key was deleted. See `put` for
        `repeat`.

        >>> _ = await db.put("city", "Oslo")
        >>> (await db.delete("city")).deleted, (await db.delete("city")).deleted
        (1, 0)
        """
        _check_repeat(repeat, if_)
        return await self._ask(requests.delete(key, if_), results.delete_result, timeout_s, None, repeat)

    async def scan(
        self,
        prefix: str | None = None,
        *,
        start: str | None = None,
        end: str | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        timeout_s: float | None = None,
        rev: int | None = None,
        read: Consistency = "linearizable",
        max_lag_s: float | None = None,
    ) -> ScanResult:
        """Return the items of a range as of one revision, sorted by key: all of them, or the first `limit`.

        Select keys by `prefix`, or from `start` (inclusive) to `end` (exclusive); the default is all keys. Without a
        `limit`, more than 100,000 keys or 64 MiB raise `TooLarge`. See `get` for `rev`, `read` and `max_lag_s`.

        >>> _ = await db.put("a/1", "x"), await db.put("a/2", "y"), await db.put("b", "z")
        >>> [(item.key, item.value) for item in await db.scan("a/", reverse=True)]
        [('a/2', 'y'), ('a/1', 'x')]
        """
        request = requests.ranged(
            "scan", prefix, start, end, rev, read, max_lag_s, reverse=reverse, keys_only=keys_only
        )
        return results.read(request, results.scan_result, await self._list(request, limit, timeout_s))

    @iterates_range
    async def scan_all(
        self,
        prefix: str | None = None,
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        rev: int | None = None,
    ) -> AsyncIterator[Item]:
        """Iterate over a range of any size, page by page. Each page shows the latest data when the loop reaches it,
        unless you pass `rev`.

        >>> await db.update({f"n/{n:04}": n for n in range(2000)})
        >>> sum([item.value async for item in db.scan_all("n/")])
        1999000
        """
        request = requests.ranged("scan", prefix, start, end, rev, reverse=reverse, keys_only=keys_only)
        async for page in self._pages(request):
            for item in page:
                yield item

    async def _pages(self, request: dict[str, Any], timeout_s: float | None = None) -> AsyncIterator[ScanResult]:
        """Read each page of the scan `request`. `timeout_s` covers all of them. A page is fetched only when the
        caller asks for it, so it includes what the caller has written meanwhile."""
        left_s = countdown(timeout_s)
        while True:
            page = await self._ask(request, results.scan_result, left_s())
            yield page
            if not (page.more and page.items):
                return
            request = requests.next_page(request, page.items[-1].key)

    async def _read(self, prefix: str, timeout_s: float | None, keys_only: bool = False) -> tuple[list[Item], int]:
        """Return all items with `prefix`, and the revision of the first page. The pages are not one snapshot: a change
        after that revision may or may not show."""
        items: list[Item] = []
        revs = []
        request = requests.ranged("scan", prefix, limit=SCAN_LIMIT_MAX, keys_only=keys_only)
        async for page in self._pages(request, timeout_s):
            items += page
            revs.append(page.rev)
        return items, revs[0]

    async def count(
        self,
        prefix: str | None = None,
        *,
        start: str | None = None,
        end: str | None = None,
        timeout_s: float | None = None,
        rev: int | None = None,
        read: Consistency = "linearizable",
        max_lag_s: float | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> int:
        """Count the keys in a range. Accepts the arguments of `scan`, except for `limit`.

        >>> _ = await db.put("a/1", "x"), await db.put("a/2", "y"), await db.put("b", "z")
        >>> await db.count("a/"), await db.count()
        (2, 3)
        """
        if limit is not None:
            raise BadRequest(
                "`count` takes no `limit`. To count all keys, write `db.count(prefix)`. To stop at the limit, write "
                f"`min(db.count(prefix), {limit!r})`, or use `db.scan(prefix, limit={limit!r}, keys_only=True)`."
            )
        request = requests.ranged("count", prefix, start, end, rev, read, max_lag_s)
        return await self._ask(request, lambda reply: int(reply["count"]), timeout_s)

    async def incr(
        self, key: str, by: int = 1, *, ttl_s: float | None = None, timeout_s: float | None = None
    ) -> IncrResult:
        """Add `by` to the integer stored at `key`. A missing key counts as 0. Raises `BadRequest` if the value is not
        an integer. `ttl_s` applies only if this call creates the key; an existing key keeps its TTL.

        >>> await db.incr("visits"), await db.incr("visits", 10)
        (1, 11)
        """
        return await self._ask(requests.incr(key, by, ttl_s), results.incr_result, timeout_s)

    async def batch(self, ops: requests.Operations, *, timeout_s: float | None = None) -> int:
        """Atomically apply a list of puts and deletes.

        Returns the resulting revision.

        >>> rev = await db.batch([{"op": "put", "key": "a", "value": 1}, {"op": "delete", "key": "b"}])
        >>> (await db.get("a")).rev == rev
        True
        """
        return await self._ask(requests.batch(ops), results.rev, timeout_s)

    async def txn(
        self,
        if_: Conditions = (),
        then: requests.Operations = (),
        else_: requests.Operations = (),
        *,
        timeout_s: float | None = None,
    ) -> TxnResult:
        """Atomically run the operations in `then` if all conditions in `if_` hold, or those in `else_` otherwise.

        The result is truthy if the conditions held.

        >>> done = await db.txn({"key": "a", "exists": False}, [{"op": "put", "key": "a", "value": 1}])
        >>> done.succeeded, done.results[0]["version"]
        (True, 1)
        """
        return await self._ask(requests.txn(if_, then, else_), results.txn_result, timeout_s)

    async def delete_prefix(self, prefix: str, *, all_keys: bool = False, timeout_s: float | None = None) -> int:
        """Delete all keys under `prefix` and return the number deleted. An empty prefix requires `all_keys`.

        Keys are deleted in batches, in key order, and `timeout_s` applies to each batch. If the call fails, repeat it
        to delete the rest. A batch that gets no reply is retried, so the count may be too low.

        >>> _ = await db.put("a/1", "x"), await db.put("a/2", "y"), await db.put("b", "z")
        >>> await db.delete_prefix("a/"), await db.count()
        (2, 1)
        """
        if not prefix and all_keys is not True:
            raise BadRequest("The prefix is empty, so this would delete all keys. To do that, pass `all_keys=True`.")
        removed = 0
        keys_max = None
        more = True
        while more:
            try:
                deleted, more = await self._delete_some(prefix, keys_max, timeout_s)
                removed += deleted
            except DdbError as error:
                # A guarded batch is a transaction, which fails instead of stopping at its size limit.
                if isinstance(error, TooLarge) and keys_max != 1:
                    keys_max = max(keys_max // 4, 1) if keys_max else GUARDED_BATCH_KEYS
                    continue
                if removed:  # an earlier step has taken effect
                    error.definite = False
                raise
        return removed

    async def _delete_some(self, prefix: str, keys_max: int | None, timeout_s: float | None) -> tuple[int, bool]:
        """Delete the first keys under `prefix`. Returns their number, and whether more are left."""
        end = None
        if keys_max is not None:
            scan = requests.columns(prefix, limit=keys_max + 1, keys_only=True)
            end = next(iter((await self._ask(scan, results.columns, timeout_s)).keys[keys_max:]), None)
        request = given(op="delete_range", prefix=prefix, end=end)
        deleted, more = await self._ask(request, lambda reply: (reply["deleted"], reply["more"]), timeout_s, None, True)
        return deleted, more or end is not None

    async def history(
        self,
        *,
        key: str | None = None,
        prefix: str | None = None,
        from_rev: int | None = None,
        to_rev: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
        versions: bool = False,
        read: Consistency = "linearizable",
        timeout_s: float | None = None,
    ) -> HistoryPage:
        """Return the past changes to `key`, to keys under `prefix`, or to all keys.

        `from_rev` and `to_rev` are inclusive. With `reverse`, the newest change comes first. `limit` works as in
        `scan`, but never splits a revision. Raises `Compacted` if `from_rev` is no longer available. With `versions`,
        the result also has each key's last versions from before `HistoryPage.oldest`, which may have gaps.

        >>> _ = await db.put("city", "Oslo"), await db.put("city", "Rome"), await db.delete("city")
        >>> [(change.kind, change.value) for change in await db.history(key="city")][-3:]
        [('put', 'Oslo'), ('put', 'Rome'), ('delete', None)]
        """
        request = given(op="history", key=key, prefix=prefix, to=to_rev, reverse=reverse or None)
        request |= given(**{"from": from_rev, "read": None if read == "linearizable" else read})
        request |= given(versions=versions or None)
        return results.read(request, results.history_page, await self._list(request, limit, timeout_s))

    # ------------------------------------------------------ as in a mapping

    @iterates_range
    async def keys(self, prefix: str | None = None) -> AsyncIterator[str]:
        """Iterate over the keys under `prefix`, as of one revision. See `items` for large ranges.

        >>> await db.update({"a": 1, "b": 2})
        >>> [key async for key in db.keys()]
        ['a', 'b']
        """
        if isinstance(prefix, str) and (prefix == "*" or prefix.endswith(("/*", ":*"))):
            raise BadRequest(
                f"`keys` takes a prefix, not a pattern. Write `keys({prefix[:-1]!r})`. If your keys really contain "
                f"that star, use `scan({prefix!r})`."
            )
        async for page in Listing(self.call, requests.columns(prefix, keys_only=True)).parts():
            for key in page.keys:
                yield key

    @iterates_range
    async def values(self, prefix: str | None = None) -> AsyncIterator[Any]:
        """Iterate over the values under `prefix`, as of one revision. See `items` for large ranges.

        >>> await db.update({"a": 1, "b": 2})
        >>> [value async for value in db.values()]
        [1, 2]
        """
        async for page in Listing(self.call, requests.columns(prefix)).parts():
            for value in page.values:
                yield value

    @iterates_range
    async def items(self, prefix: str | None = None) -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the (key, value) pairs under `prefix`, as of one revision.

        Beyond 100,000 keys or 64 MiB, it may raise `Compacted` on a busy cluster; use `scan_all` for such data.

        >>> await db.update({"a": 1, "b": 2})
        >>> [item async for item in db.items()]
        [('a', 1), ('b', 2)]
        """
        async for page in Listing(self.call, requests.columns(prefix)).parts():
            for pair in zip(page.keys, page.values, strict=True):
                yield pair

    @iterates_range
    async def children(self, prefix: str = "") -> AsyncIterator[str]:
        """Iterate over the immediate children of the directory `prefix`. Names ending in `/` are subdirectories.

        >>> await db.update({"user/1/name": "Ada", "user/1/town": "Oslo", "user/2": "Bob"})
        >>> [name async for name in db.children("user")]
        ['1/', '2']
        """
        if prefix and not prefix.endswith("/"):
            prefix += "/"
        request = requests.columns(None, start=prefix, end=prefix_end(prefix), keys_only=True)
        last = None
        more = True
        while more:
            page = await self._ask(request, results.columns, None)
            for key in page.keys:
                name, slash, _ = key[len(prefix) :].partition("/")
                if name + slash != last:
                    last = name + slash
                    yield last
                # Continue after this name. "0" is the character after "/", so "a0" skips all keys below "a/".
                request["start"] = prefix + name + ("0" if slash else "\0")
            more = page.more

    async def update(
        self, mapping: Mapping[str, Any] | Iterable[tuple[str, Any]], *, timeout_s: float | None = None
    ) -> None:
        """Atomically write all items in `mapping`.

        >>> await db.update({"a": 1, "b": 2})
        >>> await db.count()
        2
        """
        ops = [{"op": "put", "key": key, "value": to_wire(value)} for key, value in dict(mapping).items()]
        if ops:
            await self._ask({"op": "batch", "ops": ops}, results.rev, timeout_s)

    async def setdefault(self, key: str, value: Any, *, timeout_s: float | None = None) -> Any:
        """Return the value of `key`, first setting it to `value` if it doesn't exist.

        >>> await db.setdefault("city", "Oslo"), await db.setdefault("city", "Rome")
        ('Oslo', 'Oslo')
        """
        done = await self.put(key, value, if_={"exists": False}, timeout_s=timeout_s)
        return value if done else done.value

    async def pop(self, key: str, default: Any = None, *, timeout_s: float | None = None) -> Any:
        """Delete `key` and return its value, or `default` if there is no such key.

        >>> _ = await db.put("city", "Oslo")
        >>> await db.pop("city"), await db.pop("city", "none")
        ('Oslo', 'none')
        """
        done = await self.txn((), [{"op": "get", "key": key}, {"op": "delete", "key": key}], timeout_s=timeout_s)
        return done.results[0]["value"] if done.results[0]["found"] else default

    # ------------------------------------------------------------ leases

    async def leases(self, *, timeout_s: float | None = None) -> tuple[LeaseInfo, ...]:
        """List the cluster's leases.

        >>> async with db.lease(10) as lease:
        ...     lease.id in [info.id for info in await db.leases()]
        True
        """
        found: list[LeaseInfo] = []
        more = True
        left_s = countdown(self._connections.timeout_s if timeout_s is None else timeout_s)
        while more:
            request = given(op="lease_list", **{"from": found[-1].id + 1 if found else None})
            page, more = await self._ask(request, lambda reply: (results.leases(reply), reply["more"]), left_s())
            found += page
        prefetched = prefetched_in(self._cluster.cluster_id)
        return tuple(lease for lease in found if lease.keys or lease.id not in prefetched)

    async def lease_keepalive(self, lease: int, *, timeout_s: float | None = None) -> float:
        """Renew a lease by ID and return its TTL in seconds. Raises `BadRequest` if it doesn't exist."""
        request = {"op": "lease_keepalive", "lease": lease}
        return await self._ask(request, lambda reply: float(reply["ttl"]), timeout_s)

    # ---------------------------------------------------------- cluster

    async def ping(self, *, at: str | None = None, timeout_s: float | None = None) -> dict[str, Any]:
        """Ping a server and return its `node` and `time` fields. `at` selects the server."""
        return await self.call({"op": "ping"}, at=at, timeout_s=timeout_s)

    async def status(self, *, at: str | None = None, timeout_s: float | None = None) -> dict[str, Any]:
        """Return a server's status (see docs/protocol-cluster.md). `at` selects the server.

        >>> (await db.status())["role"]
        'leader'
        """
        return await self.call({"op": "status"}, at=at, timeout_s=timeout_s)

    async def members(self, *, timeout_s: float | None = None) -> tuple[MemberInfo, ...]:
        """List the cluster's members, as seen by the leader.

        >>> [(member.name, member.role) for member in await db.members()]
        [('n1', 'voter')]
        """
        return await self._ask({"op": "members"}, results.members, timeout_s)

    async def member_remove(self, name: str, *, timeout_s: float | None = None) -> int:
        """Permanently remove a member by name or ID. Returns the revision of the new configuration.

        >>> await db.member_remove("nobody")
        Traceback (most recent call last):
        ddb.errors.BadRequest: ...
        """
        return await self._ask({"op": "member_remove", "name": name}, results.rev, timeout_s)

    async def member_promote(self, name: str, *, timeout_s: float | None = None) -> int:
        """Promote the learner `name` to a voter. Returns the revision of the new configuration.

        >>> await db.member_promote("nobody")
        Traceback (most recent call last):
        ddb.errors.BadRequest: ...
        """
        return await self._ask({"op": "member_promote", "name": name}, results.rev, timeout_s)

    async def transfer(self, to: str | None = None, *, timeout_s: float | None = None) -> str:
        """Transfer leadership to the voter `to`, or to the most up-to-date voter. Returns the new leader's name."""
        return await self._ask(given(op="transfer", to=to), lambda reply: str(reply["name"]), timeout_s)

    async def snapshot(self, *, at: str | None = None, timeout_s: float | None = None) -> int:
        """Make a server write a snapshot to disk, and return its revision. `at` selects the server.

        >>> (await db.put("city", "Oslo")).rev <= await db.snapshot()
        True
        """
        return await self._ask({"op": "snapshot"}, results.rev, timeout_s, at)

    async def log(
        self,
        from_: int | None = None,
        limit: int | None = None,
        *,
        at: str | None = None,
        timeout_s: float | None = None,
    ) -> list[dict[str, Any]]:
        """Return up to `limit` entries of the replicated log, starting at index `from_`. `at` selects the server.

        >>> rev = (await db.put("city", "Oslo")).rev
        >>> (await db.log(rev, 1))[0]["command"]
        ['put', 'city', 'Oslo']
        """
        request = given(op="log", limit=limit, **{"from": from_})
        return await self._ask(request, lambda reply: list(reply["entries"]), timeout_s, at)


def _check_repeat(repeat: bool, if_: Conditions | None) -> None:
    """Raise BadRequest if a write with conditions asks to be retried. The retry would see the first attempt's
    effect."""
    if repeat and if_ is not None:
        raise BadRequest("`repeat` can't be combined with `if_`. Use a `session` to retry conditional writes.")
