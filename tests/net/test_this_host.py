"""A host lists its addresses, best first. Each test runs in a real network namespace, with netlink forbidden."""

from __future__ import annotations

import re

import pytest

from tests.support.hosts import bridged
from tests.support.processes import REPOSITORY
from tests.support.systemd import without_netlink

pytestmark = pytest.mark.slow


@pytest.fixture
def host(tmp_path):
    with bridged(tmp_path, 1) as (host,):
        yield host


def ask(host, expression):
    return host.run(without_netlink(f'python3 -c "from ddb.net.this_host import *; print(*{expression})"')).split()


def add(host, *addresses, card="eth0"):
    host.run(" && ".join(f"ip addr add {address} dev {card}" for address in addresses))


def test_the_units_leave_proc_net_readable():
    for unit in (REPOSITORY / "systemd").glob("*.service"):
        assert not re.search("^(ProcSubset|PrivateNetwork)=", unit.read_text(), re.MULTILINE)


def test_every_card_that_is_up_is_listed(host):
    host.add_card("eth1", "10.1.0.1/24")
    host.add_card("unplugged", "10.2.0.1/24")
    host.run("ip link set unplugged down")
    assert ask(host, "own_ips('0.0.0.0')") == ["10.0.0.1", "10.1.0.1"]


@pytest.mark.parametrize("floating", ["10.0.0.100/24", "10.0.0.100/32", "10.0.0.100/24 label eth0:1", "10.9.0.1/32"])
def test_a_floating_address_comes_last_unless_a_route_names_it(host, floating):
    ip = floating.partition("/")[0]
    add(host, floating)
    host.add_card("eth1", "10.1.0.1/32")
    assert ask(host, "own_ips('0.0.0.0', '10.0.0.2')") == ["10.0.0.1", "10.1.0.1", ip]
    host.run(f"ip route add default dev eth0 src {ip}")
    assert ask(host, "own_ips('0.0.0.0')") == [ip, "10.0.0.1", "10.1.0.1"]


@pytest.mark.parametrize("label", ["maas", "eth0maas", "unplugged:1"])
def test_an_address_is_listed_whatever_its_label(host, label):
    host.add_card("eth1", "10.2.0.1/24")
    host.add_card("unplugged", "10.3.0.1/24")
    host.run("ip link set unplugged down")
    add(host, f"10.1.0.1/24 label {label}", f"10.4.0.1/24 label {label}")
    assert ask(host, "own_ips('0.0.0.0')") == ["10.0.0.1", "10.2.0.1", "10.1.0.1", "10.4.0.1"]
    assert ask(host, "own_ips('0.0.0.0', '10.1.0.2')")[0] == "10.1.0.1"


def test_a_floating_address_is_not_preferred_for_being_older(host):
    host.run("ip addr flush dev eth0")
    add(host, "10.0.0.100/32", "10.0.0.1/24")
    add(host, "10.0.0.101/32", card="lo")
    assert ask(host, "own_ips('0.0.0.0')") == ["10.0.0.1", "10.0.0.101", "10.0.0.100"]


def test_floating_addresses_crowd_out_no_others(host):
    add(host, *(f"10.0.0.{number}/24" for number in range(100, 200)), "fd00::1/64 nodad")
    host.add_card("eth1", "10.1.0.1/32")
    floating = [f"10.0.0.{number}" for number in range(100, 105)]
    assert ask(host, "own_ips('::')") == ["10.0.0.1", "10.1.0.1", "fd00::1", *floating]


def test_a_second_network_on_a_card_is_preferred_toward_its_hosts(host):
    add(host, "10.1.0.1/24")
    assert ask(host, "own_ips('0.0.0.0')") == ["10.0.0.1", "10.1.0.1"]
    assert ask(host, "own_ips('0.0.0.0', '10.1.0.2')") == ["10.1.0.1", "10.0.0.1"]


@pytest.mark.parametrize("floating", ["/128 nodad", "/128 nodad preferred_lft 0", "/64 nodad"])
def test_a_floating_ipv6_address_comes_last(host, floating):
    host.boot_with_privacy("fd00::1")
    add(host, f"fd00::100{floating}")
    assert ask(host, "own_ips('::')") == ["fd00::1", "fd00::100"]


def test_a_temporary_address_stands_for_the_stable_one_in_its_network(host):
    host.boot_with_privacy("fd00::1", "fd01::1")
    assert ask(host, "own_ips('::', 'fd00::2')") == ["fd00::1", "fd01::1"]
    assert ask(host, "own_ips('::', 'fd01::2')") == ["fd01::1", "fd00::1"]
    assert ask(host, "map(stable_ip, ['fd00::2', 'h1', ''])") == ["fd00::2", "h1"]


def test_deprecated_and_tentative_addresses_are_left_out(host):
    host.run("sysctl -w net.ipv6.conf.eth0.dad_transmits=1000")
    add(host, "fd00::1/64 nodad", "fd01::1/64 nodad preferred_lft 0", "fd02::1/64")
    assert ask(host, "own_ips('::')") == ["10.0.0.1", "fd00::1"]
