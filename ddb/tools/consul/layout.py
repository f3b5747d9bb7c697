"""How Consul's keys and sessions are stored in ddb.

    consul/kv/KEY         an `Entry`. It has no lease, because a lock's key may outlive its session
    consul/session/ID     the settings of a session
    consul/alive/ID       the id of the lease that deletes this key if the session is not renewed, or null
    consul/held/ID/KEY    marks a key that the session has locked. The key may have been deleted since
    consul/delay/HASH     forbids to lock the key with this SHA-256 until its lease ends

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
KEY_BYTES_MAX: Final = 4000  # so that the key's mark fits into a key of ddb
UNCOMMITTED: Final = -1
"""Stands for the revision of a transaction that is not yet committed."""

_CONTROL: Final = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f]")


def marks_of(session: str) -> str:
    """The prefix of the keys that mark the locks of `session`."""
    return f"{ROOT}held/{session}/"


def delay_of(key: str) -> str:
    """The key that exists while `key` can't be locked."""
    return f"{ROOT}delay/{hashlib.sha256(key.encode()).hexdigest()}"


@dataclass(frozen=True, slots=True)
class Entry:
    """A key as Consul has it. Two entries are equal if writing one over the other changes nothing."""

    key: str
    value: bytes = b""
    flags: int = 0
    lock_index: int = 0
    session: str = ""
    create_index: int = field(default=UNCOMMITTED, compare=False)
    modify_index: int = field(default=UNCOMMITTED, compare=False)

    @staticmethod
    def of(item: Item) -> Entry:
        """The entry that `item` stores. If a program wrote any other value there, that is the entry's value."""
        key = item.key.removeprefix(KV)
        match item.value:
            case {"value": str() | bytes() as value, "flags": str(flags), "locks": int(locks), "session": str(session)}:
                if flags.isdecimal():
                    return Entry(key, _bytes_of(value), int(flags), locks, session, item.created, item.rev)
        return Entry(key, _bytes_of(item.value), create_index=item.created, modify_index=item.rev)

    def stored(self) -> dict[str, Any]:
        """The value in ddb. Text stays readable. The flags are a string, because JavaScript would round them."""
        try:
            value = self.value if _CONTROL.search(self.value) else self.value.decode()
        except UnicodeDecodeError:
            value = self.value
        return {"value": value, "flags": str(self.flags), "locks": self.lock_index, "session": self.session}


def _bytes_of(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    return (value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=repr)).encode()
