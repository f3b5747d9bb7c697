"""The values that a client's calls return, and how they are read from replies. They are immutable. Unknown fields of a
reply are ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from numbers import Number
from typing import Any, Final, Literal, NamedTuple, NoReturn, Self

from ddb.client.values import from_reply, from_wire
from ddb.errors import BadFrame
from ddb.protocol.operations import Action, properties

Kind = Literal["put", "delete"]
KINDS: Final[Mapping[str, Kind]] = {"put": "put", "delete": "delete"}


def is_no_value[C: type](advice: str) -> Callable[[C], C]:
    """Make a class that wraps a value raise TypeError, with `advice`, if a program tests it for truth or compares it
    with a value. Python would answer both without looking at the wrapped value."""

    def decorate(cls: Any) -> Any:
        def refuse(self: object) -> NoReturn:
            raise TypeError(f"{cls.__name__} has no truth value. {advice}")

        def checked(compare: Callable[[object, object], bool]) -> Callable[[object, object], bool]:
            def check(self: object, other: object) -> bool:
                if other.__class__ is not cls and isinstance(other, str | Number | bytes | bytearray | list | dict):
                    raise TypeError(f"{cls.__name__} can't be compared with {type(other).__name__}. {advice}")
                return compare(self, other)

            return check

        cls.__bool__ = refuse
        for name in ("__eq__", "__lt__", "__le__", "__gt__", "__ge__"):
            setattr(cls, name, checked(getattr(cls, name)))
        return cls

    return decorate


@is_no_value(
    "For the stored value, pass a default, as in `db.get(key, False)`, or use `item.value`. To test whether the key "
    "exists, write `item is not None`."
)
@dataclass(frozen=True, slots=True)
class Item:
    """A key and its value. `rev` is the revision of the last write, and `created` is the revision that created the key.
    `version` starts at 1 and increases with each write. `ttl_s` is the remaining TTL in seconds, or None."""

    key: str
    value: Any
    rev: int
    created: int
    version: int
    ttl_s: float | None = field(default=None, kw_only=True)


@dataclass(frozen=True, slots=True)
class FailedItem:
    """A queue item that has exhausted its `attempts`. `error` describes the last failure. `traceback` contains the end
    of the traceback or of the command's standard error, if any."""

    number: int
    value: Any
    attempts: int
    error: str
    traceback: str = field(default="", compare=False, repr=False, kw_only=True)


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put; truthy if it was `applied`. If a condition failed, nothing was written, and `found`, `value`
    and `rev` describe the key's current state."""

    rev: int
    applied: bool = True
    version: int | None = None
    found: bool | None = None
    value: Any = None

    def __bool__(self) -> bool:
        return self.applied


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete; truthy if a key was `deleted`. See `PutResult` for the other fields."""

    deleted: int
    rev: int
    applied: bool = True
    found: bool | None = None
    value: Any = None

    def __bool__(self) -> bool:
        return self.deleted > 0


class IncrResult(int):
    """The result of `Client.incr`, which is an `int`. `value` is the new value and `rev` is its revision. `ttl_s` is
    the remaining TTL in seconds, or None."""

    # It is not a dataclass, or `asdict` would turn it into a dictionary in a program's own records.
    __match_args__ = ("value", "rev")

    def __new__(cls, value: int, rev: int = 0, ttl_s: float | None = None) -> Self:
        return super().__new__(cls, value)

    def __init__(self, value: int, rev: int = 0, ttl_s: float | None = None) -> None:
        self.value = int(self)
        self.rev = rev
        self.ttl_s = ttl_s


@is_no_value("Use its `items`, as in `if result.items:`.")
@dataclass(frozen=True, slots=True)
class ScanResult:
    """The `items` of a scan, as of revision `rev`; iterable. `more` is true if `limit` has left some out."""

    items: tuple[Item, ...]
    more: bool
    rev: int

    def __iter__(self) -> Iterator[Item]:
        """Iterate over `items`."""
        return iter(self.items)


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of `Client.txn`; truthy if the conditions held (`succeeded`). `results` contains one reply per
    executed operation, in order."""

    succeeded: bool
    results: tuple[dict[str, Any], ...]
    rev: int

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True)
class Event:
    """A change reported by a watch. `kind` is "put" or "delete". Deletes have no value and version 0; `reason` is
    "expired" if the TTL ran out. For puts, `ttl_s` is the remaining TTL, if any. In a secured cluster, `user`
    identifies who made the change."""

    kind: Kind
    key: str
    value: Any
    rev: int
    version: int
    ttl_s: float | None = field(default=None, kw_only=True)
    reason: str | None = field(default=None, kw_only=True)
    user: str | None = field(default=None, kw_only=True)


@dataclass(frozen=True, slots=True)
class Change(Event):
    """A past change. Extends `Event` with `at_ms` (the leader's Unix time in milliseconds), the leader's `term`, and
    `client` (the writer's session ID, if any)."""

    created: int | None
    term: int
    at_ms: int
    client: int | None = None


@is_no_value("Use its `changes`, as in `if page.changes:`.")
@dataclass(frozen=True, slots=True)
class HistoryPage:
    """Past `changes`, as of revision `rev`; iterable. `more` is true if `limit` has left some out. `oldest` is the
    revision from which the history is complete."""

    changes: tuple[Change, ...]
    more: bool
    oldest: int
    rev: int

    def __iter__(self) -> Iterator[Change]:
        """Iterate over `changes`."""
        return iter(self.changes)


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """A lease's ID, TTL and number of keys. `remaining_s` is set only if the reply came from the leader."""

    id: int
    ttl_s: float
    keys: int
    remaining_s: float | None = None


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """A cluster member. Only the leader reports `alive`, `last_heard_s` and `match` (the highest log index replicated
    to the member)."""

    name: str
    id: str
    address: str
    role: str
    alive: bool | None = None
    match: int | None = None
    last_heard_s: float | None = None


class Columns(NamedTuple):
    """The `keys` of a page and their `values`, for callers that need no `Item`. See `ScanResult` for the rest."""

    keys: list[str]
    values: list[Any]
    more: bool
    rev: int


# ------------------------------------------------------- reading replies


def read[T](request: Mapping[str, Any], reading: Callable[[dict[str, Any]], T], reply: dict[str, Any]) -> T:
    """Read the successful `reply` to `request`. Raises BadFrame if it is not what the protocol promises."""
    try:
        return reading(reply)
    except (KeyError, TypeError, ValueError) as error:
        failure = BadFrame(
            f"The server's answer to {request['op']!r} is not one of ddb's reply formats ({type(error).__name__}: "
            f"{error}). Check that the address points to a ddb server."
        )
        failure.definite = properties(request["op"]).action is Action.QUERY  # the server says that a write succeeded
        raise failure from error


def rev(reply: Mapping[str, Any]) -> int:
    """Read a reply that contains only a revision."""
    return int(reply["rev"])


# A frozen dataclass is slow to build, because it must get around its own `__setattr__` for each field. It takes a third
# of the time to fill in an ordinary object with the same slots, and then to change its class.
class _UnfrozenItem:
    __slots__ = Item.__slots__


class _UnfrozenEvent:
    __slots__ = Event.__slots__


def _item(reply: Mapping[str, Any], value: Any) -> Item:
    """Read an item from a reply to `get`, or from the list of a `scan`. Its `value` is already decoded."""
    made: Any = _UnfrozenItem()
    made.key = reply["key"]
    made.value = value
    made.rev = reply["rev"]
    made.created = reply["created"]
    made.version = reply["version"]
    made.ttl_s = reply.get("ttl")
    made.__class__ = Item
    return made  # type: ignore[no-any-return]


def found_item(reply: Mapping[str, Any]) -> Item | None:
    """Read a reply to `get`."""
    return _item(reply, from_reply(reply.get("value"))) if reply["found"] else None


def put_result(reply: Mapping[str, Any]) -> PutResult:
    """Read a reply to `put`."""
    current = (reply.get("found"), from_wire(reply.get("value")))
    return PutResult(reply["rev"], reply.get("applied", True), reply.get("version"), *current)


def delete_result(reply: Mapping[str, Any]) -> DeleteResult:
    """Read a reply to `delete`."""
    current = (reply.get("found"), from_wire(reply.get("value")))
    return DeleteResult(reply.get("deleted", 0), reply["rev"], reply.get("applied", True), *current)


def incr_result(reply: Mapping[str, Any]) -> IncrResult:
    """Read a reply to `incr`."""
    return IncrResult(reply["value"], reply["rev"], reply.get("ttl"))


def scan_result(reply: Mapping[str, Any]) -> ScanResult:
    """Read a reply to `scan`."""
    return ScanResult(tuple(map(_item, reply["items"], _values(reply))), reply["more"], reply["rev"])


def columns(reply: Mapping[str, Any]) -> Columns:
    """Read a reply to a `scan` with `columns`."""
    keys = reply["keys"]
    values = from_reply(reply["values"]) if "values" in reply else [None] * len(keys)
    if len(values) != len(keys):
        raise ValueError("the lists of keys and values differ in length")
    return Columns(keys, values, reply["more"], reply["rev"])


def _values(reply: Mapping[str, Any]) -> list[Any]:
    """The values of the items in a reply to `scan`. They may be shared with `reply`, so read each reply only once."""
    values: list[Any] = from_reply([row.get("value") for row in reply["items"]])
    return values


def txn_result(reply: Mapping[str, Any]) -> TxnResult:
    """Read a reply to `txn`."""
    return TxnResult(reply["succeeded"], tuple(from_wire(reply["results"])), reply["rev"])


def event(message: Mapping[str, Any]) -> Event:
    """Read a message of a watch."""
    made: Any = _UnfrozenEvent()
    made.kind = KINDS[message["event"]]
    made.key = message["key"]
    made.value = from_reply(message.get("value"))
    made.rev = message["rev"]
    made.version = message.get("version", 0)
    made.ttl_s = message.get("ttl")
    made.reason = message.get("reason")
    made.user = message.get("user")
    made.__class__ = Event
    return made  # type: ignore[no-any-return]


def history_page(reply: Mapping[str, Any]) -> HistoryPage:
    """Read a reply to `history`."""
    return HistoryPage(tuple(map(_change, reply["changes"])), reply["more"], reply["oldest"], reply["rev"])


def _change(record: Mapping[str, Any]) -> Change:
    base = event(record)
    more = record.get("created"), record["term"], record["at"], record.get("client")
    details: dict[str, Any] = {"ttl_s": base.ttl_s, "reason": base.reason, "user": base.user}
    return Change(base.kind, base.key, base.value, base.rev, base.version, *more, **details)


def leases(reply: Mapping[str, Any]) -> tuple[LeaseInfo, ...]:
    """Read a reply to `lease_list`."""
    return tuple(LeaseInfo(one["lease"], one["ttl"], one["keys"], one.get("remaining")) for one in reply["leases"])


def members(reply: Mapping[str, Any]) -> tuple[MemberInfo, ...]:
    """Read a reply to `members`."""
    return tuple(
        MemberInfo(m["name"], m["id"], m["address"], m["role"], m.get("alive"), m.get("match"), m.get("last_heard"))
        for m in reply["members"]
    )
