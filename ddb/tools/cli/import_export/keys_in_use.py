"""The keys that an import leaves as they are, because running programs rely on them.

- A key with a lease. A put would detach it, so it would outlive its program.
- An item of a queue. If the queue was deleted and has begun anew, an old item may have the number of a new one.
- The counter of a queue, if the import would set it back. Clients up to 5.2.0 would then overwrite items.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any, Final

from ddb import wire
from ddb.client.generated.client import Client
from ddb.client.recipe_keys import claim_of
from ddb.client.results import Item
from ddb.client.values import to_wire
from ddb.state.queue_keys import QUEUES, TICKETS
from ddb.tools.cli.leased_keys import all_leased
from ddb.util.plural import plural

Operation = dict[str, Any]

LEASED: Final = "that a lease holds now"
TAKEN: Final = "whose place in a queue another item has now"
LISTING_SHARE: Final = 0.05  # an import lists the leases again and again, but for at most this share of its time
SHOWN_MAX: Final = 3


class KeysInUse:
    """Sorts out the writes of one import. `is_resumed` says that an earlier run has stored a part of the input."""

    def __init__(self, client: Client) -> None:
        self.is_resumed = False
        self._client = client
        self._leased: set[str] = set()
        self._list_at = -math.inf
        self._own_items: set[str] = set()  # the items that come from the input, so that its later lines may change them
        self._left_out: dict[str, str] = {}  # by key, the reason

    @property
    def notes(self) -> list[str]:
        """Sentences that tell the user which keys were left out."""
        notes = []
        for reason in (LEASED, TAKEN):
            if keys := [repr(key) for key, its in self._left_out.items() if its == reason]:
                shown = ", ".join(keys[:SHOWN_MAX]) + (", …" if len(keys) > SHOWN_MAX else "")
                notes.append(f"Left out {plural(len(keys), 'key')} {reason}: {shown}. --into stores a copy elsewhere.")
        return notes

    def sort_out(self, ops: Sequence[Operation]) -> tuple[list[Operation], list[dict[str, Any]]]:
        """Return those of `ops` that may be written, and the conditions under which that stays so. If these fail, call
        this again. Otherwise call `written`."""
        if (began_at := time.monotonic()) >= self._list_at:
            self._leased = all_leased(self._client)
            self._list_at = began_at + (time.monotonic() - began_at) / LISTING_SHARE
        with self._client.pipeline() as pipeline:
            reads = {op["key"]: pipeline.get(op["key"]) for op in ops if op["key"].startswith(QUEUES)}
        allowed, conditions = [], []
        for op in ops:
            key = op["key"]
            if key in self._leased:
                self._left_out[key] = LEASED
            elif key not in reads:
                allowed.append(op)
            elif (there := reads[key].result) is None or self._may_replace(there, op):
                allowed.append(op)
                if claim_of(key):
                    conditions.append({"key": key, "rev": 0 if there is None else there.rev})
        return allowed, conditions

    def written(self, conditions: Sequence[dict[str, Any]]) -> None:
        """Record that the writes with these `conditions` were applied."""
        self._own_items.update(condition["key"] for condition in conditions)

    def _may_replace(self, there: Item, op: Operation) -> bool:
        """Whether `op` may change `there`, which is a key of a queue."""
        key, value = there.key, op.get("value")
        if not claim_of(key):
            is_counter = key.endswith(f"/{TICKETS}") and type(there.value) is type(value) is int
            return not (is_counter and there.value > value)
        if "value" in op and wire.encode(to_wire(there.value)) == wire.encode(value):
            self._own_items.add(key)
            return False  # it is there already, and writing it again would take it from its worker
        if key in self._own_items or (self.is_resumed and op["op"] == "delete" and key not in self._left_out):
            return True
        self._left_out[key] = TAKEN
        return False
