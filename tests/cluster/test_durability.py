"""Acknowledged writes survive kills, torn and rotten files, compaction and full disks: real processes on loopback."""

from __future__ import annotations

import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ddb.config import Bounds, CheckpointPolicy
from tests.support.harness import Cluster, NodeServer
from tests.support.healthy import Healthy
from tests.support.load import Load, flood, rows
from tests.support.proving import few, size

Clusters = Callable[..., Cluster]
SEGMENT_BYTES = 256 << 10


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One cluster with a short log, for the tests that damage one follower and repair it."""
    directory, tuned = tmp_path_factory.mktemp("damaged"), {"segment_bytes_max": SEGMENT_BYTES}
    with Cluster(directory, 3, checkpoint_every=100, retain=10, replace_after=1, tuned=tuned) as running:
        yield running


@pytest.fixture
def three(shared: Cluster) -> Iterator[Cluster]:
    """The same, once the follower of the last test has its vote again."""

    def is_whole() -> bool:
        voters = {m["id"] for m in shared.leader().status()["members"] if m["role"] == "voter"}
        return voters == {node.status()["id"] for node in shared.nodes}

    shared.start_nodes()
    shared.wait(is_whole, what="all three vote")
    yield shared
    shared.print_logs()


def kill_all(nodes: Cluster) -> None:
    """kill -9 of every node at once."""
    for node in nodes.nodes:
        node.send_signal(signal.SIGKILL)
    for node in nodes.nodes:
        node.kill()


@pytest.mark.proof
def test_acknowledged_writes_survive_repeated_kill_9_of_all_nodes(cluster: Clusters) -> None:
    three = cluster(3, checkpoint_every=size(40, 300), retain=size(10, 50))
    loads = []
    for n in range(size(1, 6)):
        with Load(three, writers=6, prefix=f"round{n}") as load:
            load.wait_for(size(50, 150))
            kill_all(three)
        three.start_nodes()
        three.wait_ready()
        three.wait_equal()
        loads.append(load)
        for each in loads:
            each.check(three.nodes)
    assert len({s["digest"] for s in three.statuses().values()}) == 1


@pytest.mark.slow
def test_a_follower_that_was_down_for_ten_thousand_writes_catches_up(cluster: Clusters) -> None:
    three = cluster(3)
    down = three.followers()[0]
    down.kill()
    revs = flood(three.leader(), 10_000)
    down.start()
    three.wait_equal()
    assert {key: item["rev"] for key, item in rows(down).items()} == revs
    assert "installed the snapshot" not in down.log
    assert three.wait_ready().status()["digest"] == down.status()["digest"]


@pytest.mark.slow
def test_a_follower_that_was_down_past_the_logs_compaction_catches_up_by_snapshot(three: Cluster) -> None:
    before = flood(three.leader(), 50, "before/")
    three.wait_equal()
    down = three.followers()[0]
    down.kill()
    revs = flood(three.leader(), 200)
    leader = three.leader()
    for n in range(20):  # a batch is kept whole
        revs |= flood(leader, 1, f"behind{n}/")
    assert leader.ask(op="snapshot")["ok"]
    three.wait(lambda: leader.status()["log"]["first"] > max(before.values()) + 1, what="the log is compacted")
    with Load(three, nodes=[n for n in three.nodes if n is not down]) as load:
        down.start()
        three.wait(lambda: "installed the snapshot" in down.log, what="the snapshot has arrived")
        load.wait_for(20, since_s=time.monotonic())
    three.wait_equal()
    load.check(three.nodes)
    found = {key: item["rev"] for key, item in rows(down).items() if key in before or key in revs}
    assert found == {**before, **revs}
    assert len({s["digest"] for s in three.statuses().values()}) == 1
    # The entries that it received are durable here, too.
    down.restart()
    three.wait_equal()
    assert {**before, **revs}.items() <= {key: item["rev"] for key, item in rows(down).items()}.items()


@pytest.mark.slow
@pytest.mark.parametrize("victim", few(["receiver", "sender"]))
def test_a_snapshot_is_resent_if_its_sender_or_receiver_dies_mid_transfer(
    victim: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Only the simulated clock can say when the snapshot is half way."""
    caplog.set_level("INFO", "ddb")
    sim = Healthy(policy=CheckpointPolicy(entries=10, retain_entries=1), bounds=Bounds(snapshot_chunk_bytes=4096))
    for n in range(6):
        sim.fill(4, f"big{n}/", f"{n:04d}" * 1000)
    sim.run(1.0)
    sim.cluster.network.bytes_per_s |= {(name, "n4"): 100_000 for name in sim.running}
    newcomer = sim.join()
    sim.wait(lambda: "receiving the snapshot" in caplog.text)
    sim.run(0.3)
    assert "installed the snapshot" not in caplog.text
    dead = newcomer if victim == "receiver" else sim.first
    sim.kill(dead)
    if victim == "sender":
        sim.next_leader(dead)
    sim.start(dead)
    sim.settle()
    assert "installed the snapshot" in caplog.text
    assert sim.ask(newcomer, op="count", prefix="big")["count"] == 24
    assert not [path for path in sim.cluster.hosts[newcomer].disk.names if path.name.startswith("incoming")]


# Files that are torn or rotten


def segments(node: NodeServer) -> list[Path]:
    """The node's log files, the oldest first."""
    return sorted((node.directory / "log").glob("*.log"))


def records(path: Path) -> list[tuple[int, bytes]]:
    """The lines of a log file that are records, with their offsets."""
    at, found = 0, []
    for line in path.read_bytes().splitlines(keepends=True):
        if line != b"\n":
            found.append((at, line))
        at += len(line)
    return found


def tear(node: NodeServer) -> None:
    """Put the beginning of a write that no disk had taken whole behind the end of the log."""
    path = segments(node)[-1]
    offset, line = records(path)[-1]
    with path.open("rb+") as file:
        file.seek(offset + len(line))
        file.write(line[: len(line) // 2])
        file.truncate()


@pytest.mark.slow
def test_two_members_with_torn_logs_form_a_majority_while_the_third_is_down(three: Cluster) -> None:
    revs = flood(three.leader(), 50, "torn/")
    three.wait_equal()
    kill_all(three)
    away, *torn = three.nodes
    for node in torn:
        tear(node)
        node.start()
    three.wait_ready(voters=3)
    assert three.leader().ask(op="put", key="k", value=1)["ok"]
    away.start()
    three.wait_equal()
    for node in three.nodes:
        assert {key: item["rev"] for key, item in rows(node, "torn/").items()} == revs


@pytest.mark.slow
def test_a_member_whose_disk_lost_acknowledged_entries_rejoins_as_a_new_member(cluster: Clusters) -> None:
    three = cluster(3, replace_after=1)
    revs = flood(three.leader(), 200)
    three.wait_equal()
    forgetful = three.followers()[0]
    id_before = forgetful.status()["id"]
    forgetful.kill()
    path = segments(forgetful)[-1]
    with path.open("rb+") as file:
        file.truncate(max(offset for offset, line in records(path) if b'"entries"' in line))
    forgetful.start()
    three.wait(lambda: forgetful.status()["id"] != id_before, what="it has become a new member")
    three.wait_equal()
    assert {key: item["rev"] for key, item in rows(forgetful).items()} == revs


def refused(node: NodeServer, *words: str) -> None:
    """The node does not start: exit code 1, one sentence with all of `words`, no traceback."""
    node.spawn()
    assert node.wait_ended() == 1, node.log
    assert "Traceback" not in node.log, node.log
    errors = [line for line in node.log.splitlines() if " ERROR " in line or " CRITICAL " in line]
    assert len(errors) == 1 and all(word in errors[0] for word in words), node.log


def repair(nodes: Cluster, node: NodeServer) -> None:
    """Start `node` once with --repair, and see that everything is there again, and the damaged data beside it."""
    expected = rows(nodes.leader())
    node.flags.append("--repair")
    node.start()
    node.flags.remove("--repair")
    nodes.wait_ready()
    nodes.wait_equal()
    assert rows(node) == expected
    assert list(node.directory.glob("set-aside-*/why.txt"))
    node.restart()
    nodes.wait_ready()
    nodes.wait_equal()
    assert rows(node) == expected
    assert len({s["digest"] for s in nodes.statuses().values()}) == 1


def flip(path: Path, offset: int) -> None:
    """Turn one bit over."""
    with path.open("rb+") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 4]))


@pytest.mark.slow
@pytest.mark.parametrize("compacted", [False, True])
def test_a_flipped_byte_in_the_log_is_refused_until_it_is_repaired_from_the_leader(
    cluster: Clusters, compacted: bool
) -> None:
    flags = {"checkpoint_every": 50, "retain": 5} if compacted else {}
    three = cluster(3, replace_after=1, **flags)
    for n in range(8):  # several groups
        flood(three.leader(), 20, f"flood{n}/")
    three.wait_equal()
    rotten = three.followers()[0]
    rotten.kill()
    path = segments(rotten)[-1]
    lines = records(path)
    offset, line = lines[len(lines) // 2]
    flip(path, offset + len(line) // 2)
    if compacted:
        flood(three.leader(), 100, "later/")
    refused(rotten, str(path), f"byte {offset}", "--repair")
    repair(three, rotten)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["rotten", "cut", "garbage"])
def test_a_damaged_snapshot_is_refused_until_it_is_repaired_from_the_leader(three: Cluster, how: str) -> None:
    for n in range(3):
        revs = flood(three.leader(), 60, f"flood{n}/")
    rotten = three.followers()[0]
    three.wait_equal()
    assert rotten.ask(op="snapshot")["rev"] >= max(revs.values())
    three.wait(lambda: rotten.status()["log"]["first"] > min(revs.values()) - 120, what="its log is compacted")
    rotten.kill()
    path = rotten.directory / "state.db"
    if how == "rotten":
        found = [match.start() for match in re.finditer(rb'flood0/000007"v{64}', path.read_bytes())]
        assert found, "the row is in the file, perhaps also where a page has outlived its use"
        for at in found:
            flip(path, at + 40)
    elif how == "cut":
        with path.open("rb+") as file:
            file.truncate(path.stat().st_size // 2)
    else:
        path.write_bytes(b"\x00garbage" * 1000)
    refused(rotten, str(path), "--repair")
    repair(three, rotten)


@pytest.mark.slow
def test_a_node_whose_log_is_missing_refuses_to_start(three: Cluster) -> None:
    revs = flood(three.leader(), 50, "missing/")
    lost = three.followers()[0]
    lost.kill()
    shutil.rmtree(lost.directory / "log")
    refused(lost, "log", "missing", str(lost.directory))
    lost.wipe()  # as it says
    lost.start()
    three.wait_equal()
    assert {key: item["rev"] for key, item in rows(lost, "missing/").items()} == revs


@pytest.mark.slow
def test_a_missing_snapshot_is_rebuilt_from_the_log_unless_the_log_was_compacted(cluster: Clusters) -> None:
    three = cluster(3, checkpoint_every=30, retain=1, replace_after=1, tuned={"segment_bytes_max": SEGMENT_BYTES})
    revs = flood(three.leader(), 100)
    lost = three.followers()[0]
    three.wait(lambda: lost.status()["snapshot"]["rev"] > 60, what="it has a snapshot")
    lost.kill()
    (lost.directory / "state.db").unlink()
    lost.start()
    three.wait_equal()
    assert {key: item["rev"] for key, item in rows(lost).items()} == revs
    for n in range(24):  # more than a segment of the log holds
        three.leader().ask(op="put", key=f"big{n}", value="b" * (SEGMENT_BYTES // 16))
    three.wait_equal()
    assert lost.ask(op="snapshot")["ok"] is True
    three.wait(lambda: segments(lost)[0].name != "00000001.log", what="the first segment is dropped")
    lost.kill()
    (lost.directory / "state.db").unlink()
    refused(lost, str(lost.directory / "state.db"), "--repair")
    repair(three, lost)


@pytest.mark.slow
def test_repair_is_refused_on_a_single_node_and_changes_nothing(cluster: Clusters) -> None:
    one = cluster(1, registry=False)
    node = one.nodes[0]
    for n in range(3):
        flood(node, 20, f"flood{n}/")
    node.kill()
    path = segments(node)[-1]
    lines = records(path)
    offset, line = lines[len(lines) // 2]
    flip(path, offset + len(line) // 2)
    before = path.read_bytes()
    node.flags.append("--repair")
    refused(node, "no reachable member", "backup")
    assert path.read_bytes() == before


@pytest.mark.slow
def test_one_of_two_voters_with_a_damaged_log_gets_its_data_from_the_other(cluster: Clusters) -> None:
    two = cluster(2, start=False, expect=2).start(ready=False)
    two.wait_ready(voters=2)
    for n in range(3):
        flood(two.leader(), 20, f"flood{n}/")
    two.wait_equal()
    rotten = two.leader()
    expected = rows(rotten)
    rotten.kill()
    path = segments(rotten)[-1]
    lines = records(path)
    offset, line = lines[len(lines) // 2]
    flip(path, offset + len(line) // 2)
    rotten.flags.append("--repair")
    rotten.start()
    two.wait_ready(voters=2)
    two.wait_equal()
    assert rows(rotten) == expected
