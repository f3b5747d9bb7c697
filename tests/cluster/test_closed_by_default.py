"""Beyond the loopback interface, servers are secured, or somebody said that they need not be."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from ddb import connect
from ddb.errors import StartupError, Unauthorized
from ddb.protocol.host_port import parse_address
from ddb.security import joining
from ddb.security.tls import unverified
from tests.support import processes, releases
from tests.support.harness import Cluster, NodeServer, Server, ask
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


def restart(cluster: Cluster, node: NodeServer, *flags: str, release: str | None = None) -> None:
    node.term()
    node.flags = list(flags)
    releases.install(release, node)
    node.start()
    cluster.wait_ready()


def certify_registry(cluster: Cluster) -> None:
    """Do step 1 of "Secure a running cluster". From then on, the harness gives each node a join code."""
    assert cluster.registry
    cluster.registry.term()
    cluster.registry.is_secured = True
    cluster.registry.start()


def is_open(node: NodeServer) -> bool:
    return bool(ask(node.address, op="get", key="city")["ok"])


@pytest.mark.slow
def test_a_node_with_a_certificate_refuses_anonymous_clients_and_peers_unless_marked_insecure(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, hosts=HOSTS[1:], insecure=True) as cluster:
        assert cluster.registry
        cluster.client().put("city", "Oslo")
        certify_registry(cluster)
        first, *others = cluster.nodes
        first.term()
        first.flags = []
        first.start()
        with connect(first.address) as plain, pytest.raises(Unauthorized, match=r"not secured yet.* --insecure"):
            plain.get("city")
        with pytest.raises(StartupError, match="Authentication required"):
            joining.ask(parse_address(first.address), unverified(), {"op": "get", "key": "city", "read": "stale"})
        cluster.wait(lambda: any("not secured yet" in node.log for node in others), what="it refuses plain peers")

        restart(cluster, first, "--insecure")
        assert is_open(first) and "no effect" not in first.log
        assert "now secured" not in cluster.registry.log, "the registry would lock the other members out"

        for node in others:
            restart(cluster, node, "--insecure")
        restart(cluster, first)
        assert [is_open(node) for node in cluster.nodes] == [False, True, True]
        for command in (("user", "add", "ada", "--admin"), ("secure",)):
            assert processes.ddb(first.socket, *command, cwd=tmp_path).returncode == 0
        cluster.wait(lambda: not any(map(is_open, cluster.nodes)))
        assert cluster.client(credentials=tmp_path / "ada.ddb").get("city").value == "Oslo"


@pytest.mark.slow
def test_a_half_secured_cluster_upgrades_node_by_node_and_rolls_back(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, hosts=HOSTS[1:], insecure=True)
    releases.install(releases.PREVIOUS, *cluster.servers)
    with cluster:
        certify_registry(cluster)
        for node in cluster.nodes:
            restart(cluster, node, release=releases.PREVIOUS)
        assert cluster.nodes[0].ask(op="put", key="city", value="Oslo")["ok"]
        for flags, release in ((["--insecure"], None), ([], None), ([], releases.PREVIOUS)):
            for node in cluster.nodes:
                restart(cluster, node, *flags, release=release)
                assert node.ask(op="get", key="city")["value"] == "Oslo"
                assert is_open(node) is bool(flags or release)
