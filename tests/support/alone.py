"""Runs a single node or registry as a process, for tests that need one server rather than a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ddb.client.generated.client import Client, connect
from tests.support.harness import Cluster, NodeServer, RegistryServer, Server, wait


@contextmanager
def node_alone(directory: Path, *flags: str, tuned: dict[str, object] | None = None) -> Iterator[NodeServer]:
    """Start a standalone node and yield it once it is ready to serve. Kill it when the block exits.

    The node has no registry, and is a complete database by itself.
    """
    node = NodeServer("n1", directory / "n1")
    node.flags = list(flags)
    node.tuned = tuned
    try:
        node.start()
        wait_leading(node)
        yield node
    finally:
        node.kill()


@contextmanager
def registry_alone(directory: Path, *flags: str) -> Iterator[RegistryServer]:
    """Start a registry and yield it once it is ready to serve. Kill it when the block exits."""
    registry = RegistryServer("registry", directory / "registry")
    registry.flags = list(flags)
    try:
        registry.start()
        yield registry
    finally:
        registry.kill()


def emptied(cluster: Cluster) -> Iterator[Client]:
    """Delete every key in `cluster`, then yield a client for it. Meant for use in a fixture."""
    with connect(cluster.addresses) as client:
        while keys := [item.key for item in client.scan(keys_only=True, limit=10_000)]:
            client.batch([{"op": "delete", "key": key} for key in keys])
        yield client


def wait_leading(node: NodeServer) -> None:
    """Wait until the standalone `node` has elected itself leader."""
    wait(lambda: node.role() == "leader", what="the node leads itself")


def proc(name: str) -> Path:
    """Return the path of `name` in /proc. Skips the test on systems without /proc, such as macOS."""
    if not Path("/proc/self/status").exists():
        pytest.skip("this system has no /proc")
    return Path("/proc", name)


def memory_bytes(server: Server) -> int:
    """Return the current resident memory of the server's process."""
    return _status_bytes(server, "VmRSS")


def memory_peak_bytes(server: Server) -> int:
    """Return the server's peak resident memory since the last call to `forget_memory_peak`."""
    return _status_bytes(server, "VmHWM")


def forget_memory_peak(server: Server) -> None:
    """Reset the server's peak memory figure to its current usage."""
    proc(f"{server.pid}/clear_refs").write_text("5")


def _status_bytes(server: Server, field: str) -> int:
    status = proc(f"{server.pid}/status").read_text()
    line = next(line for line in status.splitlines() if line.startswith(field))
    return int(line.split()[1]) * 1024


def cpu_s(server: Server) -> float:
    """Return the CPU time that the server's process has used, in seconds."""
    fields = proc(f"{server.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / 100
