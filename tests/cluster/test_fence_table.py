"""Whether a restored node serves network clients after each sequence of events."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.test_restored_member import Accident

FILE = Path("/restored/restored.json")

# The node, the events, whether it then serves, and whether it still watches the old cluster. n3 has a member's address.
TABLE = [
    ("n3", "restore", False, True),
    ("spare", "restore", True, True),
    ("n3", "outage restore", True, True),
    ("n3", "outage restore return", False, True),
    ("n3", "restore outage", False, True),
    ("n3", "restore outage restart", False, True),
    ("n3", "restore outage damage restart", True, True),
    ("n3", "restore outage delete restart", True, True),
    ("n3", "restore outage new_registry", False, True),
    ("n3", "restore outage new_registry consent", True, True),
    ("n3", "outage new_registry restore", True, True),
    ("spare", "outage new_registry restore", True, False),
    ("n3", "outage new_registry restore return", False, True),
    ("n3", "outage new_registry restore return outage", True, True),
    ("n3", "outage new_registry restore return outage restart", True, True),
    ("n3", "outage new_registry restore return outage consent", True, True),
]


def happen(sim, name, event):
    hosts = sim.cluster.hosts
    match event:
        case "restore":
            sim.restore(name)
        case "restart":
            sim.start(name)
        case "outage" | "return":
            for old in (hosts["n1"], hosts["n2"]):
                old.die(power=False) if event == "outage" else old.start()
        case "new_registry":
            hosts["registry"].die(power=False)
            sim.cluster.wipe("registry")
            hosts["registry"].start()
        case "damage":
            hosts[name].disk.put(FILE, b"{")
        case "delete":
            hosts[name].disk.remove(FILE)
        case _:
            sim.registry.service.security.invite({"cluster_of": sim.node(name).identity.id})
    sim.run(5)


@pytest.mark.parametrize(("name", "events", "serves", "watches"), TABLE)
def test_the_fence_is_as_the_table_says(name, events, serves, watches):
    sim = Accident()
    for event in events.split():
        happen(sim, name, event)
    assert (sim.serves(name), sim.node(name).cluster.fence.is_active) == (serves, watches)
