"""Each mistake in setting up several hosts prints a command, and running that command fixes it."""

from __future__ import annotations

import json
import re
import signal

import pytest

from tests.support import releases
from tests.support.harness import wait
from tests.support.hosts import bridged

pytestmark = pytest.mark.slow

REGISTRY = "python3 -m ddb.registry --host 0.0.0.0"
NODE = "python3 -m ddb.node"
JOINING = f"{NODE} -ra 10.0.0.1:8080"
LOCAL = "python3 -m ddb --server ddb-data-8050/ddb.sock"
SECURED, OPEN = "", "--insecure"
SOME_CODE = "-".join(["AAAA"] * 10)


@pytest.fixture
def hosts(tmp_path):
    with bridged(tmp_path) as hosts:
        yield hosts


def run_alone(host, options="", writes=False, release=None):
    code = f"PYTHONPATH={releases.checkout(release)} " if release else ""
    program = host.start(f"{code}{NODE} {options}").says("leader")
    if writes:
        host.run(f"{code}{LOCAL} put city Tromsø")
    program.stop()


def join_another_registry(host):
    registry = host.start(REGISTRY)
    host.start(f"{registry.advice('To add a node')} --expect 2").says("registered with").stop()
    registry.stop()


def try_a_wrong_code(host):
    registry = host.start(REGISTRY)
    host.start(f"{registry.advice('To add a node')[:-9]}AAAA-AAAA").says("has expired or").stop()
    registry.stop()


def follow(program, after, code=""):
    """Stop `program`, and run the command that it printed."""
    command = program.advice(after)
    program.stop()
    return program.host.start(command.replace("CODE", code))


def members_of(host):
    """The addresses of the members, as the node on `host` knows them."""
    said = host.run("echo members | nc -NU ddb-data-8050/ddb.sock", check=False)
    return sorted(member["address"] for member in json.loads(said).get("members", ())) if said[:1] == "{" else []


def expect_pair(hosts):
    for host in hosts[:2]:
        wait(lambda host=host: members_of(host) == ["10.0.0.1:8050", "10.0.0.2:8050"], 30, "both are members")


def is_open(hosts):
    said = hosts[2].run("python3 -m ddb --server 10.0.0.2:8050 put intruder 1", check=False)
    assert "revision" in said or "credentials" in said, said
    return "revision" in said


LEFTOVERS = {
    None: lambda host: None,
    "unused": run_alone,
    "written": lambda host: run_alone(host, writes=True),
    "certificate": join_another_registry,
    "key": try_a_wrong_code,
}


@pytest.mark.parametrize(
    ("registry_options", "leftover", "options", "message", "exits"),
    [
        (SECURED, None, "", "The registry is secured", True),
        (SECURED, None, "--host 0.0.0.0", "must be secured", True),
        (SECURED, None, "--host 0.0.0.0 --insecure", "The registry is secured", True),
        (SECURED, None, "--join CODE", "the cluster is on another host", True),
        (SECURED, None, "--host ITS-ADDRESS --join CODE", "belongs to this machine", True),
        (SECURED, "unused", "", "The registry is secured", True),
        (SECURED, "unused", "--host 10.0.0.2 --join CODE", None, False),
        (SECURED, "written", "--host 10.0.0.2 --join CODE", "keep using its own database", False),
        (SECURED, "written", "--host 0.0.0.0 --insecure", "keep using its own database", False),
        (SECURED, "certificate", "--host 0.0.0.0", "from another registry", True),
        (SECURED, "certificate", "--host 0.0.0.0 --join CODE", None, False),
        (OPEN, None, "", "the cluster is on another host", True),
        (OPEN, None, "--host 0.0.0.0", "to give full access", True),
        (OPEN, None, "--host 0.0.0.0 --join CODE", "doesn't use join codes", True),
        (OPEN, None, "--host 10.0.0.1 --insecure", "belongs to this machine", True),
        (OPEN, "unused", "--host 0.0.0.0 --insecure", None, False),
        (OPEN, "written", "--host 0.0.0.0 --insecure", "keep using its own database", False),
        (OPEN, "key", "--host 0.0.0.0 --insecure", "unsecured cluster instead", True),
        (OPEN, "certificate", "--host 0.0.0.0 --insecure", "from another registry", True),
    ],
)
def test_a_misconfigured_second_node_joins_after_following_the_printed_advice(
    hosts, registry_options, leftover, options, message, exits
):
    first, second, _ = hosts
    registry = first.start(f"{REGISTRY} {registry_options}")
    line = registry.advice("To add a node")
    code = line.split()[-1] if registry_options == SECURED else SOME_CODE
    first.start(line)
    LEFTOVERS[leftover](second)
    registry.says("has joined")
    if leftover == "written":  # an unused cluster would give way
        first.run(f"{LOCAL} put city Oslo")
    node = second.start(f"{JOINING} {options.replace('CODE', code)}")
    if exits:
        assert node.exit_code() == 1
    elif message:
        node.says(message)
        assert "Tromsø" in second.run(f"{LOCAL} get city")
        assert registry_options == OPEN or "--insecure" in options or not is_open(hosts)
    if message:
        follow(node, message, code)
    expect_pair(hosts)
    assert is_open(hosts) == (registry_options == OPEN)
    wait(lambda: "second cluster" not in first.run(f"{LOCAL} status", check=False))
    if leftover == "written":
        second.start(f"{NODE} --data-dir ddb-data-8050.old --port 9000").says("leader")
        assert "Tromsø" in second.run("python3 -m ddb --server 127.0.0.1:9000 get city")


@pytest.mark.parametrize("options", ["", "--host 0.0.0.0 --insecure"])
def test_a_node_with_an_unused_data_directory_can_create_a_secured_cluster(hosts, options):
    registry = hosts[0].start(REGISTRY)
    run_alone(hosts[1], options)
    hosts[1].start(registry.advice("To add a node"))
    check = registry.advice("To check the cluster")
    assert not is_open(hosts)
    assert "revision" in hosts[0].run(check.replace("status", "put k v"))


@pytest.mark.parametrize(
    ("release", "before", "after"),
    [
        ("5.5.0", "", "0.0.0.0"),
        (releases.PREVIOUS, "--host h2", "0.0.0.0"),
        (None, "--advertise 10.0.0.2:8050", "10.0.0.2"),
    ],
)
def test_a_join_code_does_not_expose_a_local_database_which_can_then_be_secured_and_grown(
    hosts, release, before, after
):
    hosts[1].knows(h2="127.0.1.1")
    registry = hosts[0].start(REGISTRY)
    line = registry.advice("To add a node")
    run_alone(hosts[1], before, True, release)
    node = hosts[1].start(f"{line} --host {after} --advertise 10.0.0.2:8050").says("not secured yet")
    registry.says("NOT SECURED")
    assert not is_open(hosts)
    for command in re.findall(r"`([^`]*DATA-DIR[^`]*)`", node.says("is ready").output):
        hosts[1].run(command.replace("DATA-DIR", "ddb-data-8050"))
    assert "not secured" not in hosts[1].run(f"{LOCAL} status")
    hosts[0].start(line)
    expect_pair(hosts)
    assert not is_open(hosts)
    assert "Tromsø" in hosts[1].run("python3 -m ddb --credentials NAME.ddb get city")


@pytest.mark.parametrize("host", ["127.0.0.1", "h2"])
def test_a_new_node_does_not_expose_a_private_cluster(hosts, host):
    hosts[1].knows(h2="127.0.1.1")
    registry = hosts[0].start(REGISTRY)
    line = registry.advice("To add a node")
    run_alone(hosts[1], writes=True)
    hosts[1].start(f"{line} --host {host} --port 8051 --data-dir ddb-data-8050").says("leads term")
    hosts[1].start(f"{line} --data-dir new").says("caught up from")
    assert not is_open(hosts)


FILL = """
import ddb
with ddb.connect("ddb-data-8050/ddb.sock") as db:
    for number in range(60):
        db.put(str(number), "x" * 500_000)
"""
KEEP_ASKING = """
import contextlib, socket, time
for _ in range(5000):
    with contextlib.suppress(OSError), socket.create_connection(("10.0.0.2", 8051), 5) as plain:
        plain.sendall(b"members\\n")
        print(plain.recv(35))
    time.sleep(0.005)
"""


@pytest.mark.parametrize("host", ["127.0.0.1", "10.0.0.2"])
def test_a_new_node_refuses_anonymous_clients_while_replaying_entries_from_before_ddb_secure(hosts, host):
    line = hosts[0].start(REGISTRY).advice("To add a node")
    run_alone(hosts[1], f"--host {host} --insecure", writes=True)
    hosts[1].start(f"{line} --host {host}").says("leads term")
    hosts[1].run(f"python3 -c '{FILL}' && {LOCAL} user add admin --admin && {LOCAL} secure")
    anonymous = hosts[2].start(f"python3 -c '{KEEP_ASKING}'")
    hosts[1].drop('iifname "lo" tcp dport 8051 quota over 15 mbytes')  # cuts the leader off halfway
    node = hosts[1].start(f"{line} --port 8051")
    log = hosts[1].home / "ddb-data-8051" / "log"
    wait(lambda: sum(file.read_bytes().count(b"x") for file in log.glob("*.log")) > 5_000_000, 30, "a partial copy")
    node.stop(signal.SIGKILL)
    hosts[1].drop('iifname "lo" tcp dport 8051')

    node = hosts[1].start(node.command).says("registered with")
    assert "unauthorized" in hosts[2].run("echo members | nc -N 10.0.0.2 8051")
    hosts[1].unblock()
    node.says("caught up from")
    anonymous.says("unauthorized").stop()
    assert anonymous.output.count('"ok":true') == 0


def test_a_cluster_keeps_its_data_when_the_registry_is_wiped(hosts):
    registry = hosts[0].start(REGISTRY)
    node = hosts[1].start(registry.advice("To add a node"))
    hosts[0].run(registry.advice("To check the cluster").replace("status", "put city Tromsø"))
    registry.stop()
    registry = hosts[0].start(f"rm -r ddb-data-registry && {REGISTRY}")
    node.says("with a new join code to keep the data").stop()
    hosts[1].start(registry.advice("To add a node"))
    hosts[1].run(registry.advice("admin.ddb is not valid").replace("DATA-DIR", "ddb-data-8050"))
    assert "Tromsø" in hosts[1].run(registry.advice("To check the cluster").replace("status", "get city"))


def test_a_running_unsecured_cluster_can_be_secured(hosts):
    registry = hosts[0].start(f"{REGISTRY} --insecure")
    nodes = [host.start(registry.advice("To add a node")) for host in hosts[:2]]
    expect_pair(hosts)
    registry.stop()
    registry = hosts[0].start(f"{REGISTRY} --secure")
    registry.says("keep its --insecure").says("listening on")
    code = hosts[0].run("python3 -m ddb invite --uses 2").split()[-1]
    for node in nodes:
        node.stop()
        node.host.start(f"{node.command} --join {code}").says("listening on")
        assert is_open(hosts)
    hosts[0].run(f"{LOCAL} user add admin --admin && {LOCAL} secure")
    wait(lambda: not is_open(hosts))


@pytest.mark.parametrize("options", ["", "--expect 2"])
def test_nodes_listening_only_on_loopback_form_a_cluster_after_following_the_printed_advice(hosts, options):
    registry = hosts[0].start(f"{REGISTRY} --insecure")
    nodes = [host.start(f"{JOINING} {options}") for host in hosts[:2]]
    (ended,) = wait(lambda: [node for node in nodes if node.process.poll() == 1], 30)
    assert registry.output.count("Registered node") == 2
    (founder,) = (node for node in nodes if node is not ended)
    follow(ended, "listens only on loopback")
    follow(founder, "listens only on loopback")
    expect_pair(hosts)


def test_a_single_host_cluster_can_use_a_registry_on_another_host(hosts):
    registry = hosts[0].start(f"{REGISTRY} --insecure")
    hosts[1].start(JOINING)
    registry.says("has joined")
    stray = hosts[2].start(JOINING)
    for port in (8051, 8052):
        hosts[1].start(f"{JOINING} --port {port}")
    assert stray.exit_code() == 1
    wait(lambda: "survives 1 more" in hosts[1].run("python3 -m ddb status", check=False))


def test_a_single_host_trial_setup_can_be_turned_into_a_secured_cluster(hosts):
    registry = hosts[0].start("python3 -m ddb.registry")
    hosts[0].start(f"{NODE} -ra 127.0.0.1:8080").says("leader").stop()
    assert "8080" not in hosts[0].run("ss -ltn").replace("127.0.0.1:8080", "")
    registry = follow(follow(registry, "Only this host can reach"), "start over")
    for host in hosts[:2]:
        host.start(registry.advice("To add a node"))
    expect_pair(hosts)
    assert not is_open(hosts)


def test_a_secured_registry_explains_why_the_insecure_flag_has_no_effect(hosts):
    hosts[0].start(REGISTRY).says("listening on").stop()
    registry = hosts[0].start(f"{REGISTRY} --insecure").says("Secured.")
    assert follow(registry, "--insecure has no effect").advice("To add a node").endswith("--insecure")


@pytest.mark.parametrize("blocked", [0, 1])
def test_status_and_doctor_report_a_firewalled_port(hosts, blocked):
    hosts[blocked].block(8050)
    registry = hosts[0].start(REGISTRY)
    hosts[0].start(registry.advice("To add a node"))
    check = registry.advice("To check the cluster")
    hosts[1].start(registry.advice("To add a node")).says("firewall")
    for command in (check, check.replace("status", "doctor")):
        wait(lambda command=command: "TCP port 8050" in " ".join(hosts[0].run(command, check=False).split()), 30)
    assert registry.output.count("has joined") == 1
    hosts[blocked].unblock()
    registry.says("has joined", 2)
    wait(lambda: "firewall" not in hosts[0].run(check, check=False))


def test_a_cluster_forms_even_if_a_hostname_resolves_only_on_its_own_host(hosts):
    hosts[0].knows(h1="127.0.1.1")
    registry = hosts[0].start(REGISTRY)
    line = registry.advice("To add a node")
    hosts[0].start(line.replace("10.0.0.1", "localhost")).says("advertising h1")
    registry.says("has joined")
    hosts[1].start(line)
    expect_pair(hosts)
