"""Reads the state of queues and of their items (protocol/queue_keys.py), for `ddb queue` and `ddb doctor`.

The nodes keep the counts (activity/census.py). The reads of items are not one snapshot: an item that changes its state
meanwhile may be missed, or listed twice.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from ddb.client.generated.client import Client
from ddb.client.generated.queues.queues import Queue
from ddb.errors import BadRequest, Overloaded
from ddb.protocol.queue_keys import (
    CLAIM,
    DEAD,
    HUNG,
    INFO,
    ITEM,
    LATER,
    TICKETS,
    WITH_VALUE,
    Info,
    ItemKey,
    info_from,
    parse,
    place_of,
)
from ddb.tools.admin.recipes import Json, ask, briefly, prefixes
from ddb.util.age import ABSENT, Age
from ddb.util.plural import plural

STATES: Final = {"waiting": ITEM, "running": CLAIM, "delayed": LATER, "failed": DEAD}  # with the folder that tells
LONG_CLAIM_S: Final = 900.0
ADVISED_ITEMS_MAX: Final = 100
EDGE_KEYS: Final = 16


class Summary(NamedTuple):
    """A queue's number of items in each state, and the other fields of `work_status` (docs/protocol-queues.md)."""

    name: str
    counts: dict[str, int]
    oldest: Age
    oldest_waiting: Age
    longest_running: Age
    failing: int | None
    idle_s: float | None
    is_stalled: bool

    def as_json(self) -> Json:
        """The fields that `--json` prints."""
        return {
            "name": self.name,
            **self.counts,
            **self.oldest.fields("oldest", "_s"),
            **self.longest_running.fields("longest_running", "_s"),
        }


def summaries(client: Client, queues: Mapping[str, str]) -> list[Summary]:
    """Summarise the `queues`, which are given as names with their prefixes."""
    try:
        replies = ask(client, {name: {"op": "work_status", "queue": name} for name in queues})
    except BadRequest, Overloaded:
        replies = _counted(client, queues)
    return [
        Summary(
            name,
            {state: reply[state] for state in STATES},
            Age.from_reply(reply, "oldest") if reply["waiting"] or reply["running"] else ABSENT,
            Age.from_reply(reply, "oldest_waiting"),
            Age.from_reply(reply, "longest_running") if reply["running"] else ABSENT,
            reply.get("failing"),
            reply.get("idle"),
            bool(reply.get("stalled")),
        )
        for name, reply in replies.items()
    ]


def _counted(client: Client, queues: Mapping[str, str]) -> dict[str, Json]:
    """The counts of `work_status` for a node that is still taking its census."""
    folders = [prefix + folder for prefix in queues.values() for folder in STATES.values()]
    counted = ask(client, {folder: {"op": "count", "prefix": folder} for folder in folders})
    found = {}
    for name, prefix in queues.items():
        counts = {state: counted[prefix + folder]["count"] for state, folder in STATES.items()}
        found[name] = {**counts, "waiting": max(counts["waiting"] - counts["running"], 0)}
    return found


def last_number(client: Client, prefix: str) -> int:
    """A number that no present item exceeds, and that all later items do. The counter may have been deleted."""
    counter = client.get(prefix + TICKETS, 0)
    backs = _backs(client, prefix)
    return max([counter if type(counter) is int else 0, *(key.number for key in backs)])


# -------------------------------------------------------------------- items


def first_items(client: Client, prefix: str, limit: int, whole: bool) -> list[Json]:
    """Describe the first `limit` items of each state."""
    running = [key._replace(folder=ITEM) for key in _keys(client, prefix + CLAIM)]
    claimed = set(running)
    waiting = (key for key in _keys(client, prefix + ITEM) if key not in claimed)
    groups = (_keys(client, prefix + DEAD), running, _keys(client, prefix + LATER), waiting)
    return _described(client, [key for group in groups for key in islice(group, limit)], whole)


def numbered_items(client: Client, prefix: str, numbers: Sequence[int], whole: bool) -> list[Json]:
    """Describe those items with these `numbers` that exist."""
    priorities = {key.priority for key in _backs(client, prefix)}
    places = [place_of(priority, number) for number in numbers for priority in priorities]
    return _described(client, [ItemKey(prefix, folder, place) for place in places for folder in WITH_VALUE], whole)


def backing_off(client: Client, prefix: str) -> list[int]:
    """The numbers of the items that are delayed because they failed. Advice to promote must always name them: by the
    time it is pasted, the queue may have items that are delayed on purpose."""
    attempted = {key.place for key in _keys(client, prefix + INFO)}
    if not attempted:
        return []
    later = prefix + LATER  # it may hold a million reminders, so read only the range that matters
    found = client.scan_all(start=later + min(attempted), end=later + max(attempted) + "\0", keys_only=True)
    return sorted(key.number for item in found if (key := parse(item.key)) and key.place in attempted)


def _described(client: Client, keys: Sequence[ItemKey], whole: bool) -> list[Json]:
    """The fields that `--json` prints for each of the `keys` that exists. The age is that of the item's state. Unless
    it must be `whole`, a long value is only the start of its JSON text."""
    rows = briefly(client, [key.within(folder) for key in keys for folder in (key.folder, CLAIM)])
    wanted = [key.within(INFO) for key in keys] + [key for key, row in rows.items() if whole and "preview" in row]
    for name, row in ask(client, {key: {"op": "get", "key": key} for key in wanted}).items():
        rows[name] = rows.get(name, {}) | row
    states = {folder: state for state, folder in STATES.items()}
    items = []
    for key in keys:
        row, claim = rows[key.key], rows[key.within(CLAIM)]
        if not row["found"]:
            continue
        info = info_from(rows[key.within(INFO)].get("value"))
        folder = CLAIM if key.folder == ITEM and claim["found"] else key.folder
        is_anonymous = folder == CLAIM and claim["rev"] != info.token  # an older client leaves no name
        item = {
            "number": key.number,
            "state": states[folder],
            "priority": key.priority,
            "value": row["value"] if "value" in row else row["preview"].removeprefix('"'),
            "attempts": info.attempts,
            "worker": None if is_anonymous else info.worker or None,
            "error": info.error or None,
            "traceback": info.traceback or None,
            "due_s": row.get("ttl") if folder == LATER else None,
        }
        items.append(item | Age.from_reply(rows[key.within(folder)]).fields("age", "_s"))
    return items


# ----------------------------------------------------------------- findings


def findings(client: Client, ddb: str = "ddb") -> list[tuple[str, str]]:
    """The check and the message for each queue that has failed items or a long claim, or that nobody serves.
    An advised command that writes begins with `ddb`, which has the options to reach this cluster."""
    queues = prefixes(client, Queue.kind)
    listed = summaries(client, queues)
    marks = ask(client, {name: {"op": "scan", "prefix": prefix + HUNG} for name, prefix in queues.items()})
    found: list[tuple[str, str]] = []
    for queue in listed:
        found += _troubles(client, queues[queue.name], queue, marks[queue.name]["items"], ddb)
    if any(queue.failing is None for queue in listed):
        found.append(("work", "Item ages and attempts were not checked because a node is still counting queue items."))
    return found


def _troubles(client: Client, prefix: str, queue: Summary, marks: list[Json], ddb: str) -> Iterator[tuple[str, str]]:
    name, counts = queue.name, queue.counts
    quoted = shlex.quote(name)
    last, before_command = (f"-- {quoted}",) * 2 if name.startswith("-") else (quoted, f"{quoted} --")
    if counts["failed"]:
        advice = f"View the errors with `ddb queue show {last}`, then run `{ddb} queue retry --all {last}`."
        yield "failed_items", f"The queue {name!r} has {plural(counts['failed'], 'failed item')}. {advice}"
    elif queue.failing:
        items, verb = ("An item", "keeps") if queue.failing == 1 else (plural(queue.failing, "item"), "keep")
        advice = f"View the errors with `ddb queue show {last}`."
        if counts["delayed"] and (numbers := backing_off(client, prefix)):
            promote = f"{ddb} queue promote {last} {' '.join(map(str, numbers[:ADVISED_ITEMS_MAX]))}"
            is_cut = len(numbers) > ADVISED_ITEMS_MAX
            which = f" for the first {ADVISED_ITEMS_MAX} of {len(numbers):,} items" if is_cut else ""
            advice += f" After fixing the cause, run `{promote}` to skip the backoff{which}."
        yield "failed_items", f"{items} in queue {name!r} {verb} failing. {advice}"

    hangs = _hangs(prefix, marks)
    for key, infos in hangs.items():
        yield "long_claim", _hang_message(client, name, key, infos)

    running_s = queue.longest_running.seconds or 0
    backlog = f"It has {plural(counts['waiting'], 'waiting item')} (oldest: {queue.oldest_waiting})."
    if running_s >= LONG_CLAIM_S or (counts["running"] and queue.is_stalled):
        for item in _longest_running(client, prefix):
            if any(key.number == item["number"] for key in hangs):
                continue
            worker = f" on {item['worker']!r}" if item["worker"] else ""
            state = f"Item {item['number']} in queue {name!r} has been running for {queue.longest_running}{worker}."
            behind = f" The queue is stalled. {backlog}" if queue.is_stalled else ""
            yield "long_claim", f"{state}{behind} If the worker has hung, restart it with a time limit."
    if queue.is_stalled and (not counts["running"] or (queue.idle_s or running_s) >= LONG_CLAIM_S):
        start = "Restart" if counts["running"] else "Start"
        advice = f"{start} its worker, or run `{ddb} queue work {before_command} COMMAND`."
        yield "unserved_queue", f"No worker is processing the queue {name!r}. {backlog} {advice}"


def _hangs(prefix: str, marks: list[Json]) -> dict[ItemKey, list[Info]]:
    """The attempts that hang, by their items' claim keys. Their workers have put the `marks` below HUNG."""
    hangs: dict[ItemKey, list[Info]] = {}
    for mark in marks:
        place, _, _ = mark["key"].removeprefix(prefix + HUNG).partition("/")
        if key := parse(prefix + CLAIM + place):
            hangs.setdefault(key, []).append(info_from(mark["value"]))
    return hangs


def _hang_message(client: Client, name: str, key: ItemKey, infos: list[Info]) -> str:
    workers = ", ".join(sorted({repr(info.worker) for info in infos}))
    state = f"Item {key.number} in queue {name!r} hangs {plural(len(infos), 'worker')} on {workers}"
    claim = client.get(key.key)
    is_kept = claim is not None and any(info.token == claim.created for info in infos)
    kept = " It is not handed out again while the latest attempt is still running." if is_kept else ""
    return f"{state}: {infos[-1].error!r}{kept} The function can't be stopped, so fix the cause and restart the worker."


def _longest_running(client: Client, prefix: str) -> list[Json]:
    """Describe the item with the oldest claim, if there still is one."""
    claims = sorted(client.scan_all(prefix + CLAIM, keys_only=True), key=lambda claim: claim.created)
    items = (key._replace(folder=ITEM) for claim in claims if (key := parse(claim.key)))
    return next(filter(None, (_described(client, [item], whole=False) for item in items)), [])


# ------------------------------------------------------------------ reading


def _keys(client: Client, folder: str) -> Iterator[ItemKey]:
    return (key for item in client.scan_all(folder, keys_only=True) if (key := parse(item.key)))


def _backs(client: Client, prefix: str) -> Iterator[ItemKey]:
    """The last few keys of each priority, in each folder with items."""
    scan = {"op": "scan", "keys_only": True, "limit": EDGE_KEYS, "reverse": True}
    asked = {prefix + folder: {**scan, "prefix": prefix + folder} for folder in WITH_VALUE}
    while asked:
        for folder, page in ask(client, asked).items():
            yield from (key for item in page["items"] if (key := parse(item["key"])))
            if page["more"]:
                asked[folder]["end"] = page["items"][-1]["key"][: len(folder) + 2]
            else:
                del asked[folder]
