"""Beyond the loopback interface, servers are secured, or somebody said that they need not be."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness import Cluster, NodeServer, Server
from tests.support.netns import Namespace, Unavailable

HOSTS = [f"10.0.0.{number}" for number in range(1, 5)]


@pytest.fixture(autouse=True)
def network() -> Iterator[None]:
    try:
        with Namespace(*HOSTS):
            yield
    except Unavailable as error:
        pytest.skip(str(error))


def test_an_externally_reachable_server_refuses_to_start_unless_secured_or_marked_insecure(tmp_path: Path) -> None:
    def refusal(server: Server) -> str:
        server.spawn()
        assert server.wait_ended() == 1
        return server.log

    node = NodeServer("n1", tmp_path / "n1")
    node.address = "0.0.0.0:0"
    said = refusal(node)
    assert "This node must be secured because other machines can reach 0.0.0.0." in said
    assert re.search(r"--port \d+ -ra REGISTRY-HOST:8080 --join CODE\n", said) and re.search(
        r"--port \d+ --insecure\n", said
    )

    with Cluster(tmp_path, 1, hosts=[HOSTS[1]], registry_flags=["--insecure"], insecure=True) as cluster:
        assert cluster.client().put("city", "Oslo").applied
        registry = cluster.registry
        assert registry
        registry.term()
        registry.address = registry.address.replace("127.0.0.1", HOSTS[0])
        registry.flags = []
        said = refusal(registry)
        assert "this registry's cluster is not secured" in said
        assert re.search(r"--port \d+ --secure\n", said) and re.search(r"--port \d+ --insecure\n", said)
