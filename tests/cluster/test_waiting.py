"""A node that can't serve says once what it waits for, and the way out that it names works."""

import contextlib
import http.server
import threading

import pytest

from tests.support import processes
from tests.support.harness import Cluster, wait
from tests.support.simulated import Simulated


def waits(caplog):
    return [message for message in caplog.messages if message.startswith("This node waits")]


@pytest.mark.slow
def test_wiped_nodes_explain_how_to_start_over_if_the_registry_remembers_their_old_cluster(tmp_path):
    with Cluster(tmp_path, 3, expect=None) as cluster:
        old = cluster.leader().status()["cluster"]
        for node in cluster.nodes:
            node.kill()
            node.wipe()
        cluster.start_nodes()
        for node in cluster.nodes:
            wait(lambda node=node: "waits for the registry's existing cluster" in node.log)
            assert "stop the registry, move its data directory aside" in node.log

        cluster.registry.term()
        cluster.registry.directory.rename(tmp_path / "away")
        cluster.registry.start()
        new = cluster.wait_ready().status()["cluster"]
        assert new not in (None, old)
        # The nodes had introduced themselves to each other before the new cluster had an id.
        wait(lambda: {node.status()["cluster"] for node in cluster.nodes} == {new})
        wait(lambda: all("waits no longer" in node.log for node in cluster.nodes))


@pytest.mark.slow
def test_a_member_without_a_majority_logs_the_unreachable_voters_and_its_own_revision(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        n1, n2, n3 = cluster.nodes
        n3.kill()  # so a write is acknowledged only once n1 has saved it
        cluster.leader()
        revision = cluster.client(0, exactly_once=True).call({"op": "put", "key": '"\\🦀', "value": 10**30})["rev"]
        n1.kill()
        n2.kill()
        n2.wipe()
        n2.start()
        n1.start()
        wait(lambda: "waits for a majority: it can reach 1 of 3 voters" in n1.log)
        assert f"n2 at {n2.address} (refused: Node id mismatch: this address belongs to node 'n2'" in n1.log
        assert f"n3 at {n3.address} (Connection refused)" in n1.log
        assert int(n1.log.rpartition("up to revision ")[2].split()[0]) >= revision
        wait(lambda: "waits for a leader to add it" in n2.log)

        n3.start()
        wait(lambda: "waits no longer" in n1.log and "waits no longer" in n2.log)


@pytest.fixture
def web_server():
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.mark.slow
def test_a_node_reports_that_the_server_at_its_registry_address_is_not_a_registry(tmp_path, web_server):
    with Cluster(tmp_path, 1, registry=False) as cluster:
        reasons = {cluster.nodes[0].address: "it is a node", web_server: "it sent an unexpected response"}
        nodes = {address: cluster.new_node(registry=address) for address in reasons}
        cluster.start_nodes()
        for address, node in nodes.items():
            wait(lambda node=node, address=address: f"waits for the registry at {address}" in node.log)
            assert f"{address} is not this node's registry: {reasons[address]}. Set -ra to" in node.log
            assert "There is no operation" not in node.log


@pytest.mark.slow
def test_each_outage_is_logged_once_and_an_ordinary_start_not_at_all(caplog):
    caplog.set_level("INFO")
    sim = Simulated(3)
    sim.settle()
    sim.run(5)
    assert waits(caplog) == []
    for _ in range(2):
        caplog.clear()
        name = sim.followers[0]
        links = sim.cut_off(name)
        sim.run(25)
        said = waits(caplog)
        assert len(said) == len(set(said))
        assert sim.node(name).cluster.waiting.reason().what in said[-1]
        sim.cluster.network.unblock(links)
        sim.wait(lambda: waits(caplog)[-1] == "This node waits no longer.")
        assert sim.node(name).cluster.waiting.reason() is None
        sim.settle()


@pytest.mark.slow
def test_founding_nodes_log_how_many_of_the_expected_nodes_have_registered(tmp_path):
    with contextlib.closing(Cluster(tmp_path, 2, expect=3)) as cluster:
        cluster.start(ready=False)
        wait(lambda: "waits for more nodes: 2 of 3 have registered" in cluster.nodes[0].log)
        cluster.new_node().start()
        wait(lambda: "waits no longer" in cluster.nodes[0].log)


def test_a_node_that_joins_waits_to_catch_up_before_it_serves():
    sim = Simulated(3)
    seen = {name: [] for name in sim.cluster.nodes}

    def all_serve():
        for name, reasons in seen.items():
            if node := sim.cluster.node(name):
                reason = node.cluster.waiting.reason()
                reasons.append(reason and reason.what)
        return all(None in reasons for reasons in seen.values())

    sim.wait(all_serve)
    for reasons in seen.values():
        assert reasons[0].startswith("waits for the registry at ")
        assert reasons[reasons.index(None) - 1] == "waits to catch up with the cluster"


@pytest.mark.slow
def test_joining_via_a_node_address_fails_with_a_not_a_registry_error(tmp_path):
    with Cluster(tmp_path, 1, secure=True) as cluster:
        words = ["-ra", cluster.nodes[0].address, "--port", "0", "--data-dir", str(tmp_path / "new")]
        done = processes.run("ddb.node", *words, "--join", cluster.registry.ask(op="invite")["code"])
    assert done.returncode != 0 and b"is not a registry. Set -ra to" in done.stderr
