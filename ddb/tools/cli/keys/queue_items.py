"""Rules about the items of queues, which undo, import and mirror share."""

from __future__ import annotations

from typing import Any

from ddb.client.generated.client import Client
from ddb.errors import BadRequest
from ddb.protocol.grammar import LEVEL_MIN
from ddb.protocol.phrases import UPGRADE
from ddb.protocol.queue_keys import LATER, parse


def require_upgraded(client: Client) -> None:
    """Raise BadRequest if an older leader keeps the cluster below LEVEL_MIN, where plain writes can damage queues. Call
    this after a request that needed the leader, because a node may not know the level before."""
    if (level := client.status()["level"]) < LEVEL_MIN:
        raise BadRequest(f"Nothing was changed, because the cluster is still at feature level {level}. Run {UPGRADE}.")


def is_delayed(key: str) -> bool:
    """Whether `key` is a delayed item. Its `ttl` says when it is due, and it never expires."""
    item = parse(key)
    return item is not None and item.folder == LATER


def copied_ttl(record: dict[str, Any], key: str, into: str) -> dict[str, Any]:
    """The field `ttl` for the copy of `record` at `key`, which begins with `into`. Outside of its queue, a delayed item
    gets none, because there it would expire."""
    is_outside = into and is_delayed(key.removeprefix(into))
    return {"ttl": record["ttl"]} if "ttl" in record and not is_outside else {}
