"""On ordinary networks that defeat a node's first guess, a cluster still forms, and clients reach every node."""

from __future__ import annotations

import re
import shutil

import pytest

from tests.support import releases
from tests.support.harness import wait
from tests.support.hosts import bridged
from tests.support.systemd import without_netlink
from tests.support.three_hosts import ADMIN, IPS, NAMES, REGISTRY, expect_cluster, form, name, restart

pytestmark = pytest.mark.slow

MOVED = ["10.0.0.1", "10.0.0.2", "10.0.0.9"]
LOCAL = "python3 -m ddb --server ddb-data-8050/ddb.sock"
IPV6S = ["[fd00::1]", "[fd00::2]", "[fd00::3]"]
OPEN_AND_SECURED = pytest.mark.parametrize("options", ["--insecure", ""], ids=["open", "secured"])


@pytest.fixture
def hosts(tmp_path):
    with bridged(tmp_path) as hosts:
        yield hosts


def add_uplink(host, ip):
    """Give `host` a second interface, which has the default route but leads to no other host."""
    host.run("ip link add name uplink up type veth peer name out && ip link set out up")
    host.run(f"ip addr add {ip}/24 dev uplink && ip route add default dev uplink")


def start_registry(hosts, options, address):
    """Start the registry, and return the line that adds a node, with `address` in -ra."""
    words = hosts[0].start(f"{REGISTRY} {options}").advice("To add a node").split()
    words[words.index("-ra") + 1] = address
    return " ".join(words)


# Each of these functions starts a cluster on its network. It returns the nodes, and the addresses that they must adopt.


def late_vpn(hosts, options):
    for host in hosts:
        add_uplink(host, "172.17.0.1")
        host.run("ip addr flush dev eth0")
    line = start_registry(hosts, options, "10.0.0.1")
    nodes = [host.start(line) for host in hosts]
    for node in nodes:
        node.says("registry at 10.0.0.1")
    if not options:  # outlast a whole attempt to get a certificate
        nodes[0].says("waiting for the registry", times=2)
    for host in hosts:
        host.move_to(host.ip)
    return nodes, IPS


def late_vpn_after_a_reboot(hosts, options):
    (_, *nodes), check = form(hosts, options)
    expect_cluster(hosts[0], check, IPS)
    for host in hosts:
        add_uplink(host, "172.17.0.1")
    nodes = restart(nodes, lambda: [host.run("ip addr flush dev eth0") for host in hosts])
    for node in nodes:
        assert "ddb recover" not in node.says(f"no longer has the node's address, {node.host.ip}").output
    for host in hosts:
        host.move_to(host.ip)
    return nodes, IPS


def names_only_at_the_registry(hosts, options):
    hosts[0].knows(**{host.name: host.ip for host in hosts})
    line = start_registry(hosts, options, "10.0.0.1")
    return [host.start(line) for host in hosts], IPS


def vagrant(hosts, options):
    name(hosts, "as on Debian")
    for host in hosts:
        add_uplink(host, "10.0.2.15")
    line = start_registry(hosts, options, "10.0.0.1")
    hosts[0].programs[0].says("or 10.0.0.1:8080")
    hosts[0].start(line.replace("10.0.0.1", "10.0.2.15")).says("advertising 10.0.2.15").says("leader").stop()
    return [host.start(line).says(f"advertising {host.ip} ") for host in hosts], IPS


def vagrant_uncorrected(hosts, options):
    for host in hosts:
        add_uplink(host, "10.0.2.15")
    line = start_registry(hosts, options, "10.0.0.1")
    first = hosts[0].start(line.replace("10.0.0.1", "10.0.2.15")).says("advertising 10.0.2.15").says("leader")
    return [first, hosts[1].start(line), hosts[2].start(line)], IPS


def dhcp(hosts, options):
    name(hosts, "as on Debian")
    (_, *nodes), check = form(hosts, options)
    expect_cluster(hosts[0], check, IPS)
    hosts[2].move_to("10.0.0.9")
    return nodes, MOVED


def nat(hosts, options, hairpins=True):
    """Each host is 192.168.N.2 in a network of its own. The switch becomes a router that maps 10.0.0.N to that."""
    name(hosts, "as on Debian")
    router = hosts[0].switch
    rules = ["add table nat"]
    rules += [f"add chain nat {hook} {{ type nat hook {hook}routing priority 0; }}" for hook in ("pre", "post")]
    rules.append("add chain nat wall { type filter hook forward priority 0; policy drop; }")
    rules.append("add rule nat wall ct status dnat accept")
    for number, host in enumerate(hosts, 1):
        private, gateway = f"192.168.{number}.2", f"192.168.{number}.1"
        outsiders = "" if hairpins else f"ip saddr != {private}"
        rules.append(f"add rule nat pre ip daddr {host.ip} {outsiders} dnat to {private}")
        rules.append(f"add rule nat post ip saddr {private} snat to {host.ip}")
        router.run(f"ip link set to-{host.name} nomaster && ip addr add {gateway}/24 dev to-{host.name}")
        host.move_to(private)
        host.run(f"ip route add default via {gateway}")
    router.run(f"sysctl -w net.ipv4.ip_forward=1 && nft '{'; '.join(rules)}'")
    line = start_registry(hosts, options, "10.0.0.1")
    return [hosts[0].start(line.replace("10.0.0.1", "localhost")), hosts[1].start(line), hosts[2].start(line)], IPS


@OPEN_AND_SECURED
@pytest.mark.parametrize(
    "network", [late_vpn, late_vpn_after_a_reboot, names_only_at_the_registry, vagrant, vagrant_uncorrected, dhcp, nat]
)
def test_three_voters_find_their_addresses_and_survive_any_failure(hosts, network, options):
    nodes, addresses = network(hosts, options)
    ddb = "python3 -m ddb -ra 10.0.0.1" if options else f"python3 -m ddb --credentials {ADMIN}"
    expect_cluster(hosts[0], f"{ddb} status", addresses)
    client = hosts[1]
    if not options:
        (client.home / ADMIN).parent.mkdir(exist_ok=True)
        wait(lambda: all(f"{ip}:8050" in (hosts[0].home / ADMIN).read_text() for ip in addresses))
        shutil.copy(hosts[0].home / ADMIN, client.home / ADMIN)
    for node in nodes:
        node.stop(9)
        client.run(f"{ddb} put without {node.host.name}")
        restarted = node.host.start(node.command)
        expect_cluster(client, f"{ddb} status", addresses)
        assert node.output.count("now advertises") <= 1
        assert "now advertises" not in restarted.output


@pytest.mark.parametrize("listen_on", ["0.0.0.0", "10.0.0.9"])
def test_a_moved_member_replicates_while_its_certificate_is_pending(hosts, listen_on):
    (registry, _, second, third), check = form(hosts)
    expect_cluster(hosts[0], check, IPS)
    registry.stop()
    third.stop(9)
    hosts[2].move_to("10.0.0.9")
    hosts[2].start(f"python3 -m ddb.node -ra 10.0.0.1 --host {listen_on}")
    wait(lambda: "is pending" in hosts[0].run(check, check=False), 30)
    restart([second], lambda: hosts[0].run(check.replace("status", "put needs h3")))
    hosts[0].start(registry.command)
    expect_cluster(hosts[0], check, MOVED)
    assert "is pending" not in hosts[0].run(check)


def renumber(hosts, nodes):
    """Restart the `nodes` of the last two hosts at new addresses."""
    return restart(nodes, lambda: (hosts[1].move_to("10.0.0.8"), hosts[2].move_to("10.0.0.9")))


@OPEN_AND_SECURED
def test_two_members_move_while_the_registry_is_down(hosts, options):
    (registry, _, *nodes), check = form(hosts, options)
    expect_cluster(hosts[0], check, IPS)
    registry.stop()
    renumber(hosts, nodes)
    for host in hosts:
        host.run(f"{LOCAL} put written-at {host.name} --timeout 45")


@OPEN_AND_SECURED
@pytest.mark.parametrize("remedy", ["start the voter", "consent"])
def test_status_says_what_to_do_if_two_members_move_while_the_third_is_dead(hosts, options, remedy):
    (_, first, *nodes), check = form(hosts, options)
    expect_cluster(hosts[0], check, IPS)
    first.stop(9)
    nodes = renumber(hosts, nodes)
    wait(lambda: hosts[1].run(f"{LOCAL} status", check=False).count("move pending") == 2, 30, "both moves")
    local, remote = hosts[1].run(f"{LOCAL} status", check=False), hosts[0].run(check, check=False)
    assert re.findall(r"(?m)^(h\d)\S+ +(\w+)", local) == [("h1", "unreachable"), ("h2", "move"), ("h3", "move")]
    assert "Start h1-" in local
    for said in (local, remote, hosts[0].run(check.replace("status", "doctor"), check=False)):
        assert "--accept-new-address" in said and not re.search("--allow-host|--advertise|DNS|firewalls", said)
    if remedy == "consent":
        for node in nodes:
            node.stop()
            node.host.start(f"{node.command} --accept-new-address")
        wait(lambda: "revision" in hosts[0].run(check.replace("status", "put a 1"), check=False), 30, "a write")
    else:
        hosts[0].start(first.command)
        expect_cluster(hosts[0], check, ["10.0.0.1", "10.0.0.8", "10.0.0.9"])


@pytest.mark.parametrize("old", [[0], [1, 2], [0, 1]], ids=["the one that stays", "the movers", "all but one mover"])
def test_two_members_move_while_some_run_the_previous_release(hosts, old):
    (_, *nodes), check = form(hosts)
    today = hosts[0].variables
    for number in old:
        expect_cluster(hosts[0], check, IPS)
        hosts[number].variables = releases.environment(releases.PREVIOUS, PATH=today["PATH"])
        [nodes[number]] = restart([nodes[number]], lambda: None)
    hosts[0].variables = today
    expect_cluster(hosts[0], check, IPS)
    assert hosts[0].run(check).count(f" {releases.PREVIOUS} ") == len(old)
    renumber(hosts, nodes[1:])
    expect_cluster(hosts[0], check, ["10.0.0.1", "10.0.0.8", "10.0.0.9"])


def test_a_join_code_certifies_an_address_that_the_registry_cannot_see(hosts):
    (node, *_), _ = nat(hosts, "", hairpins=False)
    node.says("now advertises").says("a new code from `python3 -m ddb invite`").stop()
    code = hosts[0].run("python3 -m ddb invite").split()[-1]
    hosts[0].start(f"{node.command.rpartition(' ')[0]} {code}")
    status = f"python3 -m ddb --credentials {hosts[0].home / ADMIN} status"
    wait(lambda: re.search(r"(leader|follower) +\d+ +10.0.0.1:8050", hosts[1].run(status, check=False)))


@OPEN_AND_SECURED
def test_a_plain_restart_prints_the_missing_options(hosts, options):
    (*_, node), check = form(hosts, options)
    expect_cluster(hosts[0], check, IPS)
    node.stop()
    plain = hosts[2].start("python3 -m ddb.node")
    command = plain.advice("listens only on loopback")
    assert command.endswith(f"python3 -m ddb.node -ra 10.0.0.1:8080 --host 0.0.0.0 {options}".strip())
    wait(lambda: "runs on 10.0.0.3, but advertises 127.0.0.1" in hosts[0].run(check, check=False), 30)
    assert "refused" in hosts[0].run("nc -vz 10.0.0.3 8050", check=False)
    plain.stop()
    assert "ddb recover" not in plain.output
    hosts[2].start(command)
    expect_cluster(hosts[0], check, IPS)


def test_containers_keep_their_names_if_they_restart_during_a_dns_outage(hosts):
    name(hosts, "all names")
    (_, *nodes), check = form(hosts, registry_at="h1")
    expect_cluster(hosts[0], check, NAMES)
    restart(nodes, lambda: [host.knows(h1="10.0.0.1") for host in hosts])
    wait(lambda: "check DNS" in hosts[1].run("python3 -m ddb --server ddb-data-8050/ddb.sock status", check=False))
    name(hosts, "all names")
    expect_cluster(hosts[0], check, NAMES)
    wait(lambda: "check DNS" not in hosts[0].run(check, check=False))


def test_the_registry_certificate_covers_an_address_assigned_after_startup(hosts):
    hosts[0].start(REGISTRY).says("listening on")
    hosts[0].move_to("10.0.0.9")
    ask = "curl -sS --noproxy '*' --cacert ddb-data-registry/authority.pem https://10.0.0.9:8080/nodes"
    wait(lambda: '"nodes"' in hosts[0].run(ask, check=False))


def test_a_registry_on_an_ipv6_host_suggests_listening_on_the_ipv6_wildcard_address(hosts):
    for number, host in enumerate(hosts, 1):
        host.run(f"ip addr flush dev eth0 && ip addr add fd00::{number}/64 dev eth0 nodad")
    registry = hosts[0].start(REGISTRY)
    command = registry.advice("accepts only IPv4")
    registry.stop()
    hosts[0].start(command).says("-ra '[fd00::1]:8080' --host ::")
    code = hosts[0].run("python3 -m ddb invite --uses 3").split()[-1]
    for host in hosts:
        host.start(f"python3 -m ddb.node -ra '[fd00::1]:8080' --host :: --join {code}")
    check = f"python3 -m ddb --credentials {ADMIN} status"
    expect_cluster(hosts[0], check, IPV6S)


def test_the_certificate_of_a_registry_under_systemd_covers_a_second_card_and_floating_and_labelled_addresses(hosts):
    hosts[0].add_card("eth1", "10.1.0.1/24")
    hosts[0].run("ip addr add 10.2.0.1/24 dev eth0 label maas")
    hosts[0].start(without_netlink(REGISTRY)).says("-ra 10.0.0.1:8080").says("listening on")
    hosts[0].run("ip addr add 10.0.0.100/24 dev eth0")
    ask = "curl -sS --noproxy '*' --cacert ddb-data-registry/authority.pem https://{}:8080/nodes"
    ips = ("10.1.0.1", "10.2.0.1", "10.0.0.100")
    wait(lambda: all('"nodes"' in hosts[0].run(ask.format(ip), check=False) for ip in ips))


def test_a_node_serves_at_a_floating_address_but_does_not_advertise_it(hosts):
    hosts[0].run("ip addr add 10.0.0.100/32 dev eth0")
    _, check = form(hosts)
    expect_cluster(hosts[0], check, IPS)
    hosts[1].run(f"python3 -m ddb --credentials {ADMIN} --server 10.0.0.100:8050 put a b")


def form_with_privacy(hosts, options):
    for number, host in enumerate(hosts, 1):
        host.boot_with_privacy(f"fd00::{number}")
    registry = hosts[0].start(f"python3 -m ddb.registry --host :: {options}")
    line = registry.advice("To add a node")
    assert "[fd00::1]:8080" in line
    nodes = [host.start(line) for host in hosts]
    return [registry, *nodes], registry.says("has joined", 3).advice("To check the cluster")


@OPEN_AND_SECURED
def test_a_cluster_with_ipv6_privacy_addresses_survives_a_reboot(hosts, options):
    servers, check = form_with_privacy(hosts, options)
    expect_cluster(hosts[0], check, IPV6S)
    servers += restart(servers, lambda: [host.boot_with_privacy(host.ip) for host in hosts])
    expect_cluster(hosts[0], check, IPV6S)
    assert not any("now advertises" in server.output for server in servers)


def test_a_node_that_loses_its_address_does_not_adopt_a_temporary_one(hosts):
    (*_, node), check = form_with_privacy(hosts, "")
    expect_cluster(hosts[0], check, IPV6S)
    [node] = restart([node], lambda: hosts[2].boot_with_privacy("fd00::9"))
    expect_cluster(hosts[0], check, [*IPV6S[:2], "[fd00::9]"])
    assert node.output.count("now advertises") == 1


def test_a_node_whose_name_fails_does_not_adopt_the_temporary_address_that_members_see(hosts):
    hosts[0].knows(h2="fd00::2", h3="fd00::3")
    _, check = form_with_privacy(hosts, "")
    expect_cluster(hosts[0], check, IPV6S)


def test_a_node_advertises_the_second_address_that_its_route_names(hosts):
    hosts[2].move_to("192.168.0.3")
    hosts[2].run("ip addr add 10.0.0.3/32 dev eth0 && ip route add 10.0.0.0/24 dev eth0 src 10.0.0.3")
    _, check = form(hosts)
    expect_cluster(hosts[0], check, IPS)
