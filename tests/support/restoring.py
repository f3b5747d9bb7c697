"""Backs up simulated clusters, and restores new clusters from those backups."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ddb.errors import DdbError
from ddb.node import Node
from ddb.tools.cli.cluster.backups import back_up
from ddb.tools.sim.disk import SimDisk
from ddb.tools.sim.host import PORT, SimOperatingSystem
from ddb.tools.sim.lease_invariants import _Lease
from tests.support.simulated import Simulated

FILE = Path("/backups/today.db")


class Operator:
    """A blocking client for a simulated cluster. Each call runs the simulation until the reply arrives."""

    def __init__(self, cluster: Simulated) -> None:
        self.cluster = cluster
        self.servers = [f"{name}:{PORT}" for name in cluster.cluster.nodes]
        self.asked: list[dict[str, Any]] = []

    def call(self, request: dict[str, Any], at: str | None = None, timeout_s: float = 5.0) -> dict[str, Any]:
        self.asked.append(request)
        replies: list[dict[str, Any] | DdbError] = []
        self.cluster.cluster.ask(request, at.partition(":")[0] if at else None, timeout_s, replies.append)
        self.cluster.wait(lambda: replies)
        if isinstance(replies[0], DdbError):
            raise replies[0]
        if replies[0].get("size", 0) is None:
            self.cluster.run(0.1)  # the node is copying its data
        return replies[0]


def saved(cluster: Simulated, disk: SimDisk | None = None) -> tuple[SimDisk, dict[str, Any]]:
    """Back up `cluster`. Return the disk that holds the backup, and the result of `back_up`."""
    disk = disk or SimDisk()
    disk.make_directory(FILE.parent)
    return disk, back_up(Operator(cluster), FILE, 30.0, lambda line: None, disk)  # type: ignore[arg-type]


def started(name: str, disk: SimDisk, nodes: int = 1, crash_in: int | None = None) -> Simulated:
    """Return a new cluster whose node `name` starts with the files on `disk`.

    If `crash_in` is given, the node crashes after that many I/O operations.
    """
    new = Simulated(nodes)
    host, invariants = new.cluster.hosts[name], new.cluster.lease_invariants
    host.die(power=True)
    new.cluster.wipe(name)
    for path in disk.names:
        host.disk.put(path, disk.content(path))

    def boot(system: SimOperatingSystem) -> Node:
        node = new.cluster._boot_node(host, system)
        if not invariants._last:  # no entries have been applied since the restore
            leases = node.engine.replica.machine.leases.ttl_ms
            invariants.leases = {lease: _Lease(ttl_ms / 1000, new.clock.now, 0.0) for lease, ttl_ms in leases.items()}
        return node

    host.boot = boot
    host.crash_in = crash_in
    host.start()
    new.settle()
    return new
