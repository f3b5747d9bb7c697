"""Every address that a client was given gets a turn, and the client waits for a Unix socket as it does for a port."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from ddb import aio
from tests.support import processes
from tests.support.harness import Cluster
from tests.support.proving import few
from tests.support.scripted_servers import GET, REFUSED, A, World, knowing, ok
from tests.support.simulated import CALM, SimulatedPrograms


@pytest.mark.parametrize("silent", few([3, 1, 5, 7]))
@pytest.mark.parametrize("last", few(["registry=registry:8080", "n1:8050"], 2))
@pytest.mark.parametrize("op", few(["get", "incr", "status"]))
def test_the_last_way_in_gets_a_turn_after_silent_ones(silent, last, op):
    async def main():
        gone = [sim.cluster._host(f"gone{number}").name for number in range(silent)]
        sim.cluster.network.block([("main", name) for name in gone])
        # The command line has these limits.
        async with aio.connect(
            [*map(sim.address, gone), last], timeout_s=3 if op == "status" else 4, unreachable_s=1
        ) as db:
            assert (await db.call({"op": op} if op == "status" else {"op": op, "key": "k"}))["ok"]

    with SimulatedPrograms(timing=CALM) as sim:
        sim.play(main())


def test_a_call_waits_for_a_unix_socket():
    world, path = World(a=[REFUSED, REFUSED, ok(found=False)]), "/data/ddb.sock"
    world.servers = {path: world.servers[A]}
    assert world.call(knowing(path), GET)["ok"]


@pytest.mark.slow
def test_a_command_waits_for_the_socket_of_a_node_that_is_starting(tmp_path):
    with Cluster(tmp_path, 1, registry=False) as cluster, ThreadPoolExecutor() as pool:
        (node,) = cluster.nodes
        node.term()
        waiting = pool.submit(processes.ddb, node.socket, "--timeout", "60", "count")
        assert processes.ddb(node.socket, "count").returncode == 5  # without --timeout, it gives up after a second
        node.start()
        assert waiting.result().returncode == 0
