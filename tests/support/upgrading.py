"""Upgrade steps for tests that mix releases in one cluster."""

from __future__ import annotations

from tests.support import releases
from tests.support.harness import Cluster, Server, wait


def replace(release: str | None, *servers: Server) -> None:
    """Stop `servers` and restart them on `release`. None selects the current code."""
    for server in servers:
        if server.alive:
            assert server.term() == 0
    releases.install(release, *servers)
    for server in servers:
        server.spawn()
    for server in servers:
        server.wait_listening()


def agreed(cluster: Cluster) -> None:
    """Wait until all nodes have applied the same entries, then assert that they have the same data."""

    def states() -> list[tuple[int, str]]:
        found = [(status["log"]["applied"], status["digest"]) for status in cluster.statuses().values()]
        return found if len(found) == len(cluster.nodes) and len({applied for applied, _ in found}) == 1 else []

    assert len(set(wait(states, 30, "all nodes have applied the same"))) == 1
