"""The order of the writes with which an item leaves its key, and how `ddb undo` reads their intent from that order.

The history has changes, and no commands. But an undo must bring back an item that an operator has removed, and none
that a consumer has got or that has only moved. The keys below `info/` don't count, and may stand anywhere.

Invariant: these orders never change. Histories hold them, and other releases write and read them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from itertools import zip_longest
from typing import Any

from ddb.protocol.queue_keys import CLAIM, INFO, ITEM, WITH_VALUE, ItemKey, Write, counted_by, folder_of, parse


class Intent(Enum):
    """Why a revision has deleted the key of an item, if not for an operator."""

    CONSUMED = auto()
    MOVED = auto()


def completing(item: str, claim: str) -> list[Write]:
    """A worker deletes the item, and then its claim. The deletion of a prefix reaches the claim first."""
    return [Write(item), Write(claim)]


def getting(item: str, info: str, counter: Write) -> list[Write]:
    """`queue_get` deletes the item, and then writes the counter."""
    return [Write(item), Write(info), counter]


def dropping(keys: Iterable[ItemKey], counter: Write) -> list[Write]:
    """`queue_drop` and `queue_clear` write the counter first, and delete a claim before its item."""
    claims_first = sorted(keys, key=lambda one: one.folder != CLAIM)
    return [counter, *(Write(one.key) for one in claims_first)]


def moving(item: str, arrival: Write) -> list[Write]:
    """A move deletes the item, and then puts it into another folder."""
    return [Write(item), arrival]


def intent_of(revision: Iterable[Mapping[str, Any]]) -> Intent | None:
    """Read the changes that one `revision` has made to the keys of queues, as `history` gives them."""
    changes = [change for change in revision if folder_of(change["key"]) != INFO]
    intent = None
    for change, after in zip_longest(changes, changes[1:]):
        item = parse(change["key"])
        if change["event"] != "delete" or item is None or item.folder not in WITH_VALUE:
            continue
        if after is None:  # the `get` of a plain queue deletes just the item, in a session; `ddb del` uses none
            is_consumed = len(changes) == 1 and "client" in change
        elif after["event"] == "delete":  # `completing`
            is_consumed = after["key"] == item.within(CLAIM)
        elif folder_of(after["key"]) in WITH_VALUE:  # `moving`
            intent = Intent.MOVED
            continue
        else:  # `getting`
            is_consumed = len(changes) == 2 and counted_by(after["key"]) is not None
        if is_consumed and item.folder == ITEM:
            return Intent.CONSUMED
    return intent
