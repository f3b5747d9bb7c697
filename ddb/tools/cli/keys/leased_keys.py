"""Finds the keys that have a lease. They stand for running programs, so undo, export and import skip them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from ddb.client.generated.client import Client
from ddb.client.transport.steps import Outcome
from ddb.errors import DdbError, Forbidden
from ddb.tools.cli import calls

ASKED_AT_ONCE: Final = 500


def leased_among(client: Client, keys: Sequence[str]) -> set[str]:
    """Return those of `keys` that have a lease. The user must have the right to read them."""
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


class LeasedKeys:
    """Tells which entries of later scans and history pages have a lease, with few requests."""

    def __init__(self, client: Client) -> None:
        self._client = client
        status = client.status()
        # The list is valid for the keys that nobody has written after `_rev`. Only administrators see all leases.
        self._rev = 0 if "allow" in status else status["log"]["applied"]
        self._listed = all_leased(client) if self._rev else set()

    def among(self, entries: Sequence[dict[str, Any]]) -> set[str]:
        """Return the keys of those `entries` that have a lease."""
        values = [one for one in entries if "value" in one and "ttl" not in one]
        listed = {one["key"] for one in values if one["key"] in self._listed and one["rev"] <= self._rev}
        return listed | leased_among(self._client, list({one["key"] for one in values if one["rev"] > self._rev}))


def _lists(client: Client, field: str, values: Sequence[Any]) -> Iterator[Outcome]:
    for first in range(0, len(values), ASKED_AT_ONCE):
        some = values[first : first + ASKED_AT_ONCE]
        yield from client._call_many([{"op": "lease_list", field: value} for value in some], None)
