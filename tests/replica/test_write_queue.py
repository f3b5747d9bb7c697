"""The queue of writes is bounded, shares its room fairly, and keeps the order of each connection."""

import itertools
import math

import pytest

from ddb.config import Bounds
from ddb.protocol.grammar import is_sure_put
from ddb.protocol.request_size import rows_touched
from ddb.replica.write_queue import RESERVED_PART, Write, WriteQueue
from tests.support.replica_cluster import Asked

PUT = ["put", 'a/"b"\\🌊', 10**30]
SIZE = 10
ROOM = 64  # the number of writes that the fixture `queue` holds
NUMBERS = itertools.count(1)


def write(connection=None, command=PUT, user=0, **fields):
    logged = ["as", user, command] if user else command
    fields["connection"] = connection or object()
    return Write(b"x" * SIZE, logged, Asked(math.inf), next(NUMBERS), SIZE, is_sure_put(command), math.inf, **fields)


def queue_of(*writes, **bounds):
    queue = WriteQueue(Bounds(**bounds), lambda command: rows_touched(None, command, look_up=False))
    assert all(map(queue.add, writes))
    return queue


def flood(queue, **fields):
    """Offer too many writes, and count those that the queue accepts."""
    return sum(queue.add(write(**fields), is_new=True) for _ in range(ROOM + 1))


@pytest.fixture(
    params=[{"writes_waiting_max": ROOM}, {"writes_waiting_bytes_max": ROOM * SIZE}], ids=["count", "bytes"]
)
def queue(request):
    return queue_of(**request.param)


def test_a_full_queue_refuses_new_writes_but_accepts_requeued_ones(queue):
    assert flood(queue) == ROOM and queue.is_full
    assert queue.add(write()) and queue.count == ROOM + 1


@pytest.mark.parametrize("takes", [["take_small", "take_large"], ["take_all"]])
def test_small_writes_have_reserved_capacity_whenever_large_writes_fill_the_queue(queue, takes):
    for _ in range(2):
        assert flood(queue, is_large=True) == ROOM
        assert flood(queue) == ROOM // RESERVED_PART
        for take in takes:
            getattr(queue, take)()
        assert queue.count == 0 and not list(queue)


def test_dropped_writes_free_exactly_the_capacity_they_used(queue):
    writes = [write(name, is_large=name.isupper()) for name in "aAbB"]
    assert all(map(queue.add, writes))
    queue.keep(lambda one: one.connection in "bB")
    assert list(queue) == writes[2:]
    assert flood(queue) == ROOM - 2


def test_each_user_may_fill_half_of_the_queue(queue):
    assert [flood(queue, user=user) for user in (1, 2, 3)] == [ROOM // 2, ROOM // 2, 0]


def test_a_user_who_was_refused_may_write_again_once_the_queue_has_drained(queue):
    for _ in range(2):
        assert flood(queue, user=1) == ROOM // 2
        queue.take_small()


def test_recounting_user_quotas_ignores_writes_that_have_left_the_queue(queue):
    flood(queue, user=1)
    queue.take_small()
    assert all(queue.add(write(user=2)) for _ in range(ROOM // 2))
    queue.forget_shares()
    assert flood(queue, user=1) == ROOM // 2


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize(
    ("bounds", "command", "count"),
    [
        ({}, PUT, 5),
        ({"append_bytes_max": 3 * SIZE}, PUT, 3),
        ({"append_bytes_max": SIZE - 1}, PUT, 1),
        ({"batch_cost_max": 4}, PUT, 4),
        ({"batch_cost_max": 4}, ["batch", [PUT, PUT]], 2),
    ],
)
def test_a_batch_is_limited_in_bytes_and_in_work(bounds, command, count, is_large):
    writes = [write(command=command, is_large=is_large) for _ in range(5)]
    queue = queue_of(*writes, **bounds)
    assert (queue.take_large() if is_large else queue.take_small()) == writes[:count]
    assert list(queue) == writes[count:]


def test_a_small_write_waits_for_a_large_one_on_its_connection_unless_allowed_to_overtake():
    writes = [write("a", is_large=True), write("a"), write("a", may_overtake=True), write("b")]
    queue = queue_of(*writes)
    assert (queue.take_small(), queue.take_large()) == (writes[2:], writes[:2])


def test_a_large_write_waits_only_for_earlier_small_ones_of_its_connection():
    blocked = [write("a"), write("a", is_large=True), write("a", may_overtake=True)]
    free = [write("b", is_large=True), write("c", is_large=True, has_ttl=True)]
    queue = queue_of(*blocked, *free, write("b", may_overtake=True))
    assert queue.take_large() == free
    queue.take_small()
    assert queue.take_large() == [blocked[1]]


@pytest.mark.parametrize("is_large", [False, True])
def test_a_held_write_with_a_ttl_blocks_only_its_own_connection(is_large):
    writes = [write(name, is_large=is_large, has_ttl=n == 1) for n, name in enumerate("aaabb")]
    queue = queue_of(*writes, batch_cost_max=2)
    take = queue.take_large if is_large else queue.take_small
    assert take(holds_ttl=True) == [writes[0], writes[3]]
    assert queue.take_all() == [writes[1], writes[2], writes[4]]


def test_a_held_write_keeps_its_place():
    held, first, second = write(has_ttl=True), write(), write()
    queue = queue_of(held, first, second, batch_cost_max=1)
    assert queue.take_small(holds_ttl=True) + queue.take_small() + queue.take_small() == [first, held, second]
