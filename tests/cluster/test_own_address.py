"""An automatic address changes only on evidence. These nodes listen on 0.0.0.0, in a simulated network with DNS."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from ddb import strict_json
from ddb.cluster.own_address import CONFIRMED_S, GUESS_S
from ddb.config import NodeSettings
from ddb.discovery.host_names import HostNames
from ddb.errors import DdbError, ShuttingDown
from ddb.net.addresses import Ends
from ddb.node import Node
from ddb.protocol.host_port import parse_address
from ddb.tools.sim.host import PORT
from ddb.tools.sim.network import Network
from tests.support.simulated import CALM, Simulated

NAMES = ["n1", "n2", "n3"]
IPS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


class Lan(Simulated):
    """Only the hosts in `with_dns` can resolve the nodes' names. Set up the network before time passes."""

    def __init__(self, monkeypatch, caplog, with_dns, behind_nat=False, seed=1, **settings):
        self.with_dns = set(with_dns)
        self.ips = dict(zip(NAMES, IPS, strict=True), n4="10.0.0.4", clone="10.0.0.66", registry="10.0.0.100")
        self.seen_by = {}  # (observer, host) -> the IP address of that host on a network that only these two share
        self.firewalled = set()  # hosts that accept no connections
        self._behind_nat = behind_nat
        self._settings = settings
        self._caplog = caplog
        self._connect = Network.dial
        monkeypatch.setattr(Network, "dial", lambda *arguments: self._dial(*arguments))
        monkeypatch.setattr(HostNames, "resolve", self._resolve)
        start = Node.__init__
        monkeypatch.setattr(Node, "__init__", lambda node, *arguments: start(node, *self._on_lan(*arguments)))
        super().__init__(3, seed, timing=CALM, replace_after_s=1000.0)

    def _own_ip(self, host):
        return "192.168.0.2" if self._behind_nat and host != "registry" else self.ips.get(host, "")

    def _ip(self, observer, host):
        return self.seen_by.get((observer, host), self.ips.get(host, ""))

    def _on_lan(self, settings, system):
        host = system._host.name
        system.this_host = SimpleNamespace(
            name=lambda: settings.name,
            name_or_ip=lambda ips: settings.name,
            ips=lambda *_: [self._own_ip(host)],
            has=lambda ip: ip == self._own_ip(host),
            stable=lambda ip: ip,
        )
        return replace(settings, **{"host": "0.0.0.0", **self._settings.get(host, {})}), system

    def _resolve(self, name, responder):
        source = responder.connection.ends.remote
        responder.reply(strict_json.encode({"ok": True, "resolves": "registry" in self.with_dns, "from": source}))

    def _dial(self, network, near, address, timeout_s):
        src = near.host.name
        dst = next((host for host in self.ips if self._ip(src, host) == address[0]), None)
        if dst is None and (src in {*self.with_dns, "operator"} or address[0] == "registry"):
            dst = address[0]
        self._connect(network, near, (None if dst in self.firewalled else dst, PORT), timeout_s)
        near.far.ends = Ends(self._own_ip(dst), self._ip(dst, src))
        near.ends = Ends(self._own_ip(src), self._ip(src, dst))

    @property
    def hosts(self):
        """The hosts in the leader's configuration."""
        return [parse_address(m.address)[0] for m in sorted(self.config.members, key=lambda m: m.name)]

    @property
    def changes(self):
        return self._caplog.text.count("now advertises")

    def form(self, hosts):
        self.wait(lambda: self.voters == "n1 n2 n3" and self.hosts == hosts)
        self.run(3)
        return self

    def reconnect(self):
        for link in self.links:
            self.cluster.network.reset(*link)

    def reboot(self, *names):
        for name in names:
            self.cluster.kill(name, power=True, restart_s=1)

    def expect_calm(self, for_s=2 * GUESS_S):
        """Once the nodes agree, they hold no more elections."""
        self.run(12)
        self.settle()
        term = self.raft(self.leader).term
        self.run(for_s)
        assert self.raft(self.leader).term == term
        assert all(self.put(name)["ok"] for name in NAMES)

    def warnings(self, name):
        return " ".join(self.node(name).cluster.warnings())


NETWORKS = {
    "DNS": ({"with_dns": ["registry", *NAMES]}, NAMES),
    "no DNS": ({"with_dns": []}, IPS),
    "DNS at the registry": ({"with_dns": ["registry"]}, IPS),
    "NAT": ({"with_dns": [], "behind_nat": True}, IPS),
}


@pytest.fixture
def lan(monkeypatch, caplog):
    return lambda network, **more: Lan(monkeypatch, caplog, **NETWORKS[network][0], **more)


def test_wrongly_guessed_addresses_are_corrected_without_an_election(lan):
    sim = lan("NAT")
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    term = sim.raft(sim.leader).term
    assert sim.hosts == NAMES
    sim.wait(lambda: sim.hosts == IPS, GUESS_S + 5)
    sim.run(3)
    assert (sim.changes, sim.raft(sim.leader).term) == (3, term)
    assert not any(map(sim.warnings, NAMES))
    sim.cluster.hosts["registry"].pause()
    sim.reboot(*NAMES)
    sim.expect_calm()
    assert (sim.changes, sim.hosts) == (3, IPS)


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("network", NETWORKS)
def test_partitions_one_way_links_and_frozen_peers_change_no_address(lan, network, seed):
    sim = lan(network, seed=seed).form(NETWORKS[network][1])
    changes = sim.changes
    rng = random.Random(seed)
    for fault in rng.sample(["partition", "one way", "firewall", "frozen"], 4):
        victim, other = rng.sample(NAMES, 2)
        links = sim.cut_off(victim) if fault == "partition" else []
        if fault == "one way":
            links = [(other, victim)]
            sim.cluster.network.block(links)
        elif fault == "firewall":
            sim.firewalled.add(victim)
            sim.reconnect()
        elif fault == "frozen":
            sim.pause(victim, 3 * GUESS_S)
        term = sim.raft(other).term
        sim.run(3 * GUESS_S)
        sim.cluster.network.unblock(links)
        sim.firewalled.clear()
        sim.run(3)
        assert sim.raft(other).term <= term + 2
    sim.expect_calm()
    assert (sim.changes, sim.hosts) == (changes, NETWORKS[network][1])


@pytest.mark.parametrize("reboots", [False, True])
def test_names_outlast_a_dns_outage(lan, reboots):
    sim = lan("DNS").form(NAMES)
    sim.with_dns.clear()
    sim.reboot(*NAMES) if reboots else sim.reconnect()
    sim.expect_calm(60)
    assert "check DNS" in sim.warnings("n1")
    term = sim.raft(sim.leader).term
    sim.with_dns.update(NAMES)
    sim.wait(lambda: not any(map(sim.warnings, NAMES)))
    sim.run(3)
    assert (sim.changes, sim.raft(sim.leader).term) == (0, term)


def test_nodes_fall_back_to_ip_addresses_after_a_long_dns_outage_but_paused_time_does_not_count(lan):
    sim = lan("DNS").form(NAMES)
    sim.with_dns.clear()
    sim.reconnect()
    sim.run(5)
    for name in NAMES:
        sim.pause(name, CONFIRMED_S)
    sim.run(CONFIRMED_S + 20)
    assert sim.changes == 0
    sim.wait(lambda: sim.hosts == IPS, CONFIRMED_S)


def test_a_wrongly_guessed_address_is_still_corrected_after_a_restart(lan):
    sim = lan("DNS at the registry").form(NAMES)
    sim.reboot(*NAMES)
    sim.form(IPS)


def test_a_new_host_without_dns_does_not_change_the_addresses_of_other_members(lan, monkeypatch):
    monkeypatch.setattr("ddb.cluster.own_address.CONFIRMED_S", GUESS_S)
    sim = lan("DNS").form(NAMES)
    sim.cluster.join()
    sim.expect_calm()
    assert sim.hosts == [*NAMES, "n4"]
    assert "n4 can't reach n1 at n1:8050, so replication goes to 10.0.0.1" in sim.warnings("n1")


def test_an_address_does_not_flap_when_members_are_on_different_networks(lan):
    sim = lan("no DNS")
    sim.seen_by["n3", "n1"] = "10.9.9.1"
    sim.form(IPS)
    for absent in ("n2", "n3", "n2"):
        sim.cluster.kill(absent, power=False, restart_s=3 * GUESS_S)
        sim.run(4 * GUESS_S)
    sim.expect_calm()
    assert sim.changes == 0


@pytest.mark.parametrize("option", [{"advertise": f"nowhere:{PORT}"}, {"host": "nowhere"}])
def test_an_explicitly_configured_address_is_never_replaced_or_bypassed(lan, option):
    sim = lan("no DNS", n4=option).form(IPS)
    sim.cluster.join()
    sim.run(3 * GUESS_S)
    assert (sim.hosts, sim.node("n4").identity.host) == (IPS, "nowhere")


@pytest.mark.parametrize("network", ["no DNS", "NAT"])
@pytest.mark.parametrize("new", [["10.0.0.1", "10.0.0.2", "10.0.0.9"], ["10.0.0.2", "10.0.0.3", "10.0.0.1"]])
def test_members_return_from_a_power_failure_at_new_or_swapped_addresses(lan, network, new):
    sim = lan(network).form(IPS)
    sim.reboot(*(name for name, ip in zip(NAMES, new, strict=True) if sim.ips[name] != ip))
    sim.ips.update(zip(NAMES, new, strict=True))
    sim.form(new).expect_calm()


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_clone_cannot_take_over_the_address_of_a_running_member(lan, network, is_frozen):
    hosts = NETWORKS[network][1]
    sim = lan(network).form(hosts)
    name = sim.followers[0]
    original = sim.node(name)
    settings = NodeSettings(data_dir=Path("/") / name, registry=("registry", PORT), name=name, ballast_bytes=8 << 10)
    errors = []
    clone = sim.cluster._host("clone")
    clone.disk = sim.cluster.hosts[name].disk.copy()
    clone.boot = lambda system: Node(settings, system)
    clone.on_exit = lambda host, error: errors.append(error)
    if is_frozen:
        sim.pause(name, 20)
    clone.start()
    sim.wait(lambda: errors or sim.hosts != hosts)
    assert sim.hosts == hosts
    assert "copy" in str(errors[0])
    sim.expect_calm()
    assert sim.node(name) is original


@pytest.mark.parametrize(("for_s", "changes"), [(GUESS_S / 2, 0), (2 * GUESS_S, 2)])
@pytest.mark.parametrize("is_outbound_only", [False, True])
def test_a_member_that_temporarily_uses_a_second_network_ends_up_at_its_original_address(
    lan, for_s, changes, is_outbound_only
):
    sim = lan("no DNS").form(IPS)
    sim.ips["n3"] = "10.5.0.3"
    sim.firewalled = {"n3"} if is_outbound_only else set()
    sim.reconnect()
    sim.run(for_s)
    sim.firewalled.clear()
    sim.ips["n3"] = "10.0.0.3"
    sim.node("n3").system.this_host.has = ["10.0.0.3", "10.5.0.3"].__contains__
    sim.form(IPS).expect_calm()
    assert sim.changes == changes


def test_a_clone_of_a_running_process_is_refused_without_banning_the_original(lan):
    sim = lan("DNS").form(NAMES)
    introduction = sim.node("n1").cluster.peers.introductions()[sim.node("n2").identity.id]
    check = sim.node("n1").cluster._incarnations.check
    with pytest.raises(ShuttingDown, match="still connected from"):
        check(introduction, sim.ips["clone"])
    check(introduction, sim.ips["n2"])
    with pytest.raises(DdbError, match="copy"):  # a copy on the same host, at another port
        check(
            {**introduction, "address": "n2:1", "starts": [*introduction["starts"], "99-copy"]},
            sim.ips["n2"],
        )


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff", b'{"external_ip": 1, "lost_ips": ["?"]}'])
def test_a_node_recovers_from_a_damaged_network_file(lan, content):
    sim = lan("NAT").form(IPS)
    sim.reboot("n1")
    sim.cluster.hosts["n1"].disk.put(Path("/n1/network.json"), content)
    sim.expect_calm()
    assert sim.hosts == IPS


def test_a_member_behind_a_firewall_does_not_suggest_recovery(lan):
    sim = lan("no DNS").form(IPS)
    sim.firewalled.add("n1")
    sim.reconnect()
    sim.run(5)
    remedy = sim.node("n1").cluster.waiting.reason().remedy
    assert "firewall on 10.0.0.1" in remedy
    assert "recover" not in remedy
