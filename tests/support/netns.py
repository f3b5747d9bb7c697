"""Gives a test its own network namespace and firewall, so that it can disrupt real TCP connections.

Invariants:

1. The test's traffic is isolated, because the namespace contains only its own loopback interface. The kernel removes
   the namespace when the last process in it exits.
2. Only the calling thread enters the namespace, along with any threads and processes that it starts afterwards. Exiting
   the context moves the thread back.
3. Only the rules from the most recent call apply. Each call replaces all rules in one transaction.

A firewall on the output path sees each loopback packet once, with its source and destination addresses. Each node uses
its own address for both incoming and outgoing connections, so a pair of addresses identifies one direction of the link
between two nodes. A direction can be broken in several ways (`Break`), each of which looks different to the nodes:

* SILENCE drops every packet, like an unplugged cable. This includes the acknowledgements for the opposite direction, so
  TCP eventually stalls in that direction too.
* MUTE drops only the packets that the node sends on connections that it opened. A node sends all its messages on those
  connections (net/peers.py), so the opposite direction keeps working, including its acknowledgements. The result is a
  one-way partition that can last indefinitely.
* RESET answers every packet with a TCP reset, like a firewall that rejects traffic or a machine that has rebooted.
* LOSS drops one packet in four. TCP still delivers everything, but late and in bursts.
"""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from multiprocessing import forkserver
from types import TracebackType

from tests.support.harness import NodeServer, Server

SIOCSIFFLAGS = 0x8914
SIOCSIFADDR = 0x8916
IFF_UP = 0x1


class Break(Enum):
    """The ways in which one direction of a link can be broken."""

    SILENCE = "silence"
    MUTE = "mute"
    RESET = "reset"
    LOSS = "loss"


@dataclass(frozen=True, slots=True)
class Way:
    """One direction of a link: the traffic from `src` to `dst`."""

    src: NodeServer
    dst: NodeServer


class Unavailable(Exception):
    """Raised if this machine can't provide a network namespace or a firewall. The message says why."""


class Namespace:
    """A context manager that enters a new network namespace, or raises Unavailable if it can't.

    The namespace has a loopback interface. It also has the given `addresses`, which stand in for the machine's external
    addresses.
    """

    def __init__(self, *addresses: str) -> None:
        self._addresses = addresses

    def __enter__(self) -> Firewall:
        # If the fork server started in here, it would stay, and later tests could not reach the servers that it forks.
        forkserver.ensure_running()
        try:
            self._outside = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise Unavailable("this system has no network namespaces") from None
        try:
            # Re-enter the current namespace, to check that we will be allowed to return to it.
            os.setns(self._outside, os.CLONE_NEWNET)
            os.unshare(os.CLONE_NEWNET)
            Server.inherits = True
        except OSError as error:
            os.close(self._outside)
            raise Unavailable(f"a network namespace can't be made here, which takes root's rights: {error}") from error
        try:
            _loopback_up()
            _add(self._addresses)
            return Firewall()
        except BaseException:
            self._leave()
            raise

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._leave()

    def _leave(self) -> None:
        Server.inherits = False
        os.setns(self._outside, os.CLONE_NEWNET)
        os.close(self._outside)


class Firewall:
    """The firewall of the calling thread's network namespace. Raises Unavailable if rules can't be set."""

    def __init__(self) -> None:
        self._load([])

    def cut(self, ways: Iterable[Way], how: Break = Break.SILENCE) -> None:
        """Break the links in `ways`, and restore all others. The change takes effect before this returns."""
        self._load([rule for way in ways for rule in _rules(way, how)])

    def heal(self) -> None:
        """Remove all rules, so that all traffic passes again."""
        self._load([])

    def _load(self, rules: list[str]) -> None:
        chain = "type filter hook output priority 0; policy accept;"
        # Add the table first, so that deleting it succeeds even if it didn't exist. nft applies the whole script as one
        # transaction.
        text = "\n".join(["add table ip faults", "delete table ip faults", "add table ip faults"])
        text += f"\nadd chain ip faults output {{ {chain} }}\n"
        text += "".join(f"add rule ip faults output {rule}\n" for rule in rules)
        try:
            subprocess.run(["nft", "-f", "-"], input=text.encode(), check=True, capture_output=True, timeout=10)
        except FileNotFoundError:
            raise Unavailable("there is no nft here, the program that sets a firewall (package nftables)") from None
        except subprocess.CalledProcessError as error:
            said = error.stderr.decode(errors="replace").strip()
            raise Unavailable(f"nft can't set a firewall here: {said}") from error


def _rules(way: Way, how: Break) -> list[str]:
    pair = f"ip saddr {way.src.host} ip daddr {way.dst.host}"
    match how:
        case Break.SILENCE:
            return [f"{pair} drop"]
        case Break.MUTE:
            return [f"{pair} tcp dport {way.dst.port} drop"]
        case Break.RESET:
            return [f"{pair} ip protocol tcp reject with tcp reset"]
        case Break.LOSS:
            return [f"{pair} numgen random mod 4 0 drop"]


def _loopback_up() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH14x", b"lo", IFF_UP))


def _add(addresses: Iterable[str]) -> None:
    """Add `addresses` to the loopback interface."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for number, address in enumerate(addresses):
            name, family = b"lo:%d" % number, struct.pack("H2x", socket.AF_INET)
            fcntl.ioctl(any_socket, SIOCSIFADDR, struct.pack("16s4s4s8x", name, family, socket.inet_aton(address)))
