"""Runs real nodes, each on its own small file system that a test can fill up and free again. Requires root."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.harness import Cluster, NodeServer

DISK_BYTES = 8 << 20
BALLAST_MIB = 8  # must be large enough for the writes that are in flight when a disk fills up


class Disk:
    """A tmpfs mounted on a node's data directory. `fill` uses up all free space, and `free` releases it again."""

    def __init__(self, path: Path, size_bytes: int = DISK_BYTES) -> None:
        path.mkdir(parents=True)
        command = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(path)]
        try:
            subprocess.run(command, check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"a small file system can't be mounted here: {error}")
        self.path = path

    def fill(self) -> None:
        """Use up all free space by writing a filler file."""
        with (self.path / "filler").open("ab", buffering=0) as file:
            for size in (1 << 16, 1):
                try:
                    while file.write(b"\0" * size):
                        pass
                except OSError:
                    continue

    def free(self) -> None:
        """Delete the filler file to release its space."""
        (self.path / "filler").unlink()

    def close(self) -> None:
        """Unmount the file system, discarding its contents."""
        subprocess.run(["umount", "-l", str(self.path)], check=False, capture_output=True)


Small = Callable[..., tuple[Cluster, dict[str, Disk]]]


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Small]:
    """A factory that starts a cluster of `count` nodes, and returns it along with the disks, keyed by node name."""
    disks: dict[str, Disk] = {}
    clusters: list[Cluster] = []

    def make(count: int, size_bytes: int = DISK_BYTES) -> tuple[Cluster, dict[str, Disk]]:
        if os.geteuid() != 0:
            pytest.skip("a small file system can't be mounted here: that needs root")
        one = Cluster(tmp_path, count, registry=count > 1, ballast=BALLAST_MIB)
        clusters.append(one)
        for node in one.nodes:
            disks[node.name] = Disk(node.directory, size_bytes + (BALLAST_MIB << 20))
        return one.start(), disks

    yield make
    for one in clusters:
        one.print_logs()
        one.close()
    for disk in disks.values():
        disk.close()


def use_up_reserve(cluster: Cluster) -> None:
    """Write enough data to exhaust the space that each node has preallocated for its log."""
    for _ in range(6):
        cluster.leader().ask(10, op="put", key="much", value="x" * 250_000)


def read_only(node: NodeServer) -> bool:
    """Return whether the node reports that it is read-only because its disk is full."""
    return bool(node.status()["read_only"])
