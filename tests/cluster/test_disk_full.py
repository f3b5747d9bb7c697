"""A disk without room: real nodes, each in a small file system of its own, which a filler file takes up and gives back.

Mounting needs root; where it isn't allowed, these tests say so and are skipped. (tests/storage/test_log_crash.py and
tests/storage/test_log.py fill a simulated disk at every single write.)
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from ddb.errors import ReadOnly
from ddb.protocol.messages import FreeSpace
from ddb.storage.ballast import Ballast
from ddb.store import Store
from tests.support.harness import NodeServer
from tests.support.load import Load, Register, rows
from tests.support.processes import environment
from tests.support.proving import few
from tests.support.small_disks import Disk, Small, read_only, small, use_up_reserve
from tests.support.stores import checkpoint, put, remove

__all__ = ["small"]


@pytest.mark.slow
def test_a_cluster_goes_on_while_a_followers_disk_is_full(small: Small) -> None:
    three, disks = small(3)
    full = three.followers()[0]
    with Load(three) as load, Register(three) as register:
        disks[full.name].fill()
        use_up_reserve(three)
        three.wait(lambda: read_only(full), what="the node notices")
        load.wait_for(20, since_s=time.monotonic())
        reads = register.reads[full.name]
        three.wait(lambda: register.reads[full.name] > reads + 5, what="reads at the full node go on")
        disks[full.name].free()
        three.wait(lambda: not read_only(full), what="the node notices that there is room again")
    three.wait_equal()
    load.check(three.nodes)


@pytest.mark.slow
def test_a_leader_with_a_full_disk_is_replaced_and_no_acknowledged_write_is_lost(small: Small) -> None:
    three, disks = small(3)
    with Load(three) as load, Register(three):
        full = three.wait_ready()
        disks[full.name].fill()
        use_up_reserve(three)
        three.wait(lambda: three.leader() is not full, what="another node leads")
        load.wait_for(20, since_s=time.monotonic())
        full.kill()  # what it has on disk is what counts
        disks[full.name].free()
        full.start()
        three.wait_ready()
    three.wait_equal()
    load.check(three.nodes)


@pytest.mark.parametrize("count", few([1, 3]))
def test_with_every_disk_full_reads_continue_and_writes_are_refused_until_space_is_freed(
    small: Small, count: int
) -> None:
    some, disks = small(count)
    leader = some.leader()
    assert leader.ask(op="put", key="k", value="before")["ok"]
    some.wait_equal()
    for disk in disks.values():
        disk.fill()
    # Space that the log had reserved takes a few more, and the ballast the one that finds out.
    said = []
    while not said or said[-1].get("error") != "read_only":
        said.append(leader.ask(op="put", key=f"w{len(said)}", value="x" * 20_000))
        assert said[-1]["ok"] or (said[-1]["error"] == "read_only" and len(said) < 100), said[-1]
    assert "free" in said[-1]["message"]
    for node in some.nodes:
        assert node.ask(op="get", key="k")["value"] == "before"
    for disk in disks.values():
        disk.free()
    some.wait(lambda: some.nodes[0].ask(op="put", key="k", value="after")["ok"], what="writes go on")
    some.wait_ready()
    some.wait_equal()
    for node in some.nodes:
        assert node.ask(op="get", key="k")["value"] == "after"
        found = rows(node, "w")
        assert all(f"w{n}" in found for n, reply in enumerate(said) if reply["ok"])
        assert not any(f"w{n}" in found for n, reply in enumerate(said) if reply.get("error") == "read_only")
    for node in some.nodes:
        node.restart()
    some.wait_ready()
    assert some.nodes[0].ask(op="get", key="k")["value"] == "after"


def put_until_refused(node: NodeServer, prefix: str, value_bytes: int = 400_000) -> list[str]:
    """Write so many bytes at a time until the disks are full; returns the keys. Nothing but `read_only` refuses a
    write."""
    keys: list[str] = []
    while True:
        reply = node.ask(op="put", key=f"{prefix}{len(keys)}", value="x" * value_bytes)
        if not reply["ok"]:
            assert reply["error"] == "read_only", reply
            assert "free some space" in reply["message"]
            return keys
        keys.append(f"{prefix}{len(keys)}")


@pytest.mark.slow
def test_a_cluster_with_full_disks_can_add_a_node_restart_and_delete_keys(small: Small) -> None:
    three, _ = small(3)
    leader, follower = three.leader(), three.followers()[0]
    assert leader.ask(op="user_add", name="app", hash="0" * 64, allow={"": "rw"})["ok"]
    keys = put_until_refused(leader, "w")
    assert follower.ask(op="put", key="k", value="v" * 400_000)["error"] == "read_only"
    assert follower.ask(op="user_remove", name="app")["ok"], "perhaps it has filled the disks"
    fourth = three.new_node()
    fourth.start()
    three.wait(lambda: fourth.status()["keys"] == len(keys), what="a fourth node has all data")
    assert [node.alive for node in three.nodes] == [True] * 4
    for node in three.nodes:
        node.kill()
    three.start_nodes()
    three.leader()
    assert three.nodes[1].ask(op="get", key=keys[0])["value"] == "x" * 400_000
    for key in keys:
        assert follower.ask(op="delete", key=key)["ok"]
    three.wait(lambda: leader.ask(op="put", key="k", value="v")["ok"], what="the deletions have made room")
    assert len(put_until_refused(leader, "again")) > len(keys) // 2


def spare_bytes(snapshot: Path, value_bytes: int) -> int:
    """How much larger the file is than its values and the old versions that it keeps. A range is deleted in steps, and
    a node that has room again before the last of them writes no further checkpoint. `shrink` may then leave a tenth of
    the file unused."""
    with closing(sqlite3.connect(snapshot, timeout=30)) as opened:
        (count,) = opened.execute("SELECT count(*) FROM kv").fetchone()
        (versions_bytes,) = opened.execute("SELECT total(size) FROM versions").fetchone()
    return snapshot.stat().st_size - int(count * value_bytes + versions_bytes) * 10 // 9


@pytest.mark.slow
def test_deleting_a_range_of_large_values_frees_the_disks_of_three_full_nodes(small: Small) -> None:
    three, disks = small(3, 40 << 20)
    leader = three.leader()
    for n in range(80):
        assert leader.ask(op="put", key=f"f/first{n}", value="x" * 100_000)["ok"]
        if n % 40 == 39:
            for node in three.nodes:
                assert node.ask(op="snapshot")["ok"]
    put_until_refused(leader, "f/", 100_000)
    full = three.wait(lambda: [node for node in three.nodes if read_only(node)], what="some disks are full")
    assert " is full. Free some space for " in str(full[0].status()["warnings"])
    three.wait(lambda: leader.ask(op="delete_range", prefix="f/")["ok"], what="the keys are deleted")
    three.wait(lambda: not any(read_only(node) for node in three.nodes), what="the deletions have made room")
    three.wait(lambda: leader.ask(op="put", key="k", value="v")["ok"], what="writes go on")
    for node in full:
        file = disks[node.name].path / "state.db"
        three.wait(lambda file=file: spare_bytes(file, 100_000) < 1 << 20, what="the snapshot's file is small")


@pytest.mark.slow
def test_a_checkpoint_of_deletions_succeeds_on_a_nearly_full_disk(tmp_path: Path) -> None:
    """The keys that go lie on the same pages as those that stay, so SQLite would write nearly all pages to its log."""
    if os.geteuid() != 0:
        pytest.skip("a small file system can't be mounted here: that needs root")
    disk = Disk(tmp_path / "disk", 24 << 20)
    path = disk.path / "state.db"
    try:
        with Store.open(path) as store:
            for n in range(40_000):
                put(store, f"{n:06}", b"x" * 150, n + 1)
            checkpoint(store, 40_000)
            disk.fill()
            for n in range(40_000):
                if n % 10:
                    remove(store, f"{n:06}")
            before = {file.name: file.stat().st_size for file in disk.path.iterdir()}
            store.lend_space = lambda grows: False
            begun = store.begin_checkpoint(40_001, 1, None)
            with pytest.raises(ReadOnly):
                begun.write()
            store.abandon_checkpoint(begun)
            assert {file.name: file.stat().st_size for file in disk.path.iterdir()} == before

            def lend_space(grows: bool) -> bool:
                had_bytes = (disk.path / "filler").stat().st_size
                os.truncate(disk.path / "filler", before["filler"] - (2 << 20))
                return had_bytes == before["filler"]

            store.lend_space = lend_space
            checkpoint(store, 40_001)
            assert path.stat().st_size < before["state.db"] / 5
            put(store, "more", b"x", 40_002)
            checkpoint(store, 40_002)
            rows = dict(store.rows())
            assert len(rows) == store.key_count == 4001
        with Store.open(path) as store:
            assert store.verify().applied == 40_002 and dict(store.rows()) == rows
    finally:
        disk.close()


def test_a_checkpoint_that_adds_keys_but_shrinks_the_data_may_use_the_whole_reserve(tmp_path):
    with closing(Disk(tmp_path / "disk", 24 << 20)) as disk, Store.open(disk.path / "state.db") as store:
        for n in range(100):
            put(store, f"item/{n}", b"x" * 100_000, n + 1)
        checkpoint(store, 100)
        reserve = Ballast(store.disk, disk.path / "ballast", 2 << 20)
        reserve.take()
        store.lend_space = reserve.lend
        while reserve.free_space >= FreeSpace.WORKERS:
            reserve.give()
        disk.fill()
        remove(store, "item/0")
        for n in range(10):
            put(store, f"result/{n}", b"1", 101)
        checkpoint(store, 101)
        reserve.close()
        assert store.verify().count == 109


def test_another_program_that_grabs_all_freed_space_gets_only_half_of_the_reserve(tmp_path):
    with closing(Disk(tmp_path / "disk")) as disk, Store.open(disk.path / "state.db") as store:
        put(store, "k", b"1", 1)
        checkpoint(store, 1)
        reserve = Ballast(store.disk, disk.path / "ballast", 2 << 20)
        reserve.take()
        disk.fill()

        def lend_to_the_filler(keeps_half):
            has_lent = reserve.lend(keeps_half)
            disk.fill()
            return has_lent

        store.lend_space = lend_to_the_filler
        remove(store, "k")
        with pytest.raises(ReadOnly):
            checkpoint(store, 2)
        reserve.close()
        assert reserve.held_bytes == 1 << 20


MEASURE_AND_FILL = """
import contextlib, ctypes, os, pathlib, sys
from ddb.storage.disk import Disk
if sys.argv[1] == "rootless":
    os.chmod(".", 0o777)
    os.setgroups([]), os.setgid(1234), os.setuid(1234)
    libc = ctypes.CDLL(None)
    libc.prctl(4, 1, 0, 0, 0)  # PR_SET_DUMPABLE, so that the process owns its uid_map
    try:
        libc.unshare(0x10000000)  # CLONE_NEWUSER
        pathlib.Path("/proc/self/uid_map").write_text("0 1234 1")
    except OSError:
        sys.exit()
print(Disk().free_bytes(pathlib.Path(".")))
with open("filler", "wb", buffering=0) as file, contextlib.suppress(OSError):
    while file.write(bytes(1 << 20)):
        pass
print(os.path.getsize("filler"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("user", ["root", "rootless"])
def test_reported_free_space_on_ext4_matches_what_the_process_can_write(tmp_path: Path, user: str) -> None:
    with closing(Disk(tmp_path / "disk", 100 << 20)) as disk:
        mount = "truncate -s 96M image; mkfs.ext4 -q -m 50 image; mkdir ext4; mount -o loop image ext4"
        if subprocess.run(["sh", "-ec", mount], cwd=disk.path).returncode:
            pytest.skip("ext4 can't be mounted here")
        command = [sys.executable, "-c", MEASURE_AND_FILL, user]
        output = subprocess.check_output(command, cwd=disk.path / "ext4", env=environment())
    if not output:
        pytest.skip("this system allows no user namespaces")
    reported_bytes, written_bytes = map(int, output.split())
    assert -16 << 20 <= reported_bytes - written_bytes <= 1 << 20


@pytest.mark.slow
@pytest.mark.parametrize("mib", few([1_000_000, 105]))
def test_a_ballast_that_would_fill_the_disk_stays_small(small: Small, mib: int) -> None:
    cluster, _ = small(1, 100 << 20)
    (node,) = cluster.nodes
    node.flags = ["--ballast", str(mib)]
    node.restart()
    assert cluster.leader().ask(op="put", key="k", value=1)["ok"]
    assert shutil.disk_usage(node.directory).free > 64 << 20
    assert f"{mib:,} MiB would fill the disk on n1, so only 32 MiB is" in str(node.status()["warnings"])


@pytest.mark.slow
def test_a_ballast_may_take_most_of_the_disk(small: Small) -> None:
    cluster, _ = small(1, 100 << 20)
    (node,) = cluster.nodes
    node.flags = ["--ballast", "90"]
    node.restart()
    assert cluster.leader().ask(op="put", key="k", value=1)["ok"]
    assert (node.directory / "ballast").stat().st_size == 90 << 20


@pytest.mark.slow
def test_a_large_ballast_survives_a_restart_on_a_full_disk(small: Small) -> None:
    cluster, disks = small(1, 100 << 20)
    (node,) = cluster.nodes
    node.flags = ["--ballast", "64"]
    node.restart()
    assert cluster.leader().ask(op="put", key="k", value=1)["ok"]
    disks[node.name].fill()
    use_up_reserve(cluster)
    node.restart()
    assert cluster.leader().ask(op="delete", key="k")["ok"]
    cluster.wait(lambda: (node.directory / "ballast").stat().st_size > 48 << 20)
