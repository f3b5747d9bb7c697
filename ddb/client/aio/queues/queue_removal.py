"""Removes an item for `Queue.get`, in such a way that a failed or interrupted call can put it back.

Invariant: if `get` fails after it may have removed an item, it puts the item back once (undo.py), or logs a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from ddb.client import requests
from ddb.client.aio.queues.queue_line import QueueLine
from ddb.client.aio.sessions.numbering import Numbered, Request, end
from ddb.client.requests import Condition
from ddb.client.results import Item
from ddb.client.runtime.aio import Background

_log = logging.getLogger("ddb.client")


class Removal:
    """The progress of one call of `get` on `queue`."""

    def __init__(self, queue: QueueLine) -> None:
        self._support = queue.support
        self._queue = queue
        self._begun: list[Request] = []  # the requests that have a sequence number, and may have been sent
        self._reply: dict[str, Any] | None = None
        self._put: Numbered | None = None  # the write that restores the item

    @property
    def item(self) -> Item | None:
        """The item that is known to be removed."""
        return None if self._reply is None else self._queue.item(self._reply)

    async def send(self) -> bool:
        """Ask the cluster to remove the first item, and return whether there was one."""
        self._begun = []
        self._reply = None
        self._support.begin_risk(self)
        self._reply = await self._support.send(
            self._queue.request("queue_get"), self._begun, True, self._queue.client.timeout_s
        )
        self._support.end_risk(self)
        end(self._begun)
        return self.item is not None

    def clean_up(self, error: BaseException) -> Background | None:
        """Clean up after `error` has stopped the call. Returns the task that puts the item back, if one is needed.
        Calling this twice does no harm, because both tasks send the put with the same sequence number."""
        putting = None if getattr(error, "definite", False) else self._put_back()
        self._support.end_risk(self)
        if putting is None:
            end(self._begun)
            self._begun = []
        return putting

    def _put_back(self) -> Background | None:
        """Put back the item that may have been removed, in a background task. Returns None if nothing was removed, or
        if there is no session to undo the removal in."""
        item = self.item
        if not self._begun or (self._reply and item is None):
            return None
        which = "an item" if item is None else f"the item {item.key}"
        risk = f"{which} of the queue {self._queue.name!r} may be lost"
        removal = self._begun[-1]
        if not isinstance(removal, Numbered):
            _log.warning("%s: The client can't requeue it because no session could be opened.", risk)
            return None
        with removal.window.monitor.lock:
            put = self._put = self._put or removal.window.number(requests.txn((), (), ()))

        def fill_put(reply: Mapping[str, Any]) -> bool:
            if (removed := self._queue.item(reply)) is not None:
                is_free: Condition = {"key": removed.key, "exists": False}
                put.update(requests.txn(is_free, {"op": "put", "key": removed.key, "value": removed.value}, ()))
            return removed is not None

        if self._reply:
            fill_put(self._reply)
            end([removal])
            return self._support.undo([put], risk)
        # The outcome is unknown, so send the request again first. The session applies it at most once and repeats its
        # reply, which tells which item must be put back.
        return self._support.undo([removal, put], risk, fill_put)
