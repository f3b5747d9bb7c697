"""A node that was restored beside its working cluster neither poses as a member nor replaces that cluster."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from ddb.client.transport.servers import ClusterView
from ddb.cluster.data_reuse import Unused
from ddb.cluster.repair import set_data_aside
from ddb.config import NodeSettings
from ddb.errors import DdbError
from ddb.net import inquiry
from ddb.net.client_connection import PLAIN_REFUSED
from ddb.node import Node
from ddb.security.tls import NO_TLS, OTHER_AUTHORITY
from ddb.tools.admin.recovery import Recovery, restore
from ddb.tools.sim.clients import Caller
from ddb.tools.sim.host import PORT
from tests.support.restoring import FILE, saved
from tests.support.secured import Talk
from tests.support.simulated import CALM, Simulated

NEVER = 1e9
RESTORED_JSON = Path("/restored/restored.json")


class Accident(Simulated):
    """n3 has died after a backup, which lacks the latest write."""

    def __init__(self):
        super().__init__(3, expect=3, timing=CALM)
        self.settle()
        self.put("n1", "old")
        self.backup, _ = saved(self)
        self.put("n1", "new")
        self.original = self.registry.service.cluster
        self.cluster.hosts["n3"].die(power=False)
        self.run(4)

    def restore(self, name="n3", **settings):
        host = self.cluster.hosts.get(name) or self.cluster._host(name)
        host.disk.put(FILE, self.backup.content(FILE))
        restore(FILE, Path("/restored"), host.disk)
        self.start(name, **settings)

    def start(self, name="n3", directory="/restored", registry=("registry", PORT), **options):
        """Start the node without the simulator's invariants, which assume a single cluster."""
        host = self.cluster.hosts[name]
        if host.program is not None:
            host.die(power=False)
        settings = NodeSettings(
            Path(directory), registry, name, PORT, name=name, timing=CALM, ballast_bytes=8192, **options
        )

        def boot(system):
            if why := host.superseded:
                host.superseded = None
                set_data_aside(settings.data_dir, str(why), system, leaves_cluster=isinstance(why, Unused))
            return Node(settings, system)

        host.boot = boot
        host.on_turn_done = lambda host: None
        host.start()
        self.wait(lambda: host.program)

    def stop_members(self):
        for name in ("n1", "n2"):
            self.cluster.restart_s[name] = NEVER
            self.cluster.hosts[name].post(self.node(name).leave)

    def serves(self, name="n3"):
        replies = []
        client = Caller(self.cluster.hosts["operator"], ClusterView([f"{name}:{PORT}"]), random.Random(1))
        client.call({"op": "get", "key": "old"}, None, 5.0, replies.append)
        self.wait(lambda: replies)
        if isinstance(replies[0], DdbError):
            assert "runs on restored data" in replies[0].message
            return False
        assert replies[0]["found"]
        return True

    @property
    def advises_to_start_empty(self):
        return any("start it empty" in warning for warning in self.node("n3").cluster.warnings())

    @property
    def has_switched(self):
        return self.registry.service.cluster != self.original


@pytest.fixture
def sim():
    return Accident()


@pytest.mark.parametrize("how", ["restored", "recovered", "registry down", "first run alone"])
def test_it_refuses_clients_from_the_start(sim, how):
    if how == "registry down":
        sim.cluster.hosts["registry"].die(power=True)
    if how == "recovered":
        with Recovery(Path("/n3"), sim.cluster.hosts["n3"].disk) as recovery:
            recovery.begin_cluster()
        sim.start(directory="/n3")
    elif how == "first run alone":
        sim.restore(registry=None)
        assert not sim.serves() and "-ra REGISTRY-HOST:8080" in "".join(sim.node("n3").cluster.warnings())
        sim.run(1)
        sim.start()
    else:
        sim.restore()
    assert not sim.serves() and sim.advises_to_start_empty


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_restart_during_an_outage_of_the_old_cluster_does_not_lift_the_fence(sim, is_damaged):
    sim.restore()
    assert not sim.serves()
    for name in ("n1", "n2"):
        sim.cluster.hosts[name].die(power=True)
    if is_damaged:
        sim.cluster.hosts["n3"].disk.put(Path("/restored/restored.json"), b"{")
    sim.start()
    assert not sim.serves()


def test_clients_wait_while_the_old_members_are_slow_to_answer(sim):
    for name in ("n1", "n2"):
        sim.cluster.network.slow |= {("n3", name): 0.6, (name, "n3"): 0.6}
    sim.restore()
    assert "runs on restored data" in Talk(sim, "n3", "").ask(op="get", key="old")["message"]


def test_the_unix_socket_works_while_network_clients_are_refused(sim):
    sim.restore()
    assert not sim.serves()
    assert Talk(sim, "n3", None).ask(op="get", key="old")["found"]


def test_it_refuses_clients_if_a_members_address_is_another_name_for_its_host(sim):
    sim.cluster.network.hosts["n3"] = sim.cluster._host("renamed")
    sim.restore("renamed")
    assert not sim.serves("renamed")


def test_it_refuses_clients_at_a_members_address_if_the_backup_is_from_another_cluster(sim):
    other = Simulated(1, seed=2)
    other.settle()
    other.put("n1", "old")
    sim.backup, _ = saved(other)
    sim.cluster.network.block([("n3", "n1")])  # the backup lists only n1, so n3 must learn of n2 from the registry
    sim.restore()
    assert not sim.serves()


def test_a_restored_node_serves_until_the_old_cluster_regains_a_majority(sim):
    follower = sim.cluster.hosts["n1" if sim.leader == "n2" else "n2"]
    follower.die(power=True)  # for a moment, the other one still calls itself the leader
    sim.restore()
    assert sim.serves() and not sim.advises_to_start_empty
    connected = Talk(sim, "n3", "")
    assert connected.ask(op="get", key="old")["found"]
    follower.start()
    sim.wait(lambda: sim.advises_to_start_empty, within_s=5)
    assert not sim.serves() and connected.is_over


def test_without_a_registry_the_fence_lasts_until_the_operator_lifts_it_after_the_old_cluster_has_stopped(sim):
    sim.restore(registry=None, accept_outdated=True)
    assert not sim.serves()
    sim.stop_members()
    sim.run(5)
    sim.start(registry=None)
    assert not sim.serves() and "--accept-outdated" in "".join(sim.node("n3").cluster.warnings())
    for accepts in (True, False):
        sim.start(registry=None, accept_outdated=accepts)
        assert sim.serves()
        sim.run(3)
        assert not sim.node("n3").cluster.fence.is_active


@pytest.mark.parametrize(("name", "is_outage"), [("spare", False), ("n3", True)])
def test_without_a_registry_it_serves_at_a_spare_address_or_if_the_old_cluster_is_gone(sim, name, is_outage):
    if is_outage:
        happen(sim, name, "outage")
    sim.restore(name, registry=None)
    assert sim.serves(name)


def test_it_refuses_clients_at_the_address_of_a_member_that_joined_after_the_backup(sim):
    sim.cluster._host("n4")
    sim.start("n4", "/n4")
    sim.wait(lambda: len(sim.config.members) == 4)
    sim.restore("n4")
    assert not sim.serves("n4")


@pytest.mark.parametrize("reason", [OTHER_AUTHORITY, PLAIN_REFUSED, NO_TLS])
def test_it_refuses_clients_even_if_the_old_members_are_secured_differently(sim, monkeypatch, reason):
    """Its certificate is missing or from a new registry, so it can only ask the old members whether they are ready."""

    def inquire(loop, address, encrypt, requests, done):
        if requests[0]["op"] == "ready":
            inquiry.inquire(loop, address, None, requests, done)
        else:
            loop.post(done, reason, {})

    monkeypatch.setattr("ddb.cluster.fence.inquire", inquire)
    sim.restore()
    assert not sim.serves()


@pytest.mark.slow
def test_a_trial_restore_while_the_members_are_stopped_does_not_lock_them_out(sim):
    sim.stop_members()
    sim.run(5)
    sim.restore("spare")
    sim.run(70)
    assert not sim.has_switched and "--cluster-of" in "".join(sim.node("spare").cluster.warnings())
    happen(sim, "spare", "return")
    assert Talk(sim, "n1", "").ask(op="get", key="new")["found"]


@pytest.mark.slow
def test_empty_nodes_that_contacted_a_leftover_old_member_still_join_the_restored_cluster(sim):
    sim.cluster.hosts["n1"].die(power=False)
    sim.run(2)
    sim.start("n1", "/empty")
    sim.restore()
    sim.wait(lambda: sim.node("n1").identity.cluster_id == sim.original)
    sim.wait(lambda: "--cluster-of" in "".join(sim.node("n3").cluster.warnings()), within_s=70)
    sim.registry.service.security.invite({"cluster_of": sim.node("n3").identity.id})
    sim.wait(lambda: len(sim.raft("n3").config.members) == 2, within_s=70)  # the killed nodes may only be paused
    sim.run(2)
    assert not sim.cluster.hosts["n3"].disk.exists(Path("/restored/restored.json"))


def test_a_restored_node_accepted_by_a_new_registry_stops_serving_when_the_old_members_return(sim):
    for name in ("n1", "n2", "registry"):
        sim.cluster.hosts[name].die(power=True)
    sim.cluster.wipe("registry")
    sim.cluster.hosts["registry"].start()
    sim.restore()
    sim.run(8)
    assert sim.registry.service.cluster == sim.node("n3").identity.cluster_id and sim.serves()
    for name in ("n1", "n2"):
        sim.cluster.hosts[name].start()
    sim.run(6)
    assert not sim.serves()
    assert "1 key, restored from older data" in "".join(sim.node("n1").cluster.warnings())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["n3", "elsewhere", "firewalled"])
def test_a_restored_node_needs_approval_after_running_alongside_the_old_cluster(sim, name):
    sim.restore(name)
    if name == "firewalled":
        sim.cut_off(name)
    for _ in range(2):
        sim.run(5)
        sim.start(name)
    sim.stop_members()
    sim.run(10)
    assert not sim.has_switched
    sim.cluster.kill("registry", power=True, restart_s=1.0)
    sim.start(name)
    sim.run(70)
    assert not sim.has_switched and sim.serves(name) == (name != "n3")
    assert name != "n3" or not sim.advises_to_start_empty
    sim.registry.service.security.invite({"cluster_of": sim.node(name).identity.id})
    sim.run(5)
    assert sim.has_switched and sim.serves(name)


# The node, the events, whether it then serves, and whether it still watches the old cluster. n3 has a member's address.
FENCE = [
    ("n3", "restore", False, True),
    ("spare", "restore", True, True),
    ("n3", "outage restore", True, True),
    ("n3", "outage restore return", False, True),
    ("n3", "restore outage", False, True),
    ("n3", "restore outage restart", False, True),
    ("n3", "restore outage damage restart", False, True),
    ("n3", "restore outage delete restart", False, True),
    ("n3", "restore outage damage restart new_registry consent", True, False),
    ("n3", "restore outage new_registry", False, True),
    ("n3", "restore outage new_registry consent", True, True),
    ("n3", "outage new_registry restore", True, True),
    ("spare", "outage new_registry restore", True, False),
    ("n3", "outage new_registry restore return", False, True),
    ("n3", "outage new_registry restore return outage", False, True),
    ("n3", "outage new_registry restore return outage restart", False, True),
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
            hosts[name].disk.put(RESTORED_JSON, b"{")
        case "delete":
            hosts[name].disk.remove(RESTORED_JSON)
        case _:
            sim.registry.service.security.invite({"cluster_of": sim.node(name).identity.id})
    sim.run(5)


@pytest.mark.parametrize(("name", "events", "serves", "watches"), FENCE)
def test_the_fence_is_as_the_table_says(sim, name, events, serves, watches):
    for event in events.split():
        happen(sim, name, event)
    assert (sim.serves(name), sim.node(name).cluster.fence.is_active) == (serves, watches)
