"""Any one of three bare hosts can die. The README's commands and ddb's own advice bring back three voters."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal

import pytest

from tests.support import releases
from tests.support.harness import wait
from tests.support.hosts import bridged

pytestmark = pytest.mark.slow

REGISTRY = "python3 -m ddb.registry --host 0.0.0.0"
LOCAL = "python3 -m ddb --server ddb-data-8050/ddb.sock"
SECURED, OPEN = "", "--insecure"
VALUE = 'Tromsø "🙂" \\'


class Site:
    """The README's cluster, and an operator whose laptop has a copy of the registry's directory."""

    def __init__(self, hosts, options):
        *self.hosts, self.laptop = hosts
        self.options = options
        self.nodes = {}
        self.written = 0
        self.start_registry()
        for host in self.hosts:
            self.start(host, self.line)
        self.registry.says("has joined", 3)
        self.copy(self.hosts[0], self.laptop)
        self.ddb = "python3 -m ddb --timeout 20 " + (
            "--server 10.0.0.1,10.0.0.2,10.0.0.3" if options else "--credentials ddb-data-registry/admin.ddb"
        )
        self.expect_health()

    def copy(self, source, target, name="ddb-data-registry"):
        shutil.copytree(source.home / name, target.home / name, ignore=shutil.ignore_patterns("*.sock"))

    def start_registry(self, more=""):
        self.registry = self.hosts[0].start(f"{REGISTRY} {self.options} {more}")
        self.line = self.registry.advice("To add a node")

    def with_new_code(self, command):
        if self.options == OPEN:
            return command
        return re.sub(r"--join \S+", "--join " + self.hosts[0].run("python3 -m ddb invite").split()[-1], command)

    def start(self, host, command):
        if host in self.nodes:
            self.nodes[host].stop()
        self.nodes[host] = host.start(command).says("listening on")
        return self.nodes[host]

    def lose(self, host):
        """The host goes silent, the others keep serving, and an empty host takes its address."""
        host.drop('iifname "eth0"')
        for program in host.programs:
            program.stop(signal.SIGKILL)
        host.run("rm -r ddb-data-*")
        self.write()
        host.unblock()

    def write(self):
        self.written += 1
        self.laptop.run(f"{self.ddb} get k1", check=False)  # waits for a leader
        self.laptop.run(f"{self.ddb} put k{self.written} {shlex.quote(VALUE)}")

    def create_credentials(self):
        command = self.registry.advice("admin.ddb is not valid").replace("DATA-DIR", "ddb-data-8050")
        self.hosts[1].run(f"{command} --timeout 30")
        shutil.copy(self.hosts[1].home / "NAME.ddb", self.laptop.home)
        self.ddb = "python3 -m ddb --timeout 20 --credentials NAME.ddb"

    def expect_health(self):
        def is_healthy():
            said = self.laptop.run(f"{self.ddb} status", check=False)
            print(said)
            return "survives 1 more" in said and len(re.findall(r"(leader|follower) +\d", said)) == 3

        wait(is_healthy, 60, "three voters")
        self.write()
        for host in self.hosts:
            items = json.loads(host.run("echo scan | nc -NU ddb-data-8050/ddb.sock"))["items"]
            assert [item["value"] for item in items] == [VALUE] * self.written
            assert ("unauthorized" in self.laptop.run(f"echo count | nc -N {host.ip} 8050")) == (self.options != OPEN)


@pytest.fixture
def site(tmp_path, options):
    with bridged(tmp_path, 4) as hosts:
        yield Site(hosts, options)


@pytest.mark.parametrize(("options", "has_copy"), [(SECURED, True), (SECURED, False), (OPEN, False)])
def test_the_cluster_recovers_from_losing_each_host_in_turn(site, options, has_copy):
    first, *others = site.hosts
    site.lose(first)
    if has_copy:
        site.registry.says("copy ddb-data-registry to a private place")
        site.copy(site.laptop, first)
    site.start_registry()
    if not has_copy:
        site.registry.says("existing cluster").says("previous registry's data directory").says("adopt")
    site.start(first, site.line)
    if options == SECURED and not has_copy:
        site.registry.says("has joined")  # an empty cluster has formed
        wait(lambda: "This registry is new" in first.run(f"{LOCAL} status", check=False))
        for host in others:
            site.start(host, site.line)
        site.nodes[first].says("never written to")
        site.create_credentials()
    site.expect_health()
    for host in others:
        site.lose(host)
        site.start(host, site.with_new_code(site.line))
        site.expect_health()


@pytest.mark.parametrize("options", [SECURED])
def test_the_cluster_recovers_when_the_registry_moves_to_another_address(site, options):
    first, *others = site.hosts
    site.lose(first)
    first.move_to("10.0.0.7")
    site.copy(site.laptop, first)
    site.start_registry()
    site.start(first, site.line).says("restart them with its new address in -ra")
    for host in others:
        node = site.nodes[host].says("with the new address in -ra")
        site.start(host, node.command.replace("10.0.0.1", "10.0.0.7"))
    site.expect_health()


@pytest.mark.parametrize("options", [SECURED])
def test_members_go_back_to_the_original_registry_only_when_told_to(site, options):
    site.registry.stop()
    site.start_registry("--data-dir elsewhere")
    for host in site.hosts:
        site.start(host, site.line)
    site.registry.says("has adopted").stop()
    site.start_registry()
    commands = {host: node.advice("To go back to an earlier registry") for host, node in site.nodes.items()}
    assert "Registered node" not in site.registry.output
    for host, command in commands.items():
        site.start(host, command)
    site.expect_health()
    old_client = f"PYTHONPATH={releases.checkout(releases.PREVIOUS)} {site.ddb} get k1"
    assert site.laptop.run(old_client).strip() == VALUE


@pytest.mark.parametrize("options", [SECURED, OPEN])
def test_the_operator_chooses_if_both_clusters_have_data(site, options):
    first, *others = site.hosts
    site.lose(first)
    site.start_registry("--port 8081")
    site.start(first, site.line)
    first.run(f"{LOCAL} put test 1")
    for host in others:
        site.start(host, site.line)
    choice = r"\(1 member, 1 key, .*\(3 members, 2 keys, .*`(python3 -m ddb invite --cluster-of \S+)`"
    consent = wait(lambda: re.search(choice, " ".join(first.run(f"{LOCAL} status").split())), 30)[1]
    site.nodes[first].stop()
    first.run(f"{consent} && mv ddb-data-8050 ddb-data-8050.old")
    site.start(first, site.with_new_code(site.line))
    if options == SECURED:
        site.create_credentials()
    site.expect_health()


@pytest.mark.parametrize(("options", "lost"), [(OPEN, 2), (SECURED, 2), (SECURED, 0)])
def test_a_member_restored_by_mistake_refuses_clients_and_can_rejoin(site, options, lost):
    host = site.hosts[lost]
    host.run(f"{LOCAL} backup old.db")
    site.lose(host)
    if lost == 0:
        site.start_registry()
    host.run("python3 -m ddb restore old.db --data-dir ddb-data-8050")
    host.knows(alias=host.ip)  # the member was known by its IP address
    node = site.start(host, f"{site.with_new_code(site.line)} --advertise alias:8050")
    curl = f"curl -sk --noproxy '*' {'http' if options else 'https'}://{host.ip}:8050/kv/k1"
    assert "runs on restored data" in site.laptop.run(curl)
    assert host.run(f"{LOCAL} count").strip() == "1"
    site.write()
    site.registry.says("was restored while its cluster was still working")
    command = node.advice("start it empty").replace("--advertise alias:8050", "")
    site.start(host, site.with_new_code(command))
    if lost == 0:
        for other in site.hosts[1:]:
            site.start(other, site.line)
        site.create_credentials()
    site.expect_health()


@pytest.mark.parametrize(("before", "after"), [(SECURED, OPEN), (OPEN, SECURED)])
def test_a_new_registry_detects_members_with_a_different_security_mode(tmp_path, before, after):
    with bridged(tmp_path, 2) as (first, second):
        registry = first.start(f"{REGISTRY} {before}")
        second.start(registry.advice("To add a node"))
        registry.says("has joined").stop()
        registry = first.start(f"{REGISTRY} {after} --data-dir new").says("adopt that cluster")
        assert "10.0.0.2 keeps connecting" in registry.output


@pytest.mark.parametrize("option", ["--join ", "--join="])
def test_the_process_list_shows_no_usable_join_code(tmp_path, option):
    with bridged(tmp_path, 2) as (first, second):
        line = first.start(REGISTRY).advice("To add a node")
        node = first.start(f"exec {line.replace('--join ', option)}").says("listening on")
        shown = first.run(f"ps -ww -o args= -p {node.process.pid}").strip()
        assert shown.endswith("-XXXX" * 4)
        assert second.start(shown).says("is not from this registry").exit_code() == 1
        node.stop()
        first.start(shown).says("registered with")
