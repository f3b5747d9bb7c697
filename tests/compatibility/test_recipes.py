"""Today's client and the real clients of earlier releases share locks, barriers, queues and counters."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import cache
from unittest import mock

import pytest

import ddb
from ddb.client.client import Client
from ddb.client.transport.connections import Link
from tests.support import releases, upgrading
from tests.support.harness import Cluster, wait
from tests.support.old_client import Old, old_client
from tests.support.processes import ddb as run_ddb
from tests.support.proving import few

NAME = '"it\'s" C:\\temp\\new 100%/\U0001f600'
HANG_S = 60


@pytest.fixture(scope="module")
def processes() -> Iterator[Callable[[str], Old]]:
    """Gives the process of a release. It runs for all tests of this file."""
    with ExitStack() as stack:

        @cache
        def of(release: str) -> Old:
            return stack.enter_context(old_client(release, NAME=NAME))

        yield of


@pytest.fixture(params=releases.RELEASES)
def old(request: pytest.FixtureRequest, processes: Callable[[str], Old], alone: Cluster) -> Iterator[Old]:
    """That process, with a new client."""
    one = processes(request.param)
    assert one("ddb.__version__") == request.param
    assert one(f"(db := ddb.connect({alone.addresses!r}, timeout_s=30)) is None") is False
    yield one
    one("db.close()")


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
@pytest.mark.parametrize("old", releases.since("5.0.0"), indirect=True)
def test_a_semaphore_limit_that_conflicts_with_an_old_client_is_refused(client: Client, old: Old) -> None:
    assert old("db.semaphore(NAME, 2, 60).acquire(0)") is True
    with pytest.raises(ddb.BadRequest, match="the limit 2, and not 3"):
        client.semaphore(NAME, 3).acquire(0)


@pytest.mark.slow
@pytest.mark.parametrize("old", few(releases.since("5.0.0")), indirect=True)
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
            queue.put(number, priority=0 if old.release == "4.0.0" else 100)  # as the old client does
    for number in range(12):
        if number % 4 == 3:
            assert old("(task := db.queue(NAME).take(0, 60).__enter__()).value") == number
            continue
        with queue.take(0) as task:
            assert task.value == number
        if number in (4, 8):
            assert old("task.__exit__(None, None, None)") is None
    assert old("task.__exit__(None, None, None)") is None and queue.size() == 0


def fail_next(queue: ddb.Queue) -> None:
    with pytest.raises(ArithmeticError), queue.take(0, HANG_S):
        raise ArithmeticError


@pytest.mark.slow
@pytest.mark.parametrize("release", ["5.2.0", "5.1.0"])
def test_both_clients_share_a_queue_across_an_upgrade(tmp_path, processes: Callable[[str], Old], release: str) -> None:
    cluster, old = Cluster(tmp_path, 1, registry=False), processes(release)
    take, complete = "(task := queue.take(0, 600).__enter__()).value", "task.__exit__(None, None, None)"
    releases.install(release, *cluster.nodes)
    with cluster:
        db = cluster.client(timeout_s=HANG_S)
        queue = db.queue(NAME)
        old(f"(queue := (db := ddb.connect({cluster.addresses!r}, timeout_s=30)).queue(NAME)) is None")
        assert [old("queue.put(1)"), queue.put(2), old(take)] == [1, 2, 1]
        with queue.take(0, 600) as task:
            upgrading.replace(None, *cluster.nodes)
            assert [old("queue.put(3)"), queue.put(4)] == [3, 4]
            assert run_ddb(cluster.addresses, "upgrade").returncode == 0
            assert [queue.put(5), old("queue.put(6)"), queue.put(7, delay_s=3600)] == [5, 6, 7]
            fail_next(db.queue(NAME, attempts_max=1))
            assert task.value == 2 and old(complete) is None
        fail_next(db.queue(NAME, backoff_s=3600))
        fail_next(queue)
        assert [old(take), old(complete)] == [5, None]
        fail_next(queue)
        assert [old("queue.get(0)"), old("queue.get(0)"), old(take)] == [6, "NotInTime", "NotInTime"]
        assert queue.retry(3) and old("queue.get(0)") == 3
        assert queue.put(8, delay_s=0.2) == old(f"queue.get({HANG_S})") == 8
        assert queue.drop(4) and queue.drop(7)
        assert list(db.children(queue.prefix)) == ["tickets"]
        db.delete_prefix(queue.prefix)
        assert [old("queue.put(9)"), queue.put(10)] == [9, 10]
        old("db.close()")


@pytest.mark.slow
@pytest.mark.parametrize("release", ["5.2.0", "5.1.0", "5.0.0"])
def test_an_old_node_supports_basic_queues_and_newer_features_require_an_upgrade(tmp_path, release) -> None:
    cluster = Cluster(tmp_path, 1, registry=False)
    releases.install(release, *cluster.nodes)
    with cluster:
        db = cluster.client(timeout_s=HANG_S)
        queue = db.queue(NAME)
        with mock.patch.object(Link, "__init__", autospec=True, side_effect=Link.__init__) as connect:
            for number in range(10):
                queue.put_all([number, b"\xff"])
                with queue.take(0, 600) as task:
                    assert (task.value, task.number, queue.get(0)) == (number, 2 * number + 1, b"\xff")
        assert 0 < connect.call_count < 10
        queue.put_all(["taken", "waiting"])
        with queue.take(0, 600) as task:
            for call in (
                lambda: task.attempt,
                lambda: task.enqueue(queue, 1),
                lambda: queue.put(1, delay_s=1),
                lambda: db.queue(NAME, attempts_max=2).take(0).__enter__(),
                lambda: db.queue(NAME, backoff_s=1).take(0).__enter__(),
                lambda: db.transact(lambda tx: (tx.put("k", 1), tx.enqueue(queue, 1))),
                lambda: queue.retry(22),
                lambda: queue.drop(22),
                queue.clear,
            ):
                with pytest.raises(ddb.BadRequest, match="`ddb upgrade`"):
                    call()
        assert (queue.get(0), queue.size(), queue.failed(), db.get("k")) == ("waiting", 0, [], None)


@pytest.mark.slow
def test_both_clients_add_to_one_counter(client: Client, old: Old) -> None:
    counter = client.counter(NAME)
    assert [counter.incr(), old("db.counter(NAME).incr(10)"), counter.incr()] == [1, 11, 12]


@pytest.mark.slow
def test_a_large_put_all_works_on_5_0_0_whose_sessions_cache_only_short_replies(tmp_path) -> None:
    cluster = Cluster(tmp_path, 1, registry=False)
    releases.install("5.0.0", *cluster.nodes)
    with cluster:
        queue = cluster.client().queue(NAME)
        assert queue.put_all([b"\xff"] * 2000) == 2000
        file = str(tmp_path / "saved")
        for words in (["export", file], ["del", "--all"], ["import", file]):
            assert run_ddb(cluster.addresses, *words).returncode == 0
        assert (queue.size(), queue.get()) == (2000, b"\xff")
