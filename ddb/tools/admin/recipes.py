"""Shared by the lists of locks, queues and jobs: the names that a user may see, and reading many keys at once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final

from ddb.client.generated.client import Client
from ddb.errors import DdbError
from ddb.protocol.queue_keys import folder_end
from ddb.protocol.recipe_lines import ROOT, name_in
from ddb.state.rights import Rights

PAGE_KEYS: Final = 32  # a longer page would mostly hold further keys of the same recipe
PIPELINE_REQUESTS: Final = 500  # each pipeline has the client's whole timeout

Json = dict[str, Any]


def readable(client: Client) -> tuple[str, ...]:
    """The prefixes that the user of `client` may read."""
    return Rights(client.status().get("allow", {"": "r"})).readable


def prefixes(client: Client, kind: str) -> dict[str, str]:
    """The prefix of each recipe of this `kind` that has keys, and that the user may read whole. Sorted by name."""
    root = f"{ROOT}{kind}/"
    found = {}
    for allowed in {
        max(root, one, key=len) for one in readable(client) if root.startswith(one) or one.startswith(root)
    }:
        request = {"op": "scan", "prefix": allowed, "keys_only": True, "limit": PAGE_KEYS}
        more = True
        while more:
            page = client.call(request)
            for item in page["items"]:
                part, slash, _ = item["key"].removeprefix(root).partition("/")
                prefix = root + part + slash
                if slash and prefix.startswith(allowed) and (name := name_in(prefix)):
                    found[name] = prefix
                request["start"] = folder_end(prefix) if slash else prefix + "\0"
            more = page["more"]
    return dict(sorted(found.items()))


def briefly(client: Client, keys: Iterable[str]) -> dict[str, Json]:
    """Get the age of each key, and the start of its value."""
    return ask(client, {key: {"op": "get", "key": key, "brief": True} for key in keys})


def ask(client: Client, requests: Mapping[str, Json]) -> dict[str, Json]:
    """Send `requests` in pipelines, and return each one's reply. Raises the first error."""
    replies = []
    left = iter(requests.values())
    while batch := list(islice(left, PIPELINE_REQUESTS)):
        for outcome in client._call_many(batch, None):
            if isinstance(outcome, DdbError):
                raise outcome
            replies.append(outcome)
    return dict(zip(requests, replies, strict=True))
