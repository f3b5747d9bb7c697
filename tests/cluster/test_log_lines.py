"""The log of an ordinary start or restart names the nodes, and gives no cause for alarm."""

import pytest

from ddb.cluster import advertising
from ddb.errors import BadRequest, ShuttingDown
from tests.support.simulated import Simulated


def test_both_other_members_log_once_that_a_node_is_back(caplog):
    sim = Simulated(3)
    sim.settle()
    caplog.set_level("INFO")
    name = sim.followers[0]
    back = f"Node {name} at {sim.node(name).identity.address} is reachable again."
    sim.cluster.kill(name, False, 3)
    sim.run(2)
    assert "can't be reached" in caplog.text and back not in caplog.messages
    sim.run(5)
    assert caplog.messages.count(back) == 2


@pytest.mark.parametrize(
    ("error", "what"), [(ShuttingDown, "is not ready yet (will retry)"), (BadRequest, "rejected the connection")]
)
def test_a_refusal_names_the_node_and_says_if_it_is_temporary(caplog, error, what):
    sim = Simulated(3)
    sim.settle()
    sim.node("n1").cluster.refused(sim.raft("n2").id, "h2:8050", {"error": error.code, "message": "Why."})
    assert caplog.messages[-1] == f"Node n2 at h2:8050 {what}: Why."


def test_the_advertised_address_is_logged_with_the_way_to_change_it(caplog):
    advertising._log_choice("h1")
    assert "advertising h1 to nodes and clients (override with --advertise)" in caplog.text
