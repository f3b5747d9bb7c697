"""The part of the recipes' keys that nodes know, too: which keys stand in line for a lock, and which of them hold it.

client/recipe_keys.py explains the keys.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from itertools import islice, takewhile
from typing import Any, Final

from ddb.protocol.queue_keys import escaped

ROOT: Final = "ddb/"
RECORD: Final = "record"  # after the prefix of a job: the key with its last runs
NUMBERED: Final = re.compile("([rw]|[0-9]+-)?[0-9a-f]{16}")
CONTENDER: Final = re.compile(f"({ROOT}(?:lock|rwlock|election|semaphore|once)/[^/]+/){NUMBERED.pattern}")


def name_in(prefix: str) -> str | None:
    """Return the name of the recipe with this `prefix`, or None if no name leads to that prefix."""
    part = prefix.split("/")[2]
    name = part.replace("%2F", "/").replace("%25", "%")
    return name if name and escaped(name) == part else None


def holders_among(line: Collection[str], limit: Any) -> list[str]:
    """Return the keys at the front of `line` that hold their recipe. `limit` is the `given_limit` of the first."""
    readers = list(takewhile(lambda key: key.rpartition("/")[2].startswith("r"), line))
    return readers or list(islice(line, min(limit, len(line)) if type(limit) is int and limit > 0 else 1))


def limit_key(key: str) -> str:
    """Return the key in which the contender with `key` stores the limit that it gave its semaphore."""
    prefix, _, name = key.rpartition("/")
    return f"{prefix}/limit/{name}"


def given_limit(key: str, value_of: Callable[[str], Any]) -> Any:
    """Return the limit that the contender with `key` gave its semaphore. `value_of` reads another key."""
    limit, has_limit, _ = key.rpartition("/")[2].partition("-")
    return int(limit) if has_limit else value_of(limit_key(key))
