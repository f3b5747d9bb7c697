"""The keys of locks, barriers, queues, counters and replicated objects, all below `ddb/`.

To get a lock, a program puts a key below `ddb/lock/NAME/` with a lease. The key's name ends with the lease's id. The
revision that created it is its place in the line and its fencing token.

Clients of all releases must see each other's keys, or two would hold one lock. So the names of keys never change:
- A client of 4.0.0 sees only keys whose whole name is the lease's id. So a semaphore's key has that name, and its limit
  is the value of a second key, `limit/` and the id.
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
from ddb.state.commands import KEY_BYTES_MAX
from ddb.util.plural import plural

ROOT: Final = "ddb/"
PREFIX_BYTES_MAX: Final = KEY_BYTES_MAX - len("claim/0123456789abcdef")  # the longest that stands behind one
_NUMBERED: Final = re.compile("([rw]|[0-9]+-)?[0-9a-f]{16}")
_HELD: Final = re.compile(f"{ROOT}[a-z]+/[^/]+/(claim/|limit/)?{_NUMBERED.pattern}")
_HELD_BY_CONSUL: Final = re.compile("consul/(alive/[0-9a-f-]{36}|delay/[0-9a-f]{64})")  # see tools/consul/layout.py
_CALL: Final = re.compile(f"{ROOT}object/[^/]+/log/[0-9a-f]+/[0-9a-f]+")
_HEAD: Final = re.compile(f"({ROOT}object/[^/]+/)info/head")


@dataclass(frozen=True, slots=True)
class Leader:
    """A leader, or a holder of a lock: its `value` and its `token`."""

    value: Any
    token: int


def prefix_of(kind: str, name: str) -> str:
    """The prefix of the keys of the lock, queue, … called `name`. Raises BadRequest or TooLarge if that is no name."""
    whose = {"double": "double barrier", "rwlock": "lock"}.get(kind, kind)
    if not isinstance(name, str):
        raise BadRequest(f"The {whose}'s name must be a string, not of type {type(name).__name__}.")
    if not name:
        raise BadRequest(f"The {whose}'s name must not be empty.")
    prefix = f"{ROOT}{kind}/{name.replace('%', '%25').replace('/', '%2F')}/"
    try:
        bytes_more = len(prefix.encode()) - PREFIX_BYTES_MAX
    except UnicodeEncodeError:
        raise BadRequest(f"The {whose}'s name holds an unpaired surrogate.") from None
    if bytes_more > 0:
        raise TooLarge(f"The {whose}'s name is {plural(bytes_more, 'byte')} too long (a / or % in it counts as three).")
    return prefix


def is_numbered(key: str, prefix: str) -> bool:
    """Whether a recipe made this key behind `prefix`. Others are ignored."""
    return _NUMBERED.fullmatch(key, len(prefix)) is not None


def line_of(items: Iterable[Item], prefix: str) -> list[Item]:
    """Those of `items` that stand in the line at `prefix`, in order."""
    return sorted((item for item in items if is_numbered(item.key, prefix)), key=lambda item: item.created)


def limit_key(key: str) -> str:
    """The key that tells the limit of the program with `key` in a semaphore's line."""
    prefix, _, name = key.rpartition("/")
    return f"{prefix}/limit/{name}"


def limit_of(key: str, items: Iterable[Item]) -> Any:
    """The limit that the program with `key` gave its semaphore, or None if it tells none. `items` are all keys of the
    semaphore."""
    limit, has_limit, _ = key.rpartition("/")[2].partition("-")
    if has_limit:
        return int(limit)
    wanted = limit_key(key)
    return next((item.value for item in items if item.key == wanted), None)


def is_held(key: str) -> bool:
    """Whether this is the key of a program that holds or awaits something. Without its lease, it would stay for
    ever."""
    return bool(_HELD.fullmatch(key) or _HELD_BY_CONSUL.fullmatch(key))


def value_to_copy(item: Mapping[str, Any]) -> Any:
    """The value that an export or a mirror writes for an `item` of a scan or of the history.

    The calls of a replicated object are ordered by their revisions, and a copy gets new ones. So each copy of a call
    adds the old revision to its value: `[text]` becomes `[text, rev]`. A scanned head is marked for `replaced_log`.
    """
    value = item["value"]
    if isinstance(value, list) and _CALL.fullmatch(item["key"]):
        return [*value, item["rev"]]
    if isinstance(value, dict) and "event" not in item and _HEAD.fullmatch(item["key"]):
        return {**value, "log_follows": True}
    return value


def replaced_log(key: str, value: Any) -> str | None:
    """The prefix that an import must empty before it puts `key`, or None. An object's whole log follows its head in an
    export, and must not mix with the calls that the object has got since."""
    head = _HEAD.fullmatch(key) if isinstance(value, dict) and "log_follows" in value else None
    return None if head is None else f"{head[1]}log/"


def call_order(item: Item) -> tuple[int, int]:
    """The place of a call in its log. A call that was copied more often is older. Among the others of its cluster, its
    first revision decides."""
    revs = [*item.value[1:], item.rev]
    return -len(revs), revs[0]


def leader_of(item: Item) -> Leader:
    """How others see the holder of this key."""
    return Leader(item.value, item.created)


def at_least_one(number: int, name: str, meaning: str) -> int:
    """Check the argument called `name`. Raises BadRequest."""
    if not isinstance(number, int) or isinstance(number, bool) or number < 1:
        raise BadRequest(f"`{name}` must be a whole number, at least 1: {meaning}.")
    return number


def whoami() -> str:
    """How others see a holder that gives no `value`: its host and process id."""
    return f"{socket.gethostname()}:{os.getpid()}"
