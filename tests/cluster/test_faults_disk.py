"""Disks that fail, stall, fill up and rot under real processes, while clients' histories are judged.

What fails is the call itself: a library loaded before the C library stands between the process and the kernel
(shim/faults.c), SQLite's calls included. It needs a C compiler; a small file system needs root. Where these are not to
be had, the tests say so and are skipped.
"""

from __future__ import annotations

import contextlib
import errno
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.faulting import LONG, SEED, FailingDisk, cases, judged, shim
from tests.support.harness import Cluster, NodeServer, wait
from tests.support.load import flood, rows
from tests.support.proving import few
from tests.support.small_disks import Small, read_only, small, use_up_reserve

__all__ = ["shim", "small"]

Clusters = Callable[..., Cluster]
Failing = tuple[Cluster, dict[str, FailingDisk]]


@pytest.fixture(scope="module")
def started(shim: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Failing]:
    """A cluster whose disks can be told to fail, and these disks by the nodes' names, for one test after the other."""
    some = Cluster(tmp_path_factory.mktemp("failing"), 3, checkpoint_every=2000, retain=1000)
    disks = {node.name: FailingDisk(node, shim) for node in some.nodes}
    with some:
        yield some, disks


@pytest.fixture
def failing(started: Failing) -> Failing:
    """The same, with nothing broken, whatever the test before has left."""
    some, disks = started
    for disk in disks.values():
        disk.mend()
    some.start_nodes()
    some.wait_ready()
    wait_saved(some)  # a disk that was slow may still be in its last fsync
    return some, disks


def wait_saved(some: Cluster) -> None:
    """Wait until every node has its whole log on disk."""
    for node in some.nodes:
        some.wait(lambda node=node: (log := node.status()["log"])["persisted"] == log["last"], what="its log is saved")


def ended(node: NodeServer, *words: str) -> None:
    """The node ends with exit code 1 and without a traceback, and all of `words` are in the last thing that it says."""
    assert node.wait_ended() == 1, node.log
    said = [line for line in node.log.splitlines() if " CRITICAL " in line or " ERROR " in line]
    assert all(word in said[-1] for word in words), node.log
    assert "Traceback" not in node.log, node.log


@pytest.mark.slow
@pytest.mark.parametrize(
    "role,call",
    few(cases(("leader", "sync"), ("follower", "write"), ("leader", "write"), ("follower", "sync"), brief=2)),
)
def test_a_node_exits_on_a_log_io_error_and_the_cluster_loses_no_writes(
    failing: Failing, tmp_path: Path, role: str, call: str
) -> None:
    three, disks = failing
    with judged(three, tmp_path) as load:
        node = three.leader() if role == "leader" else three.followers()[0]
        disks[node.name].order(f"{call} /log/ errno {errno.EIO}")
        ended(node, "not write to the log", "Input/output error")
        load.wait_for(20, since_s=time.monotonic())
        disks[node.name].mend()
        node.start()


@pytest.mark.slow
def test_when_every_disk_fails_at_once_nothing_acknowledged_is_lost(failing: Failing, tmp_path: Path) -> None:
    three, disks = failing
    with judged(three, tmp_path):
        for disk in disks.values():
            disk.order(f"sync /log/ errno {errno.EIO}")
        three.wait(lambda: len(three.running) <= 1, what="a majority ends")
        for node in three.nodes:
            if node.alive:
                node.kill()  # it waits for the others with nothing to write, and can't find out
            else:
                ended(node, "not write to the log")
        for disk in disks.values():
            disk.mend()
        three.start_nodes()


@pytest.mark.slow
@pytest.mark.parametrize("call", cases("sync", "write", brief=1))
def test_a_node_exits_on_a_snapshot_io_error_and_the_cluster_loses_no_writes(
    failing: Failing, tmp_path: Path, call: str
) -> None:
    three, disks = failing
    with judged(three, tmp_path) as load:
        node = three.leader()
        disks[node.name].order(f"{call} state.db errno {errno.EIO}")
        with contextlib.suppress(OSError):
            node.ask(op="snapshot")
        ended(node, "state.db")
        load.wait_for(20, since_s=time.monotonic())
        disks[node.name].mend()
        node.start()


@pytest.mark.slow
def test_a_leader_that_cannot_read_its_log_exits_so_another_node_can_lead(shim: Path, tmp_path: Path) -> None:
    # This cluster keeps its whole log. Otherwise the leader might send a snapshot, and never read the log.
    three = Cluster(tmp_path, 3, checkpoint_every=10**6, retain=10**6)
    disks = {node.name: FailingDisk(node, shim) for node in three.nodes}
    with three:
        down = three.followers()[0]
        down.kill()
        flood(three.leader(), 500)
        for node in three.running:  # so that the entries that `down` needs are only on disk
            node.restart()
        leader = three.leader()
        with judged(three, tmp_path):
            disks[leader.name].order(f"read /log/ errno {errno.EIO}")
            down.start()
            ended(leader, "Input/output error")
            disks[leader.name].mend()
            leader.start()


@pytest.mark.slow
@pytest.mark.parametrize("role", cases("leader", "follower", brief=1))
def test_one_disk_with_slow_fsyncs_does_not_delay_writes(failing: Failing, tmp_path: Path, role: str) -> None:
    three, disks = failing
    with judged(three, tmp_path) as load:
        node = three.leader() if role == "leader" else three.followers()[0]
        disks[node.name].order("sync /log/ delay_ms 1000")
        load.wait_for(200, since_s=time.monotonic(), timeout_s=25.0)  # four writers that wait for that disk do 100
        disks[node.name].mend()


@pytest.mark.slow
def test_the_cluster_stays_correct_when_a_majority_of_disks_are_slow(failing: Failing, tmp_path: Path) -> None:
    three, disks = failing
    with judged(three, tmp_path) as load:
        for disk in list(disks.values())[:2]:
            disk.order("sync /log/ delay_ms 200")
        load.wait_for(20, since_s=time.monotonic())
        for disk in disks.values():
            disk.mend()


@pytest.mark.slow
def test_nodes_survive_an_exceeded_disk_quota_and_writes_resume_when_it_is_raised(failing: Failing) -> None:
    three, disks = failing
    three.wait_equal()
    for node in three.nodes:  # so that no checkpoint is due by itself
        assert node.ask(op="snapshot")["ok"]
    assert three.leader().ask(op="put", key="k", value=0)["ok"]  # a snapshot with nothing to write can't fail
    three.wait_equal()
    wait_saved(three)
    for disk in disks.values():
        disk.order(f"write /log/ errno {errno.EDQUOT}", f"write /state.db errno {errno.EDQUOT}")
    for node in three.nodes:
        assert node.ask(op="snapshot")["error"] == "read_only"
    three.wait(lambda: three.nodes[0].ask(op="put", key="k", value=1, timeout=1)["error"] == "read_only")
    for disk in disks.values():
        disk.mend()
    three.wait(lambda: three.nodes[0].ask(op="put", key="k", value=2, timeout=1)["ok"], what="writes go on")
    assert len(three.running) == 3


@pytest.mark.slow
def test_disks_that_fill_up_one_after_the_other_lose_nothing(small: Small, tmp_path: Path) -> None:
    three, disks = small(3)
    with judged(three, tmp_path) as load:
        for node in cases(three.leader(), *three.followers(), brief=1):
            disks[node.name].fill()
            use_up_reserve(three)
            three.wait(lambda node=node: read_only(node), what="the node notices")
            load.wait_for(20, since_s=time.monotonic())
            node.kill()  # what it has on disk is what counts
            disks[node.name].free()
            node.start()
            three.wait_ready()


def segments(node: NodeServer) -> list[Path]:
    """The files of the node's log, the oldest first."""
    return sorted((node.directory / "log").glob("*.log"))


def rot(path: Path, lot: random.Random) -> int:
    """Turn over one bit of what is written in `path`; returns at which byte."""
    data = path.read_bytes()
    at = lot.randrange(len(data.rstrip(b"\n")))
    with path.open("rb+") as file:
        file.seek(at)
        file.write(bytes([data[at] ^ 1 << lot.randrange(8)]))
    return at


def serves(node: NodeServer) -> bool:
    """Start the node and read all that it has. If it ends over that, it must say what is damaged.

    Damage in the log's last write looks like a torn write. The node starts, learns that it has lost an entry, and closes
    its connections to join again as a new member. So a failed read is repeated while the process lives.
    """

    def outcome() -> str | None:
        if not node.alive:
            return "ended"
        with contextlib.suppress(OSError, AssertionError):
            node.wait_listening()
            if node.ask(5.0, op="get", key="k", timeout=4)["ok"]:
                rows(node)
                return "serves"
        return None

    node.spawn()
    if wait(outcome, 30.0, f"{node.name} serves or ends") == "serves":
        return True
    ended(node, "damaged")
    return False


@pytest.mark.slow
@pytest.mark.parametrize("what", ["log", "snapshot"])
def test_a_bit_that_rotted_while_a_node_was_down_is_never_served(cluster: Clusters, tmp_path: Path, what: str) -> None:
    three = cluster(3, checkpoint_every=200, retain=100, replace_after=1)
    lot = random.Random(SEED)
    with judged(three, tmp_path) as load:
        for _ in range(30 if LONG else 1):
            node = lot.choice(three.nodes)
            load.wait_for(50, since_s=time.monotonic())
            node.kill()
            path = segments(node)[-1] if what == "log" else node.directory / "state.db"
            print(f"{node.name}: {path.name}, byte {rot(path, lot)}")
            if not serves(node):
                node.flags.append("--repair")
                node.start()
                node.flags.remove("--repair")
            # While its former self is a voter, the next fault would take the majority. That one goes after it votes.
            three.wait(lambda node=node: node.status()["role"] != "learner", what="it votes again")
            three.wait_ready()
            assert rows(node)
