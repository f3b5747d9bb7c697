"""Reads the state of queues from their keys (state/queue_keys.py), for `ddb queue` and `ddb doctor`.

The nodes count the items, and the requests for all queues go in pipelines, so a list fetches no item's value. The reads
are not one snapshot: an item that changes its state meanwhile may be missed, or counted twice.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

from ddb.client.generated.client import Client
from ddb.client.generated.queues import Queue
from ddb.errors import DdbError
from ddb.state.queue_keys import (
    CLAIM,
    DEAD,
    INFO,
    ITEM,
    LATER,
    QUEUES,
    TICKETS,
    WITH_VALUE,
    ItemKey,
    info_from,
    parse,
    place_of,
)
from ddb.tools.admin.recipes import Age, ages, prefixes, readable
from ddb.util.plural import plural

K = TypeVar("K")
Json = dict[str, Any]

STATES: Final = {"waiting": ITEM, "running": CLAIM, "delayed": LATER, "failed": DEAD}  # with the folder that tells
UNSERVED_S: Final = 60.0  # nobody serves a queue if its items have waited this long, and no consumer was seen
PIPELINE_REQUESTS: Final = 500  # each pipeline has the client's whole timeout
PAGE_CHANGES: Final = 1000
FAILING_ATTEMPTS: Final = 3
EDGE_KEYS: Final = 16


class Summary(NamedTuple):
    """A queue's number of items in each state. `oldest` is the longest time that a waiting or running item at the front
    of a priority has been in line. That time begins anew after a delay or a retry."""

    name: str
    counts: dict[str, int]
    oldest: Age | None

    def as_json(self) -> Json:
        """The fields that `--json` prints."""
        oldest_s, is_exact = self.oldest or (None, True)
        return {"name": self.name, **self.counts, "oldest_s": oldest_s, "oldest_is_exact": is_exact}


def summaries(client: Client, queues: Mapping[str, str]) -> list[Summary]:
    """Summarise the `queues`, which are given as names with their prefixes."""
    folders = [prefix + folder for prefix in queues.values() for folder in STATES.values()]
    counted = _ask(client, {folder: {"op": "count", "prefix": folder} for folder in folders})
    fronts = _edges(client, [prefix + ITEM for prefix in queues.values() if counted[prefix + ITEM]["count"]])
    oldest = {key.prefix: key for key in sorted(fronts, key=fronts.__getitem__, reverse=True)}
    aged = ages(client, {key.key: fronts[key] for key in oldest.values()})
    found = []
    for name, prefix in queues.items():
        counts = {state: counted[prefix + folder]["count"] for state, folder in STATES.items()}
        counts["waiting"] = max(counts["waiting"] - counts["running"], 0)
        found.append(Summary(name, counts, aged[oldest[prefix].key] if prefix in oldest else None))
    return found


def last_number(client: Client, prefix: str) -> int:
    """A number that no present item exceeds, and that all later items do. The counter may have been deleted."""
    counter = client.get(prefix + TICKETS, 0)
    backs = _edges(client, [prefix + folder for folder in WITH_VALUE], reverse=True)
    return max([counter if type(counter) is int else 0, *(key.number for key in backs)])


# -------------------------------------------------------------------- items


def first_items(client: Client, prefix: str, limit: int) -> list[Json]:
    """Describe the first `limit` items of each state."""
    running = [key._replace(folder=ITEM) for key in _keys(client, prefix + CLAIM)]
    claimed = set(running)
    waiting = (key for key in _keys(client, prefix + ITEM) if key not in claimed)
    groups = (_keys(client, prefix + DEAD), running, _keys(client, prefix + LATER), waiting)
    return _described(client, [key for group in groups for key in islice(group, limit)])


def numbered_items(client: Client, prefix: str, numbers: Sequence[int]) -> list[Json]:
    """Describe those items with these `numbers` that exist."""
    priorities = {key.priority for key in _edges(client, [prefix + folder for folder in WITH_VALUE])}
    places = [place_of(priority, number) for number in numbers for priority in priorities]
    return _described(client, [ItemKey(prefix, folder, place) for place in places for folder in WITH_VALUE])


def failed_numbers(client: Client, prefix: str) -> list[int]:
    """The numbers of all failed items."""
    return [key.number for key in _keys(client, prefix + DEAD)]


def _described(client: Client, keys: Sequence[ItemKey]) -> list[Json]:
    """The fields that `--json` prints for each of the `keys` that exists. The age is that of the item's state."""
    wanted = [key.within(folder) for key in keys for folder in (key.folder, CLAIM, INFO)]
    rows = _ask(client, {key: {"op": "get", "key": key} for key in wanted})
    states = {folder: state for state, folder in STATES.items()}
    items = {}
    for key in keys:
        row, claim = rows[key.key], rows[key.within(CLAIM)]
        if not row["found"]:
            continue
        info = info_from(rows[key.within(INFO)].get("value"))
        folder = CLAIM if key.folder == ITEM and claim["found"] else key.folder
        is_anonymous = folder == CLAIM and claim["rev"] != info.token  # an older client leaves no name
        items[key.within(folder)] = {
            "number": key.number,
            "state": states[folder],
            "priority": key.priority,
            "value": row["value"],
            "attempts": info.attempts,
            "worker": None if is_anonymous else info.worker or None,
            "error": info.error or None,
            "due_s": row.get("ttl") if folder == LATER else None,
        }
    aged = ages(client, {key: rows[key]["created"] for key in items})
    return [{**item, "age_s": aged[key].seconds, "age_is_exact": aged[key].is_exact} for key, item in items.items()]


# ----------------------------------------------------------------- findings


def findings(client: Client) -> list[tuple[str, str]]:
    """The check and the message for each queue that has failed items, or that nobody serves."""
    queues = prefixes(client, Queue.kind)
    listed = summaries(client, queues)
    stalled = {
        queues[name]
        for name, counts, oldest in listed
        if oldest and not counts["running"] and (oldest.seconds is None or oldest.seconds >= UNSERVED_S)
    }
    unserved = stalled.difference(_lately_served(client, stalled))
    failing = _failing(client, [queues[one.name] for one in listed if sum(one.counts.values()) > one.counts["failed"]])
    found = []
    for name, counts, oldest in listed:
        quoted = shlex.quote(name)
        last, before_command = (f"-- {quoted}",) * 2 if name.startswith("-") else (quoted, f"{quoted} --")
        if counts["failed"]:
            advice = f"See why with `ddb queue show {last}`, and then run `ddb queue retry --all {last}`."
            found.append(
                ("failed_items", f"The queue {name!r} has {plural(counts['failed'], 'failed item')}. {advice}")
            )
        elif queues[name] in failing:
            advice = f"See why with `ddb queue show {last}`."
            found.append(("failed_items", f"An item of the queue {name!r} keeps failing. {advice}"))
        if queues[name] in unserved:
            state = f"It has {plural(counts['waiting'], 'waiting item')} (oldest: {oldest})."
            advice = f"Start its worker, or run `ddb queue work {before_command} COMMAND`."
            found.append(("unserved_queue", f"Nobody serves the queue {name!r}. {state} {advice}"))
    return found


def _failing(client: Client, queues: Iterable[str]) -> set[str]:
    """The prefixes among `queues` in which one of the first items has had FAILING_ATTEMPTS. Without `attempts_max`,
    such an item is never set aside."""
    pages = _ask(client, {prefix: {"op": "scan", "prefix": prefix + INFO, "limit": EDGE_KEYS} for prefix in queues})
    return {
        prefix
        for prefix, page in pages.items()
        if any(info_from(item["value"]).attempts >= FAILING_ATTEMPTS for item in page["items"])
    }


def _lately_served(client: Client, queues: set[str]) -> Iterator[str]:
    """The prefixes among `queues` in which a claim has ended, or an item has left, within UNSERVED_S. No claim shows a
    worker that is between two items, or a consumer that uses `get`."""
    since_ms = (client.call({"op": "ping"})["time"] - UNSERVED_S) * 1000
    for allowed in readable(client):
        left = {prefix for prefix in queues if prefix.startswith(allowed)}
        request: Json = {"op": "history", "reverse": True, "limit": PAGE_CHANGES}
        while left:  # in one pass, because the node would search its whole history for each single queue
            page = client.call({**request, "prefix": min(left) if len(left) == 1 else max(allowed, QUEUES, key=len)})
            for change in page["changes"]:
                if change["at"] <= since_ms:
                    left.clear()
                key = parse(change["key"]) if change["event"] == "delete" else None
                if key and key.folder in (CLAIM, ITEM) and key.prefix in left:
                    left.remove(key.prefix)
                    yield key.prefix
            if not page["more"]:
                break
            request["to"] = page["changes"][-1]["rev"] - 1


# ------------------------------------------------------------------ reading


def _keys(client: Client, folder: str) -> Iterator[ItemKey]:
    return (key for item in client.scan_all(folder, keys_only=True) if (key := parse(item.key)))


def _edges(client: Client, folders: Iterable[str], reverse: bool = False) -> dict[ItemKey, int]:
    """The first or last few keys of each priority in `folders`, with the revisions that created them."""
    scan = {"op": "scan", "keys_only": True, "limit": EDGE_KEYS, "reverse": reverse}
    asked = {folder: {**scan, "prefix": folder} for folder in folders}
    found: dict[ItemKey, int] = {}
    while asked:
        for folder, page in _ask(client, asked).items():
            found.update((key, item["created"]) for item in page["items"] if (key := parse(item["key"])))
            if page["more"]:
                last = page["items"][-1]["key"]
                priority = last[: len(folder) + 2]
                asked[folder] |= {"end": priority} if reverse else {"start": max(priority + "~", last + "\0")}
            else:
                del asked[folder]
    return found


def _ask(client: Client, requests: Mapping[K, Json]) -> dict[K, Json]:
    """Send `requests` in pipelines, and return each one's reply. Raises the first error."""
    replies = []
    left = iter(requests.values())
    while batch := list(islice(left, PIPELINE_REQUESTS)):
        for outcome in client._call_many(batch, None):
            if isinstance(outcome, DdbError):
                raise outcome
            replies.append(outcome)
    return dict(zip(requests, replies, strict=True))
