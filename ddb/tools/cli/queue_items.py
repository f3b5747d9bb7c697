"""Rules about the items of queues, which undo, import and mirror share."""

from __future__ import annotations

from typing import Any

from ddb.client.generated.client import Client
from ddb.errors import BadRequest
from ddb.protocol.grammar import QUEUE_LEVEL
from ddb.state.queue_keys import LATER, parse


def runs_queues(client: Client) -> bool:
    """Whether the cluster numbers and moves items itself, as it does after `ddb upgrade`."""
    return int(client.status().get("level", 0)) >= QUEUE_LEVEL


def is_delayed(key: str) -> bool:
    """Whether `key` is a delayed item. Its `ttl` says when it is due, and it never expires."""
    item = parse(key)
    return item is not None and item.folder == LATER


def copied_ttl(record: dict[str, Any], key: str, into: str) -> dict[str, Any]:
    """The field `ttl` for the copy of `record` at `key`, which begins with `into`. Outside of its queue, a delayed item
    gets none, because there it would expire."""
    is_outside = into and is_delayed(key.removeprefix(into))
    return {"ttl": record["ttl"]} if "ttl" in record and not is_outside else {}


def check_delays(target: Client, ops: list[dict[str, Any]]) -> None:
    """Raise BadRequest if `ops` put a delayed item that `target` would let expire."""
    key = next((op["key"] for op in ops if "ttl" in op and is_delayed(op["key"])), None)
    if key and not runs_queues(target):
        raise BadRequest(f"The target cluster would lose the delayed item {key!r}. Run `ddb upgrade` on it first.")
