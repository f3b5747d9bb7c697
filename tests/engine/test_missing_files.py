"""When a node notices that its files are gone, and what an interrupted rescue leaves. The real processes are in
tests/cluster/test_deleted_files.py."""

from __future__ import annotations

import random
import shutil
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from ddb.config import NodeSettings
from ddb.errors import CorruptLog, StartupError
from ddb.node import Node
from ddb.storage.disk import Disk
from ddb.storage.log import Log
from ddb.store import Store
from ddb.tools.sim.disk import Crash, SimDisk
from tests.support.log_batches import batch
from tests.support.simulated import Simulated


@pytest.mark.parametrize("name", ["log/00000001.log", "state.db", "identity.json", "ballast", "lock"])
def test_an_idle_node_notices_a_deleted_file_after_about_a_second(name: str) -> None:
    sim = Simulated(1)
    sim.settle()
    sim.run(5.0)
    node = sim.node("n1")
    sim.cluster.hosts["n1"].disk.remove(Path("/n1", name))
    sim.wait(lambda: node.is_leaving, within_s=1.2)


def test_a_power_cut_during_the_rescue_never_leaves_a_log_without_its_end() -> None:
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


def test_the_log_drops_a_segment_that_is_deleted_already() -> None:
    disk = SimDisk()
    with Log(Path("/log"), disk, segment_bytes_max=100) as log:
        for index in range(1, 5):
            log.write(None, [batch(index, index, 1)])
            log.sync()
        disk.remove(log.segments[0].path)
        assert log.drop_below(3) == (3, 1)


def test_no_checkpoint_goes_into_a_file_that_has_replaced_the_snapshot(tmp_path: Path) -> None:
    Store.open(tmp_path / "other.db").close()
    with Store.open(tmp_path / "state.db") as store:
        (tmp_path / "other.db").rename(store.path)
        with pytest.raises(StartupError, match="deleted or replaced"):
            store.begin_checkpoint(1, 1, None).write()


def test_a_directory_that_is_wiped_after_the_stop_has_begun_stays_away(tmp_path: Path) -> None:
    with closing(Node(NodeSettings(tmp_path / "n1", port=0))) as node:
        node.leave()
        shutil.rmtree(tmp_path / "n1")
    assert not list(tmp_path.iterdir())


def test_a_node_puts_nothing_back_into_a_directory_that_another_process_has_taken(tmp_path: Path) -> None:
    with closing(Node(NodeSettings(tmp_path, port=0))):
        for name in "lock", "state.db":
            (tmp_path / name).unlink()
        lock = Disk().lock(tmp_path / "lock")
    Disk().close(lock)
    assert [path.parent.name[:9] for path in tmp_path.rglob("state.db")] == ["set-aside"]
