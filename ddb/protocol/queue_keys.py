"""The keys of a queue, which the state machine (state/queues.py) and the clients of all releases share.

An item's *place* is 16 hexadecimal digits: two for its priority, and then its number. Below `ddb/queue/NAME/` are:

    item/PLACE    the value of an item that waits or runs
    later/PLACE   the value of a delayed item; its `ttl` is the rest of the delay
    dead/PLACE    the value of a failed item
    claim/PLACE   the id of the lease with which a worker runs the item; the key ends with that lease
    info/PLACE    the `Info` of an item that has been taken
    hung/PLACE/T  a part of the `Info` of the attempt with the token T, while its work outlasts its time limit
    tickets       the last number that an item got

Clients up to 5.2.0 know only `item/`, `claim/` and `tickets`. So they never see a delayed or a failed item.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

QUEUES: Final = "ddb/queue/"
ITEM: Final = "item/"
LATER: Final = "later/"
DEAD: Final = "dead/"
CLAIM: Final = "claim/"
INFO: Final = "info/"
HUNG: Final = "hung/"  # only clients write and read these keys
TICKETS: Final = "tickets"
WITH_VALUE: Final = (ITEM, LATER, DEAD)  # an item's value is in one of these folders

PRIORITY: Final = 100  # the default
PRIORITY_MAX: Final = 255
PLACE_LENGTH: Final = 16

_KEY: Final = re.compile(f"({QUEUES}[^/]+/)({'|'.join((*WITH_VALUE, CLAIM, INFO))})([0-9a-f]{{{PLACE_LENGTH}}})")
_COUNTER: Final = re.compile(f"({QUEUES}[^/]+/){TICKETS}")


class ItemKey(NamedTuple):
    """The three parts of a key that belongs to one item."""

    prefix: str
    folder: str
    place: str

    @property
    def key(self) -> str:
        """The whole key."""
        return self.within(self.folder)

    @property
    def priority(self) -> int:
        """The item's priority."""
        return int(self.place[:2], 16)

    @property
    def number(self) -> int:
        """The item's number."""
        return number_of(self.place)

    def within(self, folder: str) -> str:
        """The key of the same item in `folder`."""
        return f"{self.prefix}{folder}{self.place}"


class Write(NamedTuple):
    """Put `value` under `key`, until `ends_ms` or with `lease` if one of them is not 0. None deletes the key."""

    key: str
    value: bytes | None = None
    ends_ms: int = 0
    lease: int = 0


class Info(NamedTuple):
    """The record of an item's attempts. The fields from `token` to `backoff_ms` describe the latest one."""

    attempts: int = 0
    error: str = ""  # why the last failed attempt failed
    token: int = 0  # the revision of the claim; if the item's claim has another, an older client has made it
    worker: str = ""
    since_ms: int = 0  # the leader's time of day at the claim
    attempts_max: int = 0
    backoff_ms: int = 0
    traceback: str = ""  # of the same failure as `error`

    def with_error(self, error: str, traceback: str = "") -> Info:
        """This record after another failure."""
        return self._replace(error=error, traceback=traceback)

    @property
    def is_used_up(self) -> bool:
        """Whether the latest attempt is the last one."""
        return 0 < self.attempts_max <= self.attempts


def info_from(value: Any) -> Info:
    """Read the value of a key below `info/`. Anybody may have written it, so a field that does not fit is ignored."""
    given = value if type(value) is dict else {}
    fields = []
    for name, default in Info._field_defaults.items():
        field = given.get(name)
        fits = type(field) is type(default) and (type(field) is not int or 0 <= field < 2**53)
        fields.append(field if fits else default)
    return Info._make(fields)


def escaped(name: str) -> str:
    """The name of a queue or another recipe as a part of a key, without slashes."""
    return name.replace("%", "%25").replace("/", "%2F")


def queue_prefix(name: str) -> str:
    """The prefix of all keys of the queue `name`."""
    return f"{QUEUES}{escaped(name)}/"


def place_of(priority: int, number: int) -> str:
    """The place of an item. Places sort in the order in which items are handed out."""
    return f"{priority:02x}{number:014x}"


def number_of(key: str) -> int:
    """The number in a place, or in a `key` that ends with one."""
    return int(key[2 - PLACE_LENGTH :], 16)


def folder_end(folder: str) -> str:
    """The first string after all keys below `folder`, which ends with a slash."""
    return folder[:-1] + "0"


def parse(key: str) -> ItemKey | None:
    """The parts of `key`, or None if it belongs to no item."""
    found = _KEY.fullmatch(key)
    return None if found is None else ItemKey._make(found.groups())


def folder_of(key: str) -> str:
    """The folder of `key`, or an empty string if it belongs to no item."""
    item = parse(key)
    return item.folder if item else ""


def counted_by(key: str) -> str | None:
    """The prefix of the queue whose counter `key` is, or None."""
    found = _COUNTER.fullmatch(key)
    return None if found is None else found[1]
