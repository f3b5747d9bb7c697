"""The keys of locks, barriers, queues, counters, jobs and replicated objects, all below `ddb/`.

To get a lock, a program puts a key below `ddb/lock/NAME/` with a lease. The key's name ends with the lease's id.
Programs get the lock in the order of the revisions that created their keys. That revision is also the fencing token.

Clients of all releases must see each other's keys, or two would hold one lock. So the names of keys never change:
- A client of 4.0.0 sees only keys whose last part is just the lease's id. So a semaphore's key is named that way, and
  the limit is stored in a second key, `limit/ID`.
- A client of 5.0.0 writes the limit before the id instead, as in `2-0000000000000007`. It sees both names.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from ddb.client.results import Item
from ddb.errors import BadRequest, TooLarge
from ddb.protocol.commands import PREFIX_BYTES_MAX
from ddb.protocol.queue_keys import HUNG, QUEUES, escaped
from ddb.protocol.recipe_lines import NUMBERED, given_limit
from ddb.protocol.recipe_lines import RECORD as RECORD
from ddb.protocol.recipe_lines import ROOT as ROOT
from ddb.protocol.recipe_lines import limit_key as limit_key
from ddb.util.plural import plural

ASKED: Final = "asked"  # after the prefix of a job: the key that each caller writes to learn the leader's time
_HELD: Final = re.compile(f"{ROOT}[a-z]+/[^/]+/(claim/|limit/)?{NUMBERED.pattern}|{QUEUES}[^/]+/{HUNG}.+")
_HELD_BY_CONSUL: Final = re.compile("consul/(alive/[0-9a-f-]{36}|delay/[0-9a-f]{64})")  # see tools/consul/layout.py
_CALL: Final = re.compile(f"{ROOT}object/[^/]+/log/[0-9a-f]+/[0-9a-f]+")
_HEAD: Final = re.compile(f"({ROOT}object/[^/]+/)info/head")


@dataclass(frozen=True, slots=True)
class Leader:
    """The `value` and fencing `token` of a leader or lock holder."""

    value: Any
    token: int


def prefix_of(kind: str, name: str) -> str:
    """Return the key prefix of the recipe of this `kind`, such as "lock", called `name`. Raises BadRequest if the
    name is empty or not a valid string, and TooLarge if it is too long for a key."""
    whose = {"double": "double barrier", "rwlock": "lock", "once": "job"}.get(kind, kind)
    if not isinstance(name, str):
        raise BadRequest(f"The {whose}'s name must be a string, not of type {type(name).__name__}.")
    if not name:
        raise BadRequest(f"The {whose}'s name must not be empty.")
    prefix = f"{ROOT}{kind}/{escaped(name)}/"
    try:
        bytes_more = len(prefix.encode()) - PREFIX_BYTES_MAX
    except UnicodeEncodeError:
        raise BadRequest(f"The {whose}'s name holds an unpaired surrogate.") from None
    if bytes_more > 0:
        raise TooLarge(f"The {whose}'s name is {plural(bytes_more, 'byte')} too long (each / or % counts as 3 bytes).")
    return prefix


def is_numbered(key: str, prefix: str) -> bool:
    """Whether the part of `key` after `prefix` has the form that recipes use, 16 hex digits, perhaps after "r", "w" or
    a limit such as "2-". Any other key is not counted as a holder, a waiter or an item."""
    return NUMBERED.fullmatch(key, len(prefix)) is not None


def line_of(items: Iterable[Item], prefix: str) -> list[Item]:
    """Pick from `items` the keys of the holders and waiters of the recipe at `prefix`. Returns them oldest first."""
    return sorted((item for item in items if is_numbered(item.key, prefix)), key=lambda item: item.created)


def limit_of(key: str, items: Iterable[Item]) -> Any:
    """Return the limit that the contender with `key` gave its semaphore, or None if it has stored none. `items` are all
    keys of the semaphore."""
    return given_limit(key, lambda wanted: next((item.value for item in items if item.key == wanted), None))


def is_held(key: str) -> bool:
    """Whether `key` stands for a program that holds or awaits something, such as a lock. Exports and mirrors skip such
    keys. A copy would have no lease, and so block the lock for ever."""
    return bool(_HELD.fullmatch(key) or _HELD_BY_CONSUL.fullmatch(key))


def value_to_copy(item: Mapping[str, Any]) -> Any:
    """The value that an export or a mirror writes for an `item` of a scan or of the history.

    The calls of a replicated object are ordered by their revisions, but copied keys get new revisions. So each copy of
    a call appends the old revision to its value: `[text]` becomes `[text, rev]`. If the item is an object's key
    `info/head` and comes from a scan, its value gets the field `log_follows`, which `replaced_log` reads.
    """
    value = item["value"]
    if isinstance(value, list) and _CALL.fullmatch(item["key"]):
        return [*value, item["rev"]]
    if isinstance(value, dict) and "event" not in item and _HEAD.fullmatch(item["key"]):
        return {**value, "log_follows": True}
    return value


def replaced_log(key: str, value: Any) -> str | None:
    """Return the prefix that an import must delete before it puts `key`, or None.

    In an export, a replicated object's key `info/head` is followed by the object's whole log. Those calls must not mix
    with calls that the target cluster already has for the object.
    """
    head = _HEAD.fullmatch(key) if isinstance(value, dict) and "log_follows" in value else None
    return None if head is None else f"{head[1]}log/"


def call_order(item: Item) -> tuple[int, int]:
    """Return the sort key of a call in a replicated object's log.

    A call's value lists one old revision for each time that it was copied to another cluster (`value_to_copy`). A call
    that was copied more often is older. Calls that were copied equally often are ordered by their original revisions.
    """
    revs = [*item.value[1:], item.rev]
    return -len(revs), revs[0]


def leader_of(item: Item) -> Leader:
    """Return the value and the fencing token of the contender whose key is `item`."""
    return Leader(item.value, item.created)


def at_least_one(number: int, name: str, meaning: str) -> int:
    """Return `number`, the argument called `name`. Raises BadRequest unless it is a whole number of at least 1."""
    if not isinstance(number, int) or isinstance(number, bool) or number < 1:
        raise BadRequest(f"`{name}` must be a whole number, at least 1 ({meaning}).")
    return number


def whoami() -> str:
    """Return "HOST:PID", the value that other clients see if a holder gives no `value` of its own."""
    return f"{socket.gethostname()}:{os.getpid()}"
