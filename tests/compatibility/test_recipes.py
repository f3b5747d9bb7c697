"""Today's client and the real client of the previous release share locks, barriers, queues and counters."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import ddb
from ddb import Client
from tests.support import releases
from tests.support.harness import Cluster, wait
from tests.support.old_client import Old, old_client

NAME = '"it\'s" C:\\temp\\new 100%/\U0001f600'
HANG_S = 60


@pytest.fixture(scope="module")
def process() -> Iterator[Old]:
    with old_client(releases.PREVIOUS, NAME=NAME) as one:
        assert one("ddb.__version__") == releases.PREVIOUS
        yield one


@pytest.fixture
def old(process: Old, alone: Cluster) -> Iterator[Old]:
    """That process, with a new client."""
    assert process(f"(db := ddb.connect({alone.addresses!r}, timeout_s=30)) is None") is False
    yield process
    process("db.close()")


@pytest.mark.slow
@pytest.mark.parametrize("make", ["db.lock(NAME, 60)", "db.semaphore(NAME, 1, 60)", "db.election(NAME, 60)"])
def test_locks_are_mutually_exclusive_between_old_and_new_clients(client: Client, old: Old, make: str) -> None:
    mine = eval(make, {"db": client, "NAME": NAME})
    assert mine.acquire(0)
    first = mine.token
    assert old(f"(theirs := {make}).acquire(0)") is False
    assert old("[holder.token for holder in theirs.holders()]") == [first]
    old.begin(f"theirs.acquire({HANG_S})")
    wait(lambda: len(mine.contenders()) == 2)
    mine.release()
    assert old.result() is True

    second = old("theirs.token")
    assert not mine.acquire(0) and [holder.token for holder in mine.holders()] == [second]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(mine.acquire, HANG_S)
        wait(lambda: len(mine.contenders()) == 2)
        old("theirs.release()")
        assert waiting.result() and first < second < mine.token


@pytest.mark.slow
def test_each_holder_of_a_semaphore_counts_once_for_both_clients(client: Client, old: Old) -> None:
    with client.semaphore(NAME, 3, wait_s=0), client.semaphore(NAME, 3, wait_s=0):
        assert old("db.semaphore(NAME, 3, 60).acquire(0)") is True
        assert old("db.semaphore(NAME, 3, 60).acquire(0)") is False
        assert not client.semaphore(NAME, 3).acquire(0)


@pytest.mark.slow
def test_a_semaphore_limit_that_conflicts_with_an_old_client_is_refused(client: Client, old: Old) -> None:
    assert old("db.semaphore(NAME, 2, 60).acquire(0)") is True
    with pytest.raises(ddb.BadRequest, match="the limit 2, and not 3"):
        client.semaphore(NAME, 3).acquire(0)


@pytest.mark.slow
def test_old_and_new_clients_share_read_locks_write_locks_and_parties(client: Client, old: Old) -> None:
    with client.write_lock(NAME):
        assert old("db.read_lock(NAME).acquire(0)") is False
    with client.read_lock(NAME):
        assert old("db.write_lock(NAME).acquire(0), db.read_lock(NAME, 60).acquire(0)") == (False, True)
    assert not client.write_lock(NAME).acquire(0)

    with client.party(NAME, value="new") as party:
        assert old("(party := db.party(NAME, 60, value='old')).acquire(), party.members()") == (True, ["new", "old"])
        assert sorted(party.share("abcdef") + old("party.share('abcdef')")) == list("abcdef")


@pytest.mark.slow
@pytest.mark.parametrize("ttl_s", [None, 60])
def test_a_barrier_held_by_one_client_version_blocks_the_other(client: Client, old: Old, ttl_s: float | None) -> None:
    with client.barrier(NAME, ttl_s):
        assert old("db.barrier(NAME).wait(0)") is False
    assert old("db.barrier(NAME).wait(0)") is True
    old(f"(barrier := db.barrier(NAME, {ttl_s})).hold()")
    assert not client.barrier(NAME).wait(0)
    old("barrier.release()")
    assert client.barrier(NAME).wait(0)


@pytest.mark.slow
def test_both_clients_pass_a_double_barrier_together(client: Client, old: Old) -> None:
    barrier = client.double_barrier(NAME, 2, 60)
    old.begin(f"(barrier := db.double_barrier(NAME, 2, 60)).enter({HANG_S})")
    assert barrier.enter(HANG_S) and old.result() is True
    assert not barrier.leave(0)
    assert old(f"barrier.leave({HANG_S})") is True


@pytest.mark.slow
def test_each_queue_item_goes_to_exactly_one_client_whichever_version_enqueued_it(client: Client, old: Old) -> None:
    queue = client.queue(NAME)
    old("[db.queue(NAME).put([n, NAME]) for n in (1, 2)]")
    queue.put_all([[3, NAME], [4, b"\xff"]])
    with queue.take(0) as task:
        assert task.value == [1, NAME]
        assert old("(task := db.queue(NAME).take(0, 60).__enter__()).value") == [2, NAME]
    assert queue.get(0) == [3, NAME]
    assert old("task.__exit__(None, None, None), db.queue(NAME).get(0)") == (None, [4, b"\xff"])
    assert queue.size() == 0


@pytest.mark.slow
def test_old_and_new_clients_can_interleave_queue_puts_and_takes(client: Client, old: Old) -> None:
    queue = client.queue(NAME)
    for number in range(12):
        if number % 4 == 3:
            old(f"db.queue(NAME).put({number})")
        else:
            queue.put(number)
    for number in range(12):
        if number % 4 == 3:
            assert old("(task := db.queue(NAME).take(0, 60).__enter__()).value") == number
            continue
        with queue.take(0) as task:
            assert task.value == number
        if number in (4, 8):
            assert old("task.__exit__(None, None, None)") is None
    assert old("task.__exit__(None, None, None)") is None and queue.size() == 0


@pytest.mark.slow
def test_both_clients_add_to_one_counter(client: Client, old: Old) -> None:
    counter = client.counter(NAME)
    assert [counter.incr(), old("db.counter(NAME).incr(10)"), counter.incr()] == [1, 11, 12]
