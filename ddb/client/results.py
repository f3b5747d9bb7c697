"""The values that a client's calls return, and how they are read from replies. They are immutable. Unknown fields of a
reply are ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, Literal, Self, TypeVar

from ddb.client.values import from_wire
from ddb.errors import BadFrame
from ddb.protocol.operations import Action, properties

T = TypeVar("T")
Kind = Literal["put", "delete"]
KINDS: Final[Mapping[str, Kind]] = {"put": "put", "delete": "delete"}


@dataclass(frozen=True, slots=True)
class Item:
    """A key and its value. `rev` is the revision of the key's last put, and `created` that of the put which created
    it. `version` is 1 when the key is created, and grows by one with each put. `ttl_s` is how many seconds the
    key has left, or None if it does not expire."""

    key: str
    value: Any
    rev: int
    created: int
    version: int
    ttl_s: float | None = field(default=None, kw_only=True)


@dataclass(frozen=True, slots=True)
class FailedItem:
    """An item that a queue has set aside after this many `attempts`. `error` says why the last one failed.
    `traceback` has the end of its traceback or of a command's standard error, or is empty."""

    number: int
    value: Any
    attempts: int
    error: str
    traceback: str = field(default="", compare=False, repr=False, kw_only=True)


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put. It is true if the put was `applied`. If not, the condition did not hold and nothing changed;
    `found`, `value` and `rev` then describe the key as it is now."""

    rev: int
    applied: bool = True
    version: int | None = None
    found: bool | None = None
    value: Any = None

    def __bool__(self) -> bool:
        return self.applied


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete. It is true if a key was `deleted`. The other fields are as in PutResult."""

    deleted: int
    rev: int
    applied: bool = True
    found: bool | None = None
    value: Any = None

    def __bool__(self) -> bool:
        return self.deleted > 0


class IncrResult(int):
    """A key's value after `incr`. It prints and compares as an integer. `value` is the plain integer, and `rev` its
    revision. `ttl_s` is how many seconds the key has left, or None if it does not expire."""

    # It is not a dataclass, or `asdict` would turn it into a dictionary in a program's own records.
    __match_args__ = ("value", "rev")

    def __new__(cls, value: int, rev: int = 0, ttl_s: float | None = None) -> Self:
        return super().__new__(cls, value)

    def __init__(self, value: int, rev: int = 0, ttl_s: float | None = None) -> None:
        self.value = int(self)
        self.rev = rev
        self.ttl_s = ttl_s


@dataclass(frozen=True, slots=True)
class ScanResult:
    """A page of a scan, as of revision `rev`. `more` tells whether the range has more items."""

    items: tuple[Item, ...]
    more: bool
    rev: int

    def __iter__(self) -> Iterator[Item]:
        return iter(self.items)


@dataclass(frozen=True, slots=True)
class TxnResult:
    """Whether the conditions held (`succeeded`), and the replies of the operations that ran, in order. It is true if it
    succeeded."""

    succeeded: bool
    results: tuple[dict[str, Any], ...]
    rev: int

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True)
class Event:
    """A change reported by a watch. `kind` is "put" or "delete". A delete has no value, and version 0. Its
    `reason` is "expired" if the key's time was over. A put has `ttl_s`, the seconds that are left, if the key
    expires. In a secured cluster, `user` is the name of who made the change."""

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
    """A past change. Besides what an Event has: `at_ms` (the leader's time, in milliseconds since 1970), the leader's
    `term`, and `client`, the id of the session that wrote it, if any."""

    created: int | None
    term: int
    at_ms: int
    client: int | None = None


def _unpickle(self: Any, values: list[Any]) -> None:
    """Set the fields from a pickle. One that an earlier release has written may lack the keyword-only fields."""
    is_old = len(values) < len(fields(self))
    rest = iter(values)
    for one in fields(self):
        object.__setattr__(self, one.name, one.default if is_old and one.kw_only else next(rest))


for _class in (Item, Event, Change, FailedItem):
    _class.__setstate__ = _unpickle  # type: ignore[union-attr]  # before Python 3.11.4, `dataclass` replaces a method


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """A page of past changes. `more` tells whether there are more of them, `oldest` is the first revision that the
    cluster's history still has, and `rev` the revision at which the page was read."""

    changes: tuple[Change, ...]
    more: bool
    oldest: int
    rev: int

    def __iter__(self) -> Iterator[Change]:
        return iter(self.changes)


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """A lease: its id, its time to live and how many keys it has. `remaining_s` is only known if the leader
    answered."""

    id: int
    ttl_s: float
    keys: int
    remaining_s: float | None = None


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """A member of the cluster. Only the leader knows `alive`, `match` (the last index at which the member's log agrees
    with the leader's) and `last_heard_s`."""

    name: str
    id: str
    address: str
    role: str
    alive: bool | None = None
    match: int | None = None
    last_heard_s: float | None = None


# ------------------------------------------------------- reading replies


def read(request: Mapping[str, Any], reading: Callable[[dict[str, Any]], T], reply: dict[str, Any]) -> T:
    """Read the successful `reply` to `request`. Raises BadFrame if it is not what the protocol promises."""
    try:
        return reading(reply)
    except (KeyError, TypeError, ValueError) as error:
        failure = BadFrame(
            f"The server's answer to {request['op']!r} is not one of ddb's ({type(error).__name__}: {error}); which "
            "program is it?"
        )
        failure.definite = properties(request["op"]).action is Action.QUERY  # the server says that a write succeeded
        raise failure from error


def rev(reply: Mapping[str, Any]) -> int:
    """Read a reply that contains only a revision."""
    return int(reply["rev"])


def item(reply: Mapping[str, Any]) -> Item:
    """Read an item from a reply to `get`, or from the list of a `scan`."""
    value = from_wire(reply.get("value"))
    return Item(reply["key"], value, reply["rev"], reply["created"], reply["version"], ttl_s=reply.get("ttl"))


def found_item(reply: Mapping[str, Any]) -> Item | None:
    """Read a reply to `get`."""
    return item(reply) if reply["found"] else None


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
    return ScanResult(tuple(map(item, reply["items"])), reply["more"], reply["rev"])


def txn_result(reply: Mapping[str, Any]) -> TxnResult:
    """Read a reply to `txn`."""
    return TxnResult(reply["succeeded"], tuple(from_wire(reply["results"])), reply["rev"])


def event(message: Mapping[str, Any]) -> Event:
    """Read a message of a watch."""
    change = KINDS[message["event"]], message["key"], from_wire(message.get("value")), message["rev"]
    return Event(*change, message.get("version", 0), **_details(message))


def _details(message: Mapping[str, Any]) -> dict[str, Any]:
    return {"ttl_s": message.get("ttl"), "reason": message.get("reason"), "user": message.get("user")}


def history_page(reply: Mapping[str, Any]) -> HistoryPage:
    """Read a reply to `history`."""
    return HistoryPage(tuple(map(_change, reply["changes"])), reply["more"], reply["oldest"], reply["rev"])


def _change(record: Mapping[str, Any]) -> Change:
    base = event(record)
    more = record.get("created"), record["term"], record["at"], record.get("client")
    return Change(base.kind, base.key, base.value, base.rev, base.version, *more, **_details(record))


def leases(reply: Mapping[str, Any]) -> tuple[LeaseInfo, ...]:
    """Read a reply to `lease_list`."""
    return tuple(LeaseInfo(one["lease"], one["ttl"], one["keys"], one.get("remaining")) for one in reply["leases"])


def members(reply: Mapping[str, Any]) -> tuple[MemberInfo, ...]:
    """Read a reply to `members`."""
    return tuple(
        MemberInfo(m["name"], m["id"], m["address"], m["role"], m.get("alive"), m.get("match"), m.get("last_heard"))
        for m in reply["members"]
    )
