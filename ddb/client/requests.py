"""The requests of the operations on keys, as docs/protocol.md describes them. Clients and pipelines send them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal, Protocol, TypedDict

from ddb.client.values import to_wire
from ddb.errors import BadRequest, DdbError
from ddb.protocol.phrases import LEASE_GRANT

IN_PYTHON: Final = {
    "`if`": "`if_`",
    "`else`": "`else_`",
    "`from`": "`from_rev`",
    "`to`": "`to_rev`",
    "`max_lag`": "`max_lag_s`",
    "`ttl`": "`ttl_s`",
    LEASE_GRANT: "`db.lease`",
}
"""Maps the protocol's names in a server's error messages to the Python client's names. `explain` replaces them."""


class Condition(TypedDict, total=False):
    """A condition for `if_`, such as `{"rev": 12}`, `{"key": "a", "exists": False}`,
    `{"key": "n", "op": "<", "value": 5}` or `{"prefix": "jobs/", "count": 0}`.

    The fields are `key`, `prefix`, `start`, `end`, `count`, `op`, `rev`, `version`, `value` and `exists`.
    See docs/protocol-data.md for their meanings.
    """

    key: str
    prefix: str
    start: str
    end: str
    count: int
    op: Literal["=", "!=", "<", ">"]
    rev: int
    version: int
    value: Any
    exists: bool


Conditions = Condition | Sequence[Condition]
"""A condition, or a sequence of conditions that must all hold."""

Operations = Mapping[str, Any] | Sequence[Mapping[str, Any]]
"""The operations of a transaction: `{"op": "put", "key": "a", "value": 1}`, or a list of such objects."""

Consistency = Literal["linearizable", "stale"]
"""The consistency of a read. "linearizable" sees every write acknowledged before the read began. "stale" reads one
node's local state without contacting the others."""


class HasId(Protocol):
    """Any object with a lease's id, such as a `Lease`."""

    @property
    def id(self) -> int:
        """The lease's id."""


def put(
    key: str,
    value: Any,
    if_: Conditions | None = None,
    lease: int | HasId | None = None,
    ttl_s: float | None = None,
    keep_ttl: bool = False,
) -> dict[str, Any]:
    """Build the request that sets a key. With `if_`, the put is applied only if all those conditions hold."""
    request = {"op": "put", "key": key, "value": to_wire(value), **leased(lease), **expiring(ttl_s, keep_ttl)}
    if if_ is not None:
        request["if"] = _conditions(if_)
    return request


def leased(lease: int | HasId | None) -> dict[str, Any]:
    """Return `{"lease": id}` to merge into a put, or `{}` if there is no lease."""
    return {} if lease is None else {"lease": lease if isinstance(lease, int) else getattr(lease, "id", lease)}


def expiring(ttl_s: float | None, keep_ttl: bool = False) -> dict[str, Any]:
    """Return the fields `ttl` and `keep_ttl`, as far as they are given, to merge into a put or an incr."""
    fields = {} if ttl_s is None else {"ttl": _ttl(ttl_s)}
    if keep_ttl:
        fields["keep_ttl"] = keep_ttl
    return fields


def _ttl(ttl_s: object) -> object:
    # The server checks the range. But JSON could not even carry a timedelta or an infinity there.
    if not isinstance(ttl_s, int | float) or not -math.inf < ttl_s < math.inf:
        raise BadRequest(f"`ttl_s` must be a number of seconds, not {ttl_s!r:.60}.")
    return ttl_s


def get(
    key: str, rev: int | None = None, read: Consistency = "linearizable", max_lag_s: float | None = None
) -> dict[str, Any]:
    """Build the request that reads a key."""
    return given(op="get", key=key, rev=rev, read=None if read == "linearizable" else read, max_lag=max_lag_s)


def delete(key: str, if_: Conditions | None = None) -> dict[str, Any]:
    """Build the request that deletes a key."""
    return given(op="delete", key=key, **{"if": None if if_ is None else _conditions(if_)})


def incr(key: str, by: int = 1, ttl_s: float | None = None) -> dict[str, Any]:
    """Build the request that adds `by` to the integer under `key`."""
    if by is None:  # the server treats null as a missing field, and would add 1
        raise BadRequest("`by` must be a whole number, not None.")
    return {"op": "incr", "key": key, "by": by, **expiring(ttl_s)}


def ranged(
    op: str,
    prefix: str | None = None,
    start: str | None = None,
    end: str | None = None,
    rev: int | None = None,
    read: Consistency = "linearizable",
    max_lag_s: float | None = None,
    *,
    limit: int | None = None,
    reverse: bool = False,
    keys_only: bool = False,
) -> dict[str, Any]:
    """Build the request that scans or counts a range of keys. `op` is "scan" or "count"."""
    how = {"read": None if read == "linearizable" else read, "max_lag": max_lag_s}
    flags = {"limit": limit, "reverse": reverse or None, "keys_only": keys_only or None}
    return given(op=op, prefix=prefix, start=start, end=end, rev=rev, **how, **flags)


def columns(prefix: str | None, **fields: Any) -> dict[str, Any]:
    """Build a scan for a caller that needs no metadata. See `ranged` for the `fields`."""
    return {**ranged("scan", prefix, **fields), "columns": True}


def next_page(request: Mapping[str, Any], last_key: str) -> dict[str, Any]:
    """Return a copy of the scan `request` that continues after `last_key`."""
    return {**request, **({"end": last_key} if request.get("reverse") else {"start": last_key + "\0"})}


def batch(ops: Operations) -> dict[str, Any]:
    """Build the request that applies puts and deletes atomically."""
    return {"op": "batch", "ops": _operations(ops)}


def txn(if_: Conditions, then: Operations, else_: Operations) -> dict[str, Any]:
    """Build the transaction that runs `then` if all conditions hold, and `else_` otherwise."""
    return {"op": "txn", "if": _conditions(if_), "then": _operations(then), "else": _operations(else_)}


def _operations(given: Operations) -> Any:
    wanted = 'An operation is an object like {"op": "get", "key": "a"}'
    return to_wire([given] if isinstance(given, Mapping) else listed(given, wanted))


def given(**fields: Any) -> dict[str, Any]:
    """The `fields` that are not None."""
    return {name: value for name, value in fields.items() if value is not None}


def _conditions(if_: Conditions) -> Any:
    return to_wire(if_ if isinstance(if_, Mapping) else listed(if_, 'A condition is an object like {"rev": 12}'))


def listed[T](given: Iterable[T], wanted: str) -> list[T]:
    """Convert `given` to a list. Raises BadRequest, beginning with the words `wanted`, if it is a string, a mapping, or
    not iterable."""
    if isinstance(given, str | bytes | Mapping) or not isinstance(given, Iterable):
        raise BadRequest(f"{wanted}, not of type {type(given).__name__}.")
    return list(given)


def with_advice(message: str) -> str:
    """The `message` of a server's error, with advice if it asks for credentials."""
    option = "`--credentials FILE`."
    return message.replace(option, f"{option} In Python, pass `credentials=FILE` to `connect`.")


def explain(error: DdbError) -> None:
    """Reword the server's `error` in place, so that it names Python's arguments (`if_`) and not the protocol's
    (`if`)."""
    for theirs, ours in IN_PYTHON.items():
        error.message = error.message.replace(theirs, ours)
    error.args = (error.message,)
