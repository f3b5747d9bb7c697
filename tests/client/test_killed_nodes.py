"""The blocking client and real nodes that are killed, frozen or replaced. test_failover.py has more faults, on simulated
time."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import ddb
from ddb import aio, errors
from ddb.client.results import Event
from tests.conftest import failed_key
from tests.support.either_client import Program
from tests.support.harness import Cluster, wait
from tests.support.processes import environment
from tests.support.proving import State, few, size
from tests.support.timeouts import HANG_S, HOUR_S

KEY = '"\\😀'
VALUE = ['"\\', 10**30, "😀"]


INCREMENTS = size(400, 16_000)


KILLS = size(1, 10)


CLIENTS = size(4, 16)


EVENTS = size(100, 3_000)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("three"), 3) as cluster:
        yield cluster


@pytest.fixture
def three(shared: Cluster, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Three running nodes without a key, the same for all tests. If a test fails, their logs are printed."""
    for server in reversed(shared.servers):
        if not server.alive:
            server.start()
    shared.wait_ready(30)
    with ddb.connect(shared.addresses, timeout_s=30) as db:
        db.delete_prefix("", all_keys=True)
    yield shared
    if request.node.stash.get(failed_key, False):
        shared.print_logs()


@contextlib.contextmanager
def leaders_killed(cluster: Cluster, times: int, done: Callable[[], float]) -> Iterator[None]:
    """Kill the leader, and start it again, `times` times, spread evenly over the work within (`done`: from 0 to 1)."""
    failures: list[BaseException] = []

    def harm() -> None:
        try:
            for number in range(times):
                leader = cluster.leader()  # first, so that the work does not end while it is looked for
                wait(lambda part=(number + 0.3) / times: done() >= part, 120, f"kill {number + 1}'s turn")
                leader.kill()
                leader.start()
                cluster.wait_ready(30)
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=harm)
    thread.start()
    yield
    thread.join()
    assert not failures, failures


def assert_counted(cluster: Cluster, acknowledged: list[int]) -> None:
    """Each answer was another number, and together they are what the counter says."""
    assert sorted(acknowledged) == list(range(1, INCREMENTS + 1))
    with ddb.connect(cluster.addresses, timeout_s=30) as db:
        assert db["n"] == len(acknowledged)


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize(
    ("do", "fault"),
    few([(ddb, "kill"), (aio, "freeze"), *size([], [(ddb, "freeze"), (aio, "kill")])]),
    indirect=["do"],
    ids=lambda value: getattr(value, "__name__", value),
)
def test_exactly_once_calls_neither_fail_nor_apply_twice_when_the_leader_fails(
    do: Program, three: Cluster, fault: str
) -> None:
    db = do.connect(three.addresses, exactly_once=True)
    counted: list[int] = []
    over = threading.Event()

    def count() -> None:
        while not over.is_set():
            counted.append(do(db.incr(KEY)).value)

    def count_in_pipelines() -> None:
        while not over.is_set():
            pipe = db.pipeline()
            calls = [pipe.incr(KEY) for _ in range(size(20, 100))]
            do(pipe.send())
            counted.extend([call.result.value for call in calls])

    def count_with_a_lease() -> None:
        while not over.is_set():
            lease = do(db.lease(600))
            assert do(db.put("mine", VALUE, if_={"exists": False}, lease=lease))
            counted.append(do(db.incr(KEY)).value)
            do(db.lease_revoke(lease.id))

    def go_on() -> None:
        before = len(counted)
        wait(lambda: len(counted) > before + size(50, 200) or any(worker.done() for worker in workers), HANG_S)

    workers = [do.threads.submit(work) for work in [count] * 8 + [count_in_pipelines, count_with_a_lease]]
    try:
        for _ in range(size(1, 10)):
            leader = three.wait_ready(HANG_S)
            go_on()
            harm, heal = (leader.kill, leader.start) if fault == "kill" else (leader.stop_signal, leader.cont)
            harm()
            try:
                go_on()
            finally:
                heal()
        go_on()
    finally:
        over.set()
    for worker in workers:
        worker.result()
    assert sorted(counted) == list(range(1, len(counted) + 1))
    assert do(db.get(KEY)).value == len(counted) and not do(db.leases())


@pytest.mark.proof
@pytest.mark.slow
def test_every_acknowledged_incr_is_counted_once_through_leader_kills(three: Cluster, record_property: State) -> None:
    acknowledged: list[int] = []

    def count(share: int) -> None:
        with ddb.connect(three.addresses, timeout_s=30) as db, db.session():
            for _ in range(share):
                acknowledged.append(db.incr("n").value)

    with leaders_killed(three, KILLS, lambda: len(acknowledged) / INCREMENTS), ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(count, [INCREMENTS // CLIENTS] * CLIENTS))
    assert_counted(three, acknowledged)
    record_property("acknowledged", len(acknowledged))
    record_property("kills", KILLS)


# Watches


def assert_each_once(events: list[Event], written: dict[int, tuple[str, Any]]) -> None:
    assert [event.rev for event in events] == sorted(written), "each change once, in order"
    assert [(event.key, event.value) for event in events] == [written[rev] for rev in sorted(written)]


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.parametrize("position", size([None], [None, 1]))
def test_a_watch_delivers_each_change_once_and_in_order_across_leader_kills(
    three: Cluster, position: int | None, record_property: State
) -> None:
    kills = size(1, 15)
    servers = three.addresses if position is None else three.nodes[position].address
    written: dict[int, tuple[str, Any]] = {}
    events: list[Event] = []
    with (
        ddb.connect(servers, timeout_s=30, discover=position is None) as watcher,
        ddb.connect(three.addresses, timeout_s=30) as db,
        watcher.watch(prefix="w/") as watch,
    ):
        thread = threading.Thread(target=lambda: events.extend(watch))
        thread.start()
        with leaders_killed(three, kills, lambda: len(written) / EVENTS), db.session():
            for n in range(EVENTS):
                key = f"w/{n % 7}"
                written[db.put(key, n).rev] = (key, n)
                db.put("other", n)
        wait(lambda: len(events) >= len(written), 30, "all is told")
        watch.close()
        thread.join(10)
        assert not thread.is_alive()
    assert_each_once(events, written)
    record_property("events", len(events))
    record_property("kills", kills)


# Holders that die


HOLDER = """
import sys, ddb
db = ddb.connect(sys.argv[1], timeout_s=60)
lock = db.lock("resource", ttl_s=0.3)
lock.acquire()
print(flush=True)
sys.stdin.readline()
print(lock.lost, db.put("page", "stale", if_=lock.guard).applied)
"""


@pytest.mark.slow
def test_a_frozen_holder_detects_its_lost_lock_and_its_guarded_write_is_rejected(three: Cluster) -> None:
    command = [sys.executable, "-c", HOLDER, three.addresses]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        ddb.connect(three.addresses, timeout_s=HANG_S) as db,
        subprocess.Popen(command, env=environment(), **pipes) as holder,
    ):
        try:
            holder.stdout.readline()
            holder.send_signal(signal.SIGSTOP)
            with db.lock("resource", ttl_s=HOUR_S, wait_s=HANG_S) as lock:
                assert db.put("page", "fresh", if_=lock.guard)
                holder.send_signal(signal.SIGCONT)
                assert holder.communicate("\n")[0] == "True False\n"
                assert db["page"] == "fresh"
        finally:
            holder.kill()


def test_the_registry_is_enough_to_find_the_cluster(three: Cluster) -> None:
    with ddb.connect(registry=three.registry.address, timeout_s=HANG_S) as db:
        db.put("k", "v")
        three.registry.kill()
        assert db["k"] == "v" and len(db.members()) == 3


@pytest.mark.slow
def test_promote_remove_snapshot_and_log_calls_work_on_a_real_cluster(three: Cluster) -> None:
    fourth = three.new_node()
    fourth.start()
    with ddb.connect(three.addresses, timeout_s=30) as db:

        def roles() -> dict[str, str]:
            return {member.address: member.role for member in db.members()}

        wait(lambda: any(member.get("spare") for member in db.call({"op": "members"})["members"]), 30)
        name = db.ping(at=fourth.address)["node"]
        with pytest.raises(errors.BadRequest, match=f"{name!r} stays a spare"):
            db.member_promote(name)
        promoted = db.member_promote(three.nodes[0].name)  # it votes already
        assert roles()[fourth.address] == "learner" and promoted > 0

        rev = db.put("k", "v").rev
        wait(lambda: db.snapshot(at=fourth.address) >= rev)
        assert db.status(at=fourth.address)["snapshot"]["rev"] >= rev
        assert [entry["index"] for entry in db.log(rev, 1, at=fourth.address)] == [rev]
        assert db.member_remove(name) > promoted and fourth.address not in roles()
    three.nodes.pop().kill()
