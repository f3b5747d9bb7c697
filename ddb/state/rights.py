"""Rights: which keys a request touches, and what a user may do with them.

A right applies to all keys that begin with a prefix. `r` allows reading them, and `rw` allows writing them, too. There
is no right to write without reading, because replies to writes reveal versions and values. The right `admin` allows
everything, and `metrics` allows only reading the metrics. These two are given for the empty prefix.

`needs` lists the keys that a command touches. It examines the command and not the client's request,
because the command is what gets executed. So the check and the execution can't interpret a request differently.

Invariants:
- A command that `needs` does not know is refused.
- A range is allowed only if one prefix covers all of it. Nothing is filtered, so no reply depends on hidden keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from ddb.errors import Forbidden
from ddb.protocol.commands import prefix_end
from ddb.protocol.grammar import KEY, ON_QUEUES, OP, Command, is_sure_put
from ddb.protocol.operations import OPERATIONS, Who
from ddb.protocol.queue_keys import queue_prefix

READ: Final = "r"
WRITE: Final = "rw"
ADMIN: Final = "admin"  # valid only for the empty prefix
METRICS: Final = "metrics"  # valid only for the empty prefix

_NEEDED: Final[Mapping[Who, tuple[str, ...]]] = {
    Who.ANYONE: (),
    Who.USERS: (),  # these operations touch no key, and `status` hides figures about all keys from users
    Who.OWNER: (),  # state/kv.py restricts a user to its own sessions and leases
    Who.WRITERS: (WRITE,),
    Who.MONITORS: (METRICS,),
    Who.ADMINISTRATORS: (ADMIN,),
}
"""The rights needed for an operation that names no keys, by who may use that operation."""


class Range(NamedTuple):
    """The keys from `start` up to but not including `end` (None: no upper bound). `writes` says whether a command
    writes these keys or only reads them."""

    start: str
    end: str | None
    writes: bool = False


def needs(command: Command) -> Iterator[Range | str]:
    """Yield what a user needs for `command`: each `Range` of keys that it touches, or the name of a right.

    The names are ADMIN, METRICS and WRITE, where WRITE means the right to write under any prefix. Raises Forbidden if
    there is no rule for the command.
    """
    match command:
        case ["get", key]:
            yield _key(key)
        case ["scan" | "count" | "history" | "watch", {"start": start, "end": end}]:
            yield Range(start, end)
        case ["at", _, read]:
            yield from needs(read)
        case ["put", key, _, *options] | ["delete", key, *options]:
            yield _key(key, writes=True)
            for option in options:
                yield from _conditions(option.get("if", ()))
        case ["incr", key, *_]:
            yield _key(key, writes=True)
        case ["delete_range", start, end]:
            yield Range(start, end, writes=True)
        case ["batch", commands]:
            for part in commands:
                yield from needs(part)
        case ["txn", conditions, then, otherwise]:
            yield from _conditions(conditions)
            for part in (*then, *otherwise):
                yield from needs(part)
        case [op, name, *_] if op in ON_QUEUES:
            yield Range(queue_prefix(name), prefix_end(queue_prefix(name)), writes=True)
        case ["once", *_, inner]:  # no other wrapper may stand inside of an `as`
            yield from needs(inner)
        case [op, *_] if op in OPERATIONS and OPERATIONS[op].who in _NEEDED:
            yield from _NEEDED[OPERATIONS[op].who]
        case _:
            raise Forbidden(f"There is no rule about who may do {command[OP]!r:.50}, so only administrators may.")


def _conditions(conditions: Iterable[dict[str, Any]]) -> Iterator[Range]:
    for condition in conditions:
        yield _key(condition["key"]) if "key" in condition else Range(condition["start"], condition["end"])


def _key(key: str, writes: bool = False) -> Range:
    return Range(key, key + "\0", writes)


@dataclass(frozen=True, slots=True)
class Rights:
    """The rights of one user. `by_prefix` maps each key prefix to a right, for example `{"jobs/": "rw"}`."""

    by_prefix: Mapping[str, str]
    readable: tuple[str, ...] = field(init=False, repr=False, compare=False)  # the prefixes that the user may read
    writable: tuple[str, ...] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        allowed = {"": WRITE} if self.is_admin else self.by_prefix
        object.__setattr__(self, "readable", tuple(one for one in allowed if allowed[one] in (READ, WRITE)))
        object.__setattr__(self, "writable", tuple(one for one in allowed if allowed[one] == WRITE))

    @property
    def is_admin(self) -> bool:
        """Whether the user has the right `admin`, which allows every operation on every key."""
        return self.by_prefix.get("") == ADMIN

    def check(self, command: Command) -> None:
        """Raise Forbidden if `command` is not allowed."""
        # Fast path: most commands get or put one key and are allowed, which can be checked without building ranges.
        if command[OP] == "get" and command[KEY].startswith(self.readable):
            return
        if is_sure_put(command) and command[KEY].startswith(self.writable):
            return
        self._check_needs(command)

    def _check_needs(self, command: Command) -> None:
        if self.is_admin:
            return
        for need in needs(command):
            if isinstance(need, str):
                if need == self.by_prefix.get("") or (need == WRITE and WRITE in self.by_prefix.values()):
                    continue
                if need == WRITE:
                    raise Forbidden("You may write nothing, so a session or a lease would be of no use to you.")
                raise Forbidden(f"Only administrators may do {command[OP]!r}.")
            if not self.cover(need):
                raise Forbidden(
                    f"You may not {'write' if need.writes else 'read'} {_shown(need)}; an administrator can allow it "
                    "with `ddb user allow`."
                )

    def cover(self, range: Range) -> bool:
        """Whether the user may read all keys in `range`, or write them if `range.writes`. A single prefix must cover
        the whole range; two adjacent prefixes don't add up."""
        start, end, writes = range
        if self.is_admin or (end is not None and end <= start):  # an empty range needs no right
            return True
        for prefix, right in self.by_prefix.items():
            if start.startswith(prefix) and (right == WRITE or (right == READ and not writes)):
                last = prefix_end(prefix)
                if last is None or (end is not None and end <= last):
                    return True
        return False

    def include(self, others: Rights) -> bool:
        """Whether these rights allow everything that the rights `others` allow."""
        return self.is_admin or not (
            others.is_admin
            or any(
                right != self.by_prefix.get(prefix) and not self.cover(Range(prefix, prefix_end(prefix), right != READ))
                for prefix, right in others.by_prefix.items()
            )
        )


def _shown(range: Range) -> str:
    if range.end == range.start + "\0":
        return f"the key {range.start!r:.60}"
    if range.end == prefix_end(range.start):
        return f"all keys that begin with {range.start!r:.60}" if range.start else "all keys"
    return f"all keys from {range.start!r:.60} up to {range.end!r:.60}" if range.end else f"from {range.start!r:.60} on"
