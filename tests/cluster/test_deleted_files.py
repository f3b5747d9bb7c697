"""Other programs delete, replace and truncate the files of running servers. No acknowledged write is lost."""

from __future__ import annotations

import json
import shutil
import sqlite3
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from ddb.storage.disk import Disk
from tests.support.alone import node_alone, wait_leading
from tests.support.copies import TRANSIENT
from tests.support.harness import Cluster, NodeServer, Server, wait
from tests.support.proving import few
from tests.support.small_disks import Small, small  # noqa: F401

SMALL_SEGMENTS = {"segment_bytes_max": 8192}
ACCIDENTS = {
    "clean-up": "find . -name '*.log' -delete",
    "copytruncate": "for f in log/*.log; do cp $f $f.1; : > $f; done",
    "snapshot": "rm state.db*",
    "logrotate": "for f in log/*.log; do mv $f $f.1; : > $f; done",
    "newest segment": "rm $(ls log/*.log | tail -n 1)",
    "emptied log and no snapshot": "for f in log/*.log; do : > $f; done; rm state.db*",
    "hard links": "mkdir ../links; ln log/*.log ../links; rm log/*.log",
    "replaced snapshot": "cp state.db copy; mv copy state.db",
    "all but the log": "rm state.db* identity.json lock ballast ddb.sock",
    **{name: f"rm {name}" for name in ["state.db", "state.db-wal", "state.db-shm", "identity.json"]},
}


def happen(server: Server, script: str) -> None:
    """Run `script` in the server's directory. The server sees all of its effects at once."""
    server.stop_signal()
    subprocess.run(["sh", "-ec", script], cwd=server.directory, check=True)
    server.cont()


class Writes:
    """Writes to `node`, at first into both its snapshot and its log, and remembers what was acknowledged."""

    def __init__(self, node: NodeServer, value_bytes: int = 1000) -> None:
        self.node = node
        self.acknowledged: dict[str, Any] = {}
        self._numbers = count()
        assert all(self.put(value_bytes) for _ in range(20))
        assert node.ask(op="snapshot")["ok"]
        assert all(self.put(1000) for _ in range(20))

    def put(self, value_bytes: int = 0) -> bool:
        key = f'"k\\{next(self._numbers)}'
        value = ["Zoë\n" + "x" * value_bytes, key]
        if self.node.ask(op="put", key=key, value=value)["ok"]:
            self.acknowledged[key] = value
        return key in self.acknowledged

    def check_after_restart(self) -> None:
        self.node.restart()
        wait(lambda: self.node.ask(op="ready")["ok"])
        assert {key: self.node.ask(op="get", key=key).get("value") for key in self.acknowledged} == self.acknowledged


def warns(node: NodeServer, words: str = "saved its data") -> bool:
    return any(words in warning for warning in node.status()["warnings"])


@pytest.mark.slow
@pytest.mark.ci_cases(4)
@pytest.mark.parametrize("accident", few(list(ACCIDENTS), 3))
def test_a_node_recreates_its_deleted_or_truncated_files_and_warns(tmp_path: Path, accident: str) -> None:
    with node_alone(tmp_path, "--retain", "0", tuned=SMALL_SEGMENTS) as node:
        writes, id = Writes(node), node.status()["id"]
        happen(node, ACCIDENTS[accident])
        wait(lambda: writes.put() and warns(node))
        assert {"lock", "ballast", "ddb.sock"} <= {path.name for path in node.directory.iterdir()}
        assert any(node.directory.rglob("*.found-1")) == (accident in ("logrotate", "replaced snapshot"))
        writes.check_after_restart()
        assert node.status()["id"] == id and not warns(node)


@pytest.mark.slow
@pytest.mark.parametrize("script", few(["echo > {}", "dd if=/dev/null of={} bs=1 seek=5000"]))
def test_a_busy_node_notices_that_its_log_was_cut_short(tmp_path: Path, script: str) -> None:
    def write() -> None:
        with suppress(OSError):
            while writes.put():
                pass

    with ThreadPoolExecutor() as pool, node_alone(tmp_path) as node:
        writes = Writes(node)
        writers = [pool.submit(write) for _ in range(4)]
        wait(lambda: len(writes.acknowledged) > 60)
        happen(node, script.format("log/00000001.log"))
        wait(lambda: writes.put() and warns(node))
        assert node.term() == 0
        for writer in writers:
            writer.result()
        writes.check_after_restart()


@pytest.mark.slow
def test_deleting_the_lock_ballast_and_socket_files_does_not_interrupt_the_node(tmp_path: Path) -> None:
    with node_alone(tmp_path) as node:
        happen(node, "rm lock ballast ddb.sock")
        wait(lambda: warns(node, "deleted ballast and ddb.sock"))
        with pytest.raises(BlockingIOError):
            wait(lambda: "reacquired the lock" in node.log)
            Disk().lock(node.directory / "lock")
        assert "shutting down" not in node.log


@pytest.mark.parametrize("script", few(["rm -r log", *ACCIDENTS.values()]))
def test_a_stop_right_after_the_accident_loses_nothing(tmp_path: Path, script: str) -> None:
    with node_alone(tmp_path, "--retain", "0", tuned=SMALL_SEGMENTS) as node:
        writes = Writes(node)
        happen(node, f"{script}; kill {node.pid}")
        assert node.wait_ended() == 0
        said = node.log
        writes.check_after_restart()
        assert "has recreated its files" in said


@pytest.mark.slow
@pytest.mark.parametrize("script", few(["rm state.db-wal", "rm state.db*", "rm state.db"]))
def test_a_checkpoint_that_is_still_in_the_write_ahead_log_is_saved(tmp_path: Path, script: str) -> None:
    with node_alone(tmp_path, "--retain", "0", tuned=SMALL_SEGMENTS) as node:
        with closing(sqlite3.connect(node.directory / "state.db", isolation_level=None)) as reader:
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM meta").fetchall()
            writes = Writes(node)
            assert (node.directory / "state.db-wal").stat().st_size
            happen(node, script)
            wait(lambda: warns(node))
        writes.check_after_restart()


@pytest.mark.slow
@pytest.mark.parametrize("script", few(["rm -r ../n1", "rm -r ./*", "rm -r ../n1; kill {}"]))
def test_a_node_whose_directory_is_wiped_saves_its_data_to_a_set_aside_folder_and_exits(
    tmp_path: Path, script: str
) -> None:
    with node_alone(tmp_path) as node:
        writes = Writes(node)
        happen(node, script.format(node.pid))
        assert node.wait_ended() == 1
        (folder,) = node.directory.iterdir()
        assert f"saved in {folder}" in node.log and not folder.stat().st_mode & 0o077
        assert str(folder) in refusal_of(node)
        node.flags = ["--accept-outdated"]
        node.start()
        wait_leading(node)
        node.flags = []
        assert warns(node, str(folder)) and not node.ask(op="scan")["items"]
        node.term()
        subprocess.run(["sh", "-ec", "rm -r log state.db*; mv set-aside-*/* ."], cwd=node.directory, check=True)
        writes.check_after_restart()


@pytest.mark.slow
@pytest.mark.parametrize(
    "script", few(["cd ..; mv n1 new; ln -s new n1", "cp identity.json a; mv a identity.json; ln state.db ../link"])
)
def test_harmless_file_changes_such_as_adding_links_cause_no_warning(tmp_path: Path, script: str) -> None:
    with node_alone(tmp_path, "--retain", "0", tuned=SMALL_SEGMENTS) as node:
        happen(node, script)
        writes = Writes(node)
        assert node.term() == 0 and "Another program" not in node.log
        writes.check_after_restart()


def move_to_another_disk(node: NodeServer, meanwhile: Callable[[], object], links: bool = True) -> None:
    """Do what `mv` and `ln -s` do, and call `meanwhile` between the copying and the deletion."""
    node.stop_signal()
    shutil.copytree(node.directory, node.directory.with_name("moved"), ignore=TRANSIENT)
    node.cont()
    meanwhile()
    link = f"ln -s moved {node.name};" if links else ""
    happen(node, f"cd ..; rm -r {node.name}; {link} kill {node.pid}")
    assert node.wait_ended() == 1


def refusal_of(node: NodeServer) -> str:
    node.spawn()
    assert node.wait_ended() == 1 and "the node saved its data in" in node.log
    return node.log


@pytest.mark.parametrize("restarts", few([0, 1]))
def test_a_single_node_refuses_an_older_copy_and_prints_a_working_recovery_command(
    tmp_path: Path, restarts: int
) -> None:
    (home := tmp_path / "Zoë's $data").mkdir()
    with node_alone(home) as node:
        writes = Writes(node)
        move_to_another_disk(node, lambda: (restarts and writes.check_after_restart(), writes.put()))
        refusal_of(node)
        command = refusal_of(node).split("`")[1]
        assert [subprocess.run(["sh", "-c", command]).returncode for _ in range(2)] == [0, 1]
        writes.check_after_restart()
        assert not warns(node, "set-aside")


@pytest.mark.slow
@pytest.mark.parametrize("restarts", few([2, 0]))
def test_an_older_copy_needs_to_be_accepted_only_once(tmp_path: Path, restarts: int) -> None:
    with node_alone(tmp_path) as node:
        writes = Writes(node)

        def go_on() -> None:
            for _ in range(restarts):
                writes.check_after_restart()
            assert all(node.ask(op="incr", key="given up")["ok"] for _ in range(10))

        move_to_another_disk(node, go_on)
        refusal_of(node)
        for flags in ["--accept-outdated"], []:
            node.flags = flags
            writes.check_after_restart()


@pytest.mark.slow
def test_the_newest_data_is_recovered_if_a_moved_directory_is_symlinked_after_the_node_exits(tmp_path: Path) -> None:
    with node_alone(tmp_path) as node:
        writes = Writes(node)
        move_to_another_disk(node, writes.put, links=False)
        happen(node, f"cd ..; ln -s moved {node.name}")
        (saved,) = node.directory.glob("set-aside-*")
        node.spawn()
        assert node.wait_ended() == 1 and f"{saved.name}. Move that folder into the new directory" in node.log
        happen(node, f"mv {saved.name} ../moved; cd ..; rm -r {node.name}; ln -s moved {node.name}")
        subprocess.run(["sh", "-c", refusal_of(node).split("`")[1]], check=True)
        writes.check_after_restart()


@pytest.mark.slow
def test_a_lone_node_does_not_start_empty_where_its_directory_was(tmp_path: Path) -> None:
    with node_alone(tmp_path) as node:
        writes = Writes(node)
        move_to_another_disk(node, writes.put, links=False)
        refusal_of(node)
        subprocess.run(["sh", "-c", refusal_of(node).split("`")[1]], check=True)
        writes.check_after_restart()


@pytest.mark.slow
def test_a_node_starts_normally_on_an_up_to_date_copy_of_its_directory(tmp_path: Path) -> None:
    with node_alone(tmp_path) as node:
        writes = Writes(node)
        move_to_another_disk(node, lambda: None)
        writes.check_after_restart()


@pytest.mark.slow
def test_a_member_on_an_older_copy_gets_the_rest_from_its_cluster(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        writes = Writes(cluster.leader())
        move_to_another_disk(writes.node, writes.put)
        writes.check_after_restart()


@pytest.mark.slow
def test_deleted_files_larger_than_the_ballast_are_recreated_on_a_full_disk(small: Small) -> None:  # noqa: F811
    cluster, disks = small(1, 64 << 20)
    (node,) = cluster.nodes
    writes = Writes(node, 500_000)
    disks[node.name].fill()
    happen(node, "rm log/*.log state.db")
    wait(lambda: warns(node))
    writes.check_after_restart()


@pytest.mark.slow
def test_a_node_waits_for_free_disk_space_to_recreate_its_files(small: Small) -> None:  # noqa: F811
    cluster, disks = small(1, 64 << 20)
    (node,) = cluster.nodes
    writes = Writes(node, 500_000)
    disks[node.name].fill()
    happen(node, "mv state.db renamed")
    size_bytes = (node.directory / "renamed").stat().st_size
    wait(lambda: "No space left to save" in node.log)
    disks[node.name].free()
    wait(lambda: warns(node))
    writes.check_after_restart()
    assert (node.directory / "renamed").stat().st_size == size_bytes


@pytest.mark.release
@pytest.mark.parametrize("accident", few(["clean-up", "copytruncate"]))
def test_a_secured_cluster_survives_file_deletion_on_all_hosts(tmp_path: Path, accident: str) -> None:
    with Cluster(tmp_path, 3, secure=True) as cluster:
        registry = cluster.registry
        assert registry
        writes = Writes(cluster.leader())
        keys = [registry.directory / "authority.pem", *(node.directory / "certificate.pem" for node in cluster.nodes)]
        before = [path.read_bytes() for path in keys], [node.status()["id"] for node in cluster.nodes]
        happen(registry, "rm *.json *.pem")
        for node in cluster.nodes:
            happen(node, f"{ACCIDENTS[accident]}; rm *.json *.pem")
        wait(lambda: writes.put() and all(warns(node, f"{node.name} saved") for node in cluster.nodes))
        wait(lambda: "registry.json. The registry has recreated it" in registry.log)
        cluster.close()
        cluster.start()
        assert ([path.read_bytes() for path in keys], [node.status()["id"] for node in cluster.nodes]) == before
        assert not any(path.stat().st_mode & 0o077 for path in keys)
        assert registry.ask(op="status")["cluster"] == cluster.leader().status()["cluster"]
        writes.check_after_restart()


@pytest.mark.slow
def test_a_registry_whose_directory_is_wiped_saves_its_ca_key_to_a_set_aside_folder(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        registry = cluster.registry
        assert registry
        key = (registry.directory / "authority.pem").read_bytes()
        # A registry without members saves nothing, and the node leads a moment before it registers as one.
        wait(lambda: json.loads((registry.directory / "registry.json").read_bytes())["seen"])
        assert registry.ask(op="ping")["ok"]  # so that registration has ended
        happen(registry, "rm -r ../registry")
        wait(lambda: "up one directory" in registry.log)
        assert [path.read_bytes() for path in registry.directory.glob("set-aside-*/*")] == [key]


@pytest.mark.slow
def test_a_registry_without_members_does_not_recreate_its_deleted_cluster_record(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        registry = cluster.registry
        assert registry
        cluster.nodes[0].term()
        wait(lambda: not registry.ask(op="nodes")["nodes"])
        happen(registry, "rm registry.json")
        assert registry.term() == 0 and not (registry.directory / "registry.json").exists()
