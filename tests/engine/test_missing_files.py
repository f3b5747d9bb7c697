"""When a node notices that its files are gone, and what an interrupted rescue leaves. The real processes are in
tests/cluster/test_deleted_files.py."""

from __future__ import annotations

import random
import shutil
import subprocess
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from ddb.config import NodeSettings
from ddb.discovery.missing_files import MissingFiles as RegistryFiles
from ddb.errors import CorruptLog, StartupError
from ddb.node import Node
from ddb.process.operating_system import OperatingSystem
from ddb.storage.disk import Disk
from ddb.storage.log import Log
from ddb.store import Store
from ddb.tools.sim.disk import Crash, SimDisk
from tests.support.alone import node_alone
from tests.support.harness import Cluster
from tests.support.log_batches import batch
from tests.support.simulated import Simulated


@pytest.mark.parametrize("name", ["log/00000001.log", "state.db", "identity.json"])
def test_an_idle_node_notices_a_deleted_file_after_about_a_second(name: str) -> None:
    sim = Simulated(1)
    sim.settle()
    sim.run(5.0)
    node = sim.node("n1")
    sim.cluster.hosts["n1"].disk.remove(Path("/n1", name))
    sim.wait(lambda: node.is_leaving, within_s=1.2)


@pytest.mark.slow
def test_a_power_cut_while_restoring_deleted_files_never_leaves_a_truncated_log() -> None:
    directory = Path("/n1/log")
    for step in count():
        sim = Simulated(1, segment_bytes_max=400)
        sim.settle()
        rev = max(sim.put("n1")["rev"] for _ in range(6))
        disk, engine = sim.cluster.hosts["n1"].disk, sim.node("n1").engine
        assert len(disk.list(directory)) > 2
        for name in disk.list(directory):
            disk.remove(directory / name)
        disk.fsync_dir(disk.open_directory(directory))
        disk.crash_at = disk.changes + step
        with suppress(Crash):
            engine.close()
        has_ended = not disk.down
        disk.crash(random.Random(step))
        if has_ended:
            break
        if any(name.endswith(".log") for name in disk.list(directory)):
            with suppress(CorruptLog), Log(directory, disk) as log:
                assert log.last[0] == rev
    with Log(directory, disk) as log:
        assert (log.base[0], log.last[0]) == (0, rev)


def test_log_compaction_tolerates_a_segment_that_was_already_deleted() -> None:
    disk = SimDisk()
    with Log(Path("/log"), disk, segment_bytes_max=100) as log:
        for index in range(1, 5):
            log.write(None, [batch(index, index, 1)])
            log.sync()
        disk.remove(log.segments[0].path)
        assert log.drop_below(3) == (3, 1)


def test_a_checkpoint_fails_if_another_file_has_replaced_the_snapshot(tmp_path: Path) -> None:
    Store.open(tmp_path / "other.db").close()
    with Store.open(tmp_path / "state.db") as store:
        (tmp_path / "other.db").rename(store.path)
        with pytest.raises(StartupError, match="deleted or replaced"):
            store.begin_checkpoint(1, 1, None).write()


def test_a_data_directory_deleted_during_shutdown_is_not_recreated(tmp_path: Path) -> None:
    with closing(Node(NodeSettings(tmp_path / "n1", port=0))) as node:
        node.leave()
        shutil.rmtree(tmp_path / "n1")
    assert not list(tmp_path.iterdir())


def test_a_node_sets_its_data_aside_if_another_process_has_locked_its_directory(tmp_path: Path) -> None:
    with closing(Node(NodeSettings(tmp_path, port=0))):
        for name in "lock", "state.db":
            (tmp_path / name).unlink()
        lock = Disk().lock(tmp_path / "lock")
    Disk().close(lock)
    assert [path.parent.name[:9] for path in tmp_path.rglob("state.db")] == ["set-aside"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "again", ["rm log/*", "rm $(ls log/*.log | tail -n 1)", "rm state.db*", "rm *.json", "rm -r *"]
)
def test_a_second_deletion_just_before_the_restart_loses_nothing(tmp_path: Path, again: str) -> None:
    with node_alone(tmp_path, "--retain", "0", tuned={"segment_bytes_max": 2000}) as process:
        for number in range(10):
            assert process.ask(op="put", key=str(number), value="x" * 1000)["ok"]
            assert number != 4 or process.ask(op="snapshot")["ok"]
    settings, scripts = NodeSettings(process.directory, name=process.name, port=0), [again, again]

    def content(node: Node) -> tuple:
        return node.engine.replica.raft.id, node.engine.store.meta.applied, node.engine.log.base

    def start(disk: Disk) -> Node:
        subprocess.run(["sh", "-ec", scripts.pop() if scripts else ""], cwd=settings.data_dir, check=True)
        return Node(settings, OperatingSystem(disk))

    with closing(Node(settings)) as node:
        before, last, missing = content(node), node.engine.log.last, node.engine.missing_files
        shutil.rmtree(settings.data_dir / "log")
        missing.will_restart = True
    missing.restart(start).close()
    with closing(Node(settings)) as node:
        assert content(node) == before and node.engine.log.last >= last


def test_no_node_restarts_without_its_certificate(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        settings = NodeSettings(cluster.nodes[0].directory, name="n1", port=0)
    victims = [settings.data_dir / name for name in ("certificate.pem", "log/00000001.log")]

    def start(disk: Disk) -> Node:
        while victims:
            victims.pop().unlink()
        return Node(settings, OperatingSystem(disk))

    with closing(Node(settings)) as node:
        last, missing = node.engine.log.last, node.engine.missing_files
        victims[1].unlink()
        missing.will_restart = True
    with closing(missing.restart(start)) as node:
        assert node.identity.certificate is not None and node.engine.log.last >= last


@pytest.mark.parametrize("was_checked", [False, True])
def test_log_truncation_at_any_offset_is_detected_even_after_later_writes(was_checked: bool) -> None:
    for size in count():
        disk = SimDisk()
        with Log(Path("/log"), disk, segment_bytes_max=1000) as log:
            (segment,) = log.segments
            log.write(None, [batch(1, 1, 1)])
            log.sync()
            assert not (was_checked and log.truncated_files())
            loses_records = size < segment.end
            disk.truncate(segment.handle, size)
            log.write(None, [batch(2, 2, 1)])
            log.sync()
            assert bool(log.truncated_files()) == loses_records
        if not loses_records:
            break


def test_a_node_creates_no_lock_while_its_directory_is_being_deleted(tmp_path: Path) -> None:
    with closing(Node(NodeSettings(tmp_path, port=0))) as node:
        for now, name in enumerate(["lock", "ballast", "ddb.sock"]):
            (tmp_path / name).unlink()
            node.engine.missing_files.tick(now)
            assert not (tmp_path / "lock").exists()
        node.engine.missing_files.tick(3)
        assert (tmp_path / "lock").exists()


def test_a_registry_writes_nothing_while_its_directory_is_being_deleted(tmp_path: Path) -> None:
    paths = [tmp_path / name for name in ("registry.json", "codes.json", "admin.ddb", "lock")]
    for path in paths:
        path.touch()
    files = RegistryFiles(paths[0], paths[0].touch, lambda: True)
    for path in paths[:-1]:
        path.unlink()
        files.check()
        assert not paths[0].exists()
    files.check()
    assert paths[0].exists()


# A node in whose directory `rm -r` takes one step whenever the node sleeps, so that no timer decides the order.
DELETED_SLOWLY = """
import os, sys, types
from ddb import node
from ddb.engine import missing_files
steps = ["rm -r n1/log", "rm n1/identity.json", "rm n1/*", "rmdir n1 && touch deleted"]
missing_files.time = types.SimpleNamespace(sleep=lambda _: steps and os.system(steps.pop(0)))
sys.exit(node.main())
"""


def test_a_node_saves_its_data_only_when_the_deletions_have_stopped(tmp_path: Path) -> None:
    (tmp_path / "deleted_slowly.py").write_text(DELETED_SLOWLY)
    with closing(Cluster(tmp_path, 1, registry=False)) as cluster:
        (node,) = cluster.nodes
        node.module, node.inherits = "deleted_slowly", True
        cluster.start()
        (node.directory / "state.db").unlink()
        cluster.wait(lambda: "recreated its files" in node.log or not node.alive)
        assert (tmp_path / "deleted").exists() and any(node.directory.glob("set-aside-*/log/*.log"))
