"""The keys that an import leaves as they are, because running programs rely on them.

- A key with a lease. A put would detach it, so it would outlive its program.
- An item of a queue, in whichever folder, and its info. An item of the input may have the number of another one.
- The counter of a queue, if the import would set it back.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Sequence
from typing import Any, Final

from ddb import strict_json
from ddb.client.generated.client import Client
from ddb.client.values import to_wire
from ddb.errors import Forbidden
from ddb.protocol.queue_keys import INFO, QUEUES, WITH_VALUE, ItemKey, counted_by, parse
from ddb.tools.cli.keys.leased_keys import all_leased
from ddb.util.plural import plural

Operation = dict[str, Any]

LEASED: Final = "that a lease holds now"
TAKEN: Final = "whose place in a queue is taken by another item"
LISTING_SHARE: Final = 0.05  # an import lists the leases again and again, but for at most this share of its time
SHOWN_MAX: Final = 3


class KeysInUse:
    """Sorts out the writes of one import."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._leased: set[str] = set()
        self._list_at = -math.inf
        self._own_items: set[str] = set()  # the items that this run has written, which later lines may change
        self._left_out: dict[str, str] = {}  # by key, the reason

    @property
    def notes(self) -> list[str]:
        """Sentences that tell the user which keys were left out."""
        notes = []
        for reason in (LEASED, TAKEN):
            if keys := [repr(key) for key, its in self._left_out.items() if its == reason]:
                shown = ", ".join(keys[:SHOWN_MAX]) + (", …" if len(keys) > SHOWN_MAX else "")
                advice = "Use --into to import a copy under another prefix."
                notes.append(f"Left out {plural(len(keys), 'key')} {reason}: {shown}. {advice}")
        return notes

    def sort_out(self, ops: Sequence[Operation]) -> tuple[list[Operation], list[dict[str, Any]]]:
        """Return those of `ops` that may be written, and the conditions under which that stays so. If these fail, call
        this again. Otherwise call `written`."""
        if (began_at := time.monotonic()) >= self._list_at:
            self._leased = all_leased(self._client)
            self._list_at = began_at + (time.monotonic() - began_at) / LISTING_SHARE
        of_queues = [op["key"] for op in ops if QUEUES in op["key"]]  # far quicker than parsing every key
        items = {key: item for key in of_queues if (item := parse(key))}
        guarded = sorted({item.within(folder) for item in items.values() for folder in (*WITH_VALUE, item.folder)})
        counters = [key for key in of_queues if counted_by(key)]
        with contextlib.suppress(Forbidden), self._client.pipeline() as pipeline:
            reads = {key: pipeline.get(key) for key in guarded + counters}
        # A user may have the right to only one folder of a queue.
        reads = {key: read for key, read in reads.items() if not isinstance(read.error, Forbidden)}
        there = {key: read.result for key, read in reads.items() if read.result is not None}
        values = {key: to_wire(found.value) for key, found in there.items()}  # as the allowed writes leave them
        free = {_name(item) for item in items.values() if not _values_of(item, values)}
        allowed = []
        for op in ops:
            key = op["key"]
            item = items.get(key)
            if key in self._leased:
                self._left_out[key] = LEASED
            elif item is None:
                if key not in values or not (
                    type(values[key]) is type(op.get("value")) is int and values[key] > op["value"]
                ):
                    allowed.append(op)
            elif self._may_replace(item, op, _values_of(item, values), _name(item) in free):
                allowed.append(op)
                values.pop(key, None)
                if "value" in op:
                    values[key] = op["value"]
        return allowed, [{"key": key, "rev": there[key].rev if key in there else 0} for key in guarded if key in reads]

    def written(self, ops: Sequence[Operation]) -> None:
        """Record that `ops` were applied."""
        items = (parse(op["key"]) for op in ops if QUEUES in op["key"] and "value" in op)
        self._own_items.update(_name(item) for item in items if item and item.folder in WITH_VALUE)

    def _may_replace(self, item: ItemKey, op: Operation, there: dict[str, bytes], was_free: bool) -> bool:
        """Whether `op` may change a key of `item`, whose place has the values `there`. `was_free` says that it had none
        before this batch."""
        if not there:
            return True
        is_own = was_free or _name(item) in self._own_items
        if "value" not in op or item.folder == INFO:
            return is_own
        if strict_json.encode(op["value"]) in there.values():
            return False  # it is there already, and writing it again would double it or take it from its worker
        if is_own and item.folder in there:
            return True
        self._left_out[item.key] = TAKEN
        return False


def _name(item: ItemKey) -> str:
    return item.prefix + item.place


def _values_of(item: ItemKey, values: dict[str, Any]) -> dict[str, bytes]:
    """Those of `values` that have the place of `item`, as JSON by their folders."""
    return {folder: strict_json.encode(values[key]) for folder in WITH_VALUE if (key := item.within(folder)) in values}
