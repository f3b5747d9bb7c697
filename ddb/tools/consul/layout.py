"""How Consul's keys and sessions are stored in ddb.

    consul/kv/KEY         an `Entry`. It has no lease, because a lock's key may outlive its session
    consul/session/ID     the settings of a session
    consul/alive/ID       the id of the lease that deletes this key if the session is not renewed, or null without a TTL
    consul/held/ID/KEY    marks a key that the session has locked. The key may have been deleted since
    consul/delay/HASH     while it exists, the key with this SHA-256 can't be locked. A lease deletes it

Clusters keep this data, so every later version must read it. An export leaves out `alive/` and `delay/`, which would
stay for ever without their leases (client/recipe_keys.py).
"""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import dataclass, field
from typing import Any, Final

from ddb.aio import Item

ROOT: Final = "consul/"
KV: Final = f"{ROOT}kv/"
SESSION: Final = f"{ROOT}session/"
ALIVE: Final = f"{ROOT}alive/"
# A longer Consul key is refused. This leaves room for the prefix `consul/held/ID/` within ddb's limit for keys.
KEY_BYTES_MAX: Final = 4000
UNCOMMITTED: Final = -1
"""The placeholder for an entry's index until its transaction has committed, and the revision is known."""

_CONTROL: Final = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f]")


def marks_of(session: str) -> str:
    """The prefix of the keys that mark the locks of `session`."""
    return f"{ROOT}held/{session}/"


def delay_of(key: str) -> str:
    """The ddb key that exists during the lock delay of `key`: the time after its holder's session has ended in which
    nobody may lock it."""
    return f"{ROOT}delay/{hashlib.sha256(key.encode()).hexdigest()}"


@dataclass(frozen=True, slots=True)
class Entry:
    """A Consul key with its value and metadata. Equality ignores the indexes, so `old == new` means that a write would
    change nothing."""

    key: str
    value: bytes = b""
    flags: int = 0
    lock_index: int = 0
    session: str = ""
    create_index: int = field(default=UNCOMMITTED, compare=False)
    modify_index: int = field(default=UNCOMMITTED, compare=False)

    @staticmethod
    def of(item: Item) -> Entry:
        """Convert a ddb `item` to an Entry. If the item is not in the format of `stored`, because another program wrote
        it directly, its whole value becomes the entry's value."""
        key = item.key.removeprefix(KV)
        match item.value:
            case {"value": str() | bytes() as value, "flags": str(flags), "locks": int(locks), "session": str(session)}:
                if flags.isdecimal():
                    return Entry(key, _bytes_of(value), int(flags), locks, session, item.created, item.rev)
        return Entry(key, _bytes_of(item.value), create_index=item.created, modify_index=item.rev)

    def stored(self) -> dict[str, Any]:
        """The JSON value under which ddb stores this entry. Text is stored as a string, so that it stays readable. The
        64-bit flags are a string, too, because JavaScript would round such a number."""
        try:
            value = self.value if _CONTROL.search(self.value) else self.value.decode()
        except UnicodeDecodeError:
            value = self.value
        return {"value": value, "flags": str(self.flags), "locks": self.lock_index, "session": self.session}


def _bytes_of(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    return (value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=repr)).encode()
