"""Three bare hosts form a cluster from the line that the registry prints, and keep their addresses afterwards."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal

import pytest

from ddb.security.joining import CODE
from tests.support import releases
from tests.support.hosts import bridged
from tests.support.manual import blocks
from tests.support.processes import REPOSITORY
from tests.support.systemd import command_of, unit, without_netlink
from tests.support.three_hosts import ADMIN, IPS, NAMES, REGISTRY, expect_cluster, form, name, restart

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(tmp_path):
    with bridged(tmp_path) as hosts:
        yield hosts


@pytest.mark.parametrize(
    ("kind", "options", "addresses"),
    [
        ("no names", "", IPS),
        ("no names", "--insecure", IPS),
        ("as on Docker's default bridge", "", IPS),
        ("as on Debian", "", IPS),
        ("all names", "", ["10.0.0.1", "h2", "h3"]),
    ],
)
def test_one_pasted_line_forms_a_cluster(hosts, kind, options, addresses):
    name(hosts, kind)
    (registry, *_), check = form(hosts, options)
    for host in hosts:
        expect_cluster(host, check, addresses)
    anonymous = hosts[1].run("python3 -m ddb --server 10.0.0.3:8050 put k v", check=False)
    assert ("revision" if options else "credentials") in anonymous
    if not options:
        uses = re.findall(r"works (once|\d (?:more )?times?)", registry.output)
        assert uses == ["3 times", "2 more times", "1 more time", "once"]
        line = registry.advice("To add a node").rpartition(" ")[0]
        start = [REGISTRY, f"{line} CODE"]
        for page, commands in (("README.md", start), ("docs/install.md", [*start, check])):
            text = (REPOSITORY / page).read_text(encoding="utf-8")
            assert [command for command in commands if f"    {command}\n" not in text] == []


@pytest.mark.parametrize(("kind", "addresses"), [("no names", IPS), ("all names", ["10.0.0.1", "h2", "h3"])])
def test_the_manual_moves_the_servers_to_systemd_with_their_data(hosts, kind, addresses):
    def move(server, block):
        host = server.host
        block = re.sub("/etc|/var/lib", str(host.home), block).replace("chown -R ddb:", "chown -R root:")
        *commands, start = re.findall(r"\$ (.*)", block)
        server.stop(signal.SIGINT)
        for command in commands:
            host.run(command)
        text = unit(start.removeprefix("systemctl enable --now ddb-"), REPOSITORY / "bin/ddb", host.home)
        command, variables = command_of(text)
        settings = [f"{key}={value}" for key, value in variables.items()]
        host.start(without_netlink(shlex.join(["env", "-C", "/", *settings, *command])), False).says("listening on")

    def member_ids(ddb):
        return {member["id"] for member in json.loads(hosts[0].run(f"{ddb} members --json"))["members"]}

    name(hosts, kind)
    (registry, *nodes), check = form(hosts)
    first = hosts[0]
    expect_cluster(first, check, addresses)
    first.run(f"python3 -m ddb --credentials {ADMIN} put city Tromsø")
    ddb = "python3 -m ddb --credentials ddb-registry/admin.ddb"
    members = member_ids(check.removesuffix(" status"))

    section = (REPOSITORY / "docs/install.md").read_text(encoding="utf-8").partition("## Move to systemd")[2]
    (_, for_registry), (_, for_node) = blocks(section, "shell-session")
    move(registry, for_registry)
    for node in nodes:
        move(node, for_node)
        expect_cluster(first, f"{ddb} status", addresses)
    assert first.run(f"{ddb} get city").strip() == "Tromsø"
    assert len(members) == 3 and member_ids(ddb) == members


def test_hosts_with_the_same_hostname_and_a_second_network_form_a_cluster(hosts):
    for host in hosts:
        host.run("hostname clone")
        host.knows(clone=host.ip)
    for host in hosts[1:]:
        host.run("ip link add name nat up type veth peer name out && ip link set out up")
        host.run("ip addr add 10.0.2.15/24 dev nat && ip route add default dev nat")
    expect_cluster(hosts[2], form(hosts)[1], IPS)


def test_a_dns_server_that_never_answers_only_delays_the_start(hosts):
    for host in hosts:
        host.run("echo 'hosts: files dns' > nsswitch.conf && echo nameserver 10.0.0.53 > resolv.conf")
        host.run("ip neighbour add 10.0.0.53 lladdr 02:00:00:00:00:53 dev eth0")
    expect_cluster(hosts[2], form(hosts)[1], IPS)


def test_containers_keep_their_names_when_their_addresses_change(hosts):
    def renumber():
        for number, host in enumerate(hosts, 11):
            host.move_to(f"10.0.0.{number}")
        name(hosts, "all names")

    name(hosts, "all names")
    servers, check = form(hosts, registry_at="h1")
    expect_cluster(hosts[1], check, NAMES)
    restart(servers, renumber)
    expect_cluster(hosts[1], check, NAMES)


def test_nodes_start_before_the_registry_and_restart_without_it(hosts):
    name(hosts, "as on Docker's default bridge")
    nodes = [host.start("python3 -m ddb.node -ra 10.0.0.1 --host 0.0.0.0 --insecure --expect 3") for host in hosts]
    for node in nodes:
        node.says("can't be reached")
    registry = hosts[0].start(f"{REGISTRY} --insecure")
    expect_cluster(hosts[0], "python3 -m ddb --server 10.0.0.1 status", IPS)
    restart(nodes, registry.stop)
    expect_cluster(hosts[0], "python3 -m ddb --server 10.0.0.1 status", IPS)


def test_a_script_forms_a_secured_cluster_and_no_log_shows_a_join_code(hosts):
    name(hosts, "no names")
    manual = (REPOSITORY / "docs/security.md").read_text(encoding="utf-8")
    invite, join = re.findall(r"(?m)^    (.*join\.txt.*)$", manual)
    servers = [hosts[0].start(REGISTRY, at_terminal=False).says("listening on")]
    hosts[0].run(invite)
    for host in hosts[1:]:
        shutil.copy(hosts[0].home / "join.txt", host.home)
    servers += [host.start(join, at_terminal=False) for host in hosts]
    expect_cluster(hosts[0], servers[0].says("has joined", 3).advice("To check the cluster"), IPS)
    assert "credentials" in hosts[1].run("python3 -m ddb --server 10.0.0.3:8050 put k v", check=False)
    assert [server.output for server in servers if CODE.search(server.output)] == []
    records = json.loads((hosts[0].home / "ddb-data-registry/codes.json").read_text())
    assert [record for record in records.values() if "uses" in record] == [], "a code is still valid"


@pytest.mark.parametrize("redirection", ["> out 2>&1 & tail -F out", "2>&1 | tee out"], ids=["file", "pipe"])
def test_a_redirected_registry_creates_no_join_code_but_prints_the_command_for_one(hosts, redirection):
    name(hosts, "all names")
    registry = hosts[0].start(f"{REGISTRY} --data-dir 'my registry' {redirection}").says("listening on")
    assert not CODE.search(registry.output) and not (hosts[0].home / "my registry/codes.json").exists()
    line = hosts[0].run(registry.advice("To add a node")).strip()
    assert re.fullmatch(r"python3 -m ddb.node -ra h1:8080 --host ITS-ADDRESS --join [\w-]+", line)
    hosts[1].start(line.replace("ITS-ADDRESS", "h2")).says("listening on")
    assert hosts[2].start(line.replace("ITS-ADDRESS", "h3")).says("used by another node").exit_code() == 1
    assert not CODE.search(registry.says("has joined").output)


@pytest.mark.parametrize("is_secured", [False, True])
@pytest.mark.parametrize(("release", "addresses"), [("5.5.0", NAMES), ("5.6.0", ["10.0.0.1", "h2", "h3"])])
def test_an_older_cluster_restarts_with_the_same_commands_and_addresses(hosts, release, addresses, is_secured):
    def install(variables):
        for host in hosts:
            host.variables = variables

    today = hosts[0].variables
    old = releases.environment(release, PATH=today["PATH"])
    install(old)
    name(hosts, "all names")
    first = hosts[0]
    servers = [first.start(REGISTRY if is_secured else f"{REGISTRY} --insecure").says("listening on")]
    option = f"--join {first.run('python3 -m ddb invite --uses 9').split()[-1]}" if is_secured else "--insecure"
    servers += [host.start(f"python3 -m ddb.node -ra 10.0.0.1:8080 --host 0.0.0.0 {option}") for host in hosts]
    ddb = f"python3 -m ddb --credentials {ADMIN}" if is_secured else f"python3 -m ddb --server {addresses[0]}:8050"
    expect_cluster(first, f"{ddb} status", addresses)
    first.run(f"{ddb} put city Tromsø")
    for variables in (today, releases.environment(releases.PREVIOUS, PATH=today["PATH"])):
        install(variables)
        servers = restart(servers, lambda: None)
        expect_cluster(first, f"{ddb} status", addresses)
        assert first.run(f"{ddb} get city").strip() == "Tromsø"
        assert not re.search("Issued a certificate", servers[0].output)
