"""Each item of a queue goes to one consumer, in order."""

from __future__ import annotations

from typing import Any

import pytest

from ddb import errors
from ddb.client.generated.client import Client
from ddb.client.generated.queues import Queue


def test_a_queue_gives_what_is_urgent_first(client: Client) -> None:
    with client.queue("q") as queue:
        queue.put_all(["b", "c"])
        queue.put("d", priority=200)
        queue.put("a", priority=1)
        assert [queue.get(wait_s=0) for _ in range(4)] == ["a", "b", "c", "d"]
        with pytest.raises(errors.BadRequest, match="from 0 to 255"):
            queue.put("x", priority=256)


def test_without_waiting_a_consumer_gets_an_item_though_others_took_the_first_ones(client: Client) -> None:
    class Slow(Queue):
        def _unclaimed(self) -> Any:
            found = super()._unclaimed()
            while self.size() > left:
                other.get(wait_s=0)
            return found

    with client.queue("q") as other, Slow(client, "q") as slow:
        other.put_all(range(40))
        left = 20
        assert slow.get(wait_s=0) == 20
        left = 1
        with slow.take(wait_s=0) as task:
            assert task.value == 39
        with pytest.raises(errors.NotInTime):
            slow.get(wait_s=0)
