"""Finds the keys that have a lease. They stand for running programs, so undo, export and import skip them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from ddb.client.generated.client import Client
from ddb.client.transport.steps import Outcome
from ddb.errors import DdbError, Forbidden
from ddb.tools.cli import calls

ASKED_AT_ONCE: Final = 500
KEYS_PER_REQUEST: Final = 1000


def leased_among(client: Client, keys: Sequence[str]) -> set[str]:
    """Return those of `keys` that have a lease. The user must have the right to read them."""
    found: set[str] = set()
    for first in range(0, len(keys), KEYS_PER_REQUEST):
        some = list(keys[first : first + KEYS_PER_REQUEST])
        reply = client.call({"op": "lease_list", "among": some, "limit": 1})
        found.update(reply["leased"] if "leased" in reply else _ask_for_each(client, some))
    return found


def _ask_for_each(client: Client, keys: Sequence[str]) -> set[str]:
    """Like `leased_among`, for a node of 5.9.0 during an upgrade."""
    found = set()
    for key, outcome in zip(keys, _lists(client, "key", keys), strict=True):
        if isinstance(outcome, DdbError) and not isinstance(outcome, Forbidden):
            raise outcome
        if isinstance(outcome, Forbidden) or outcome["leases"]:  # Forbidden says that the lease is another user's
            found.add(key)
    return found


def all_leased(client: Client) -> set[str]:
    """Return the keys of all leases that the user may see. This takes a request for each lease, not for each key."""
    pages = calls.pages(client.call, {"op": "lease_list"})
    leases = [lease["lease"] for page in pages for lease in page["leases"] if lease["keys"]]
    found: set[str] = set()
    for outcome in _lists(client, "lease", leases):
        if not isinstance(outcome, DdbError):
            found.update(outcome["leases"][0]["attached"])
        elif "lease" not in outcome.fields:  # otherwise the lease has just ended
            raise outcome
    return found


def _lists(client: Client, field: str, values: Sequence[Any]) -> Iterator[Outcome]:
    for first in range(0, len(values), ASKED_AT_ONCE):
        some = values[first : first + ASKED_AT_ONCE]
        yield from client._call_many([{"op": "lease_list", field: value} for value in some], None)
