"""The name and the IP addresses under which other hosts may reach this one.

An address may leave the host while its network card stays. A *temporary* one (IPv6 privacy, RFC 8981) is gone after a
reboot, and a *floating* one (keepalived) moves to another host. ddb uses the card's *stable* address instead of a
temporary one. A floating one is listed last, but a route may choose it, because a routed address looks just the same.

Only Linux is asked for its addresses, and never through netlink (`if_nameindex`), which ddb's systemd units forbid.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
import sys
import threading
from ipaddress import IPv4Interface, IPv6Interface, ip_address
from pathlib import Path
from typing import Final, NamedTuple

LOOKUP_TIMEOUT_S: Final = 3.0
IPS_MAX: Final = 8
# Addresses reserved for documentation (RFC 5737, RFC 3849). The way to them is the default route.
FAR_AWAY: Final = ("203.0.113.1", "2001:db8::1")
NO_NETWORK: Final = "255.255.255.255"  # the mask of a /32
UNKNOWN_CARD: Final = b""
# From Linux's netdevice(7) and if_addr.h.
SIOCGIFCONF: Final = 0x8912
SIOCGIFFLAGS: Final = 0x8913
SIOCGIFNETMASK: Final = 0x891B
IFREQ: Final = "16s24s" if sys.maxsize > 2**32 else "16s16s"  # a card's name, and a value such as an address
IFF_RUNNING: Final = 0x40
IFA_F_TEMPORARY: Final = 0x01
IFA_F_NODAD: Final = 0x02
IFA_F_DEPRECATED: Final = 0x20
IFA_F_TENTATIVE: Final = 0x40
IFA_F_PERMANENT: Final = 0x80


class _Address(NamedTuple):
    """An address of a network card. The first three fields rank it, and lower is better."""

    is_unfit: bool  # temporary, deprecated or tentative
    is_single: bool  # added without a network (/32 or /128), as keepalived does by default
    order: int  # higher if it was probably added later
    card: bytes
    interface: IPv4Interface | IPv6Interface

    def yields_to(self, other: _Address) -> bool:
        """Whether `other` is a more stable way to the same card. An address in a second network yields to none."""
        if (self.card, self.interface.version) != (other.card, other.interface.version) or self[:3] <= other[:3]:
            return False
        is_same_network = self.interface.ip in other.interface.network
        return is_same_network or ((self.is_unfit or self.is_single) and not other.interface.is_link_local)


def is_loopback(host: str) -> bool:
    """Whether `host` is "localhost" or a loopback address. Looks nothing up."""
    try:
        return ip_address(host.removeprefix("::ffff:")).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def can_advertise(ip: str, wildcard: str) -> bool:
    """Whether `ip` is an IP address at which other hosts might reach a server on `wildcard` (0.0.0.0 or ::)."""
    try:
        parsed = ip_address(ip)
    except ValueError:
        return False
    return not is_loopback(ip) and (parsed.version == 4 or (wildcard == "::" and not parsed.is_link_local))


def resolve(name: str) -> list[str]:
    """The IP addresses of `name`. Empty if it is unknown, or if DNS takes longer than LOOKUP_TIMEOUT_S."""
    found: list[str] = []

    def look_up() -> None:
        with contextlib.suppress(OSError, ValueError):
            found.extend([str(info[4][0]) for info in socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)])

    thread = threading.Thread(target=look_up, name="lookup", daemon=True)
    thread.start()
    thread.join(LOOKUP_TIMEOUT_S)
    return list(found)


def own_ips(wildcard: str, toward: str | None = None) -> list[str]:
    """The IP addresses, except loopback, of a server that listens on `wildcard` (0.0.0.0 or ::). The best comes first:
    the one on the route to the host `toward`, or else on the default route."""
    found = []
    for target in (*(resolve(toward) if toward else ()), *FAR_AWAY):
        family = socket.AF_INET6 if ":" in target else socket.AF_INET
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect((target, 9))  # with UDP, this only chooses a route, and sends nothing
            found.append(sock.getsockname()[0])
    stable, listed = _card_ips()
    unique = dict.fromkeys([*(stable.get(ip, ip) for ip in found), *listed])
    return [ip for ip in unique if can_advertise(ip, wildcard)][:IPS_MAX]


def stable_ip(ip: str) -> str:
    """The stable address of the card that has the temporary address `ip`. Otherwise, `ip` itself."""
    return _card_ips()[0].get(ip, ip)


def _card_ips() -> tuple[dict[str, str], list[str]]:
    """The stable address to use in place of each unfit one, and a list of the stable ones, then the floating ones."""
    own: list[_Address] = []
    floating: list[_Address] = []
    stable = {}
    addresses = [one for one in (*_ipv4_addresses(), *_ipv6_addresses()) if can_advertise(str(one.interface.ip), "::")]
    for one in sorted(addresses, key=lambda one: one[:3]):
        better = [other.interface for other in own if one.yields_to(other)]
        if not one.is_unfit:
            (floating if better else own).append(one)
        elif better:
            nearest = next((other for other in better if one.interface.ip in other.network), better[0])
            stable[str(one.interface.ip)] = str(nearest.ip)
    # A load balancer's address may be on lo, and an address on an unknown card may be floating.
    own.sort(key=lambda one: (one.card == b"lo", one.card == UNKNOWN_CARD, addresses.index(one)))
    return stable, [str(one.interface.ip) for one in (*own, *floating)]


def _ipv4_addresses() -> list[_Address]:
    """The IPv4 addresses of the cards that are up, and those whose card is unknown."""
    found: list[_Address] = []
    if sys.platform == "linux":
        from array import array
        from fcntl import ioctl

        with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            size, _ = struct.unpack("iP", ioctl(sock, SIOCGIFCONF, struct.pack("iP", 0, 0)))
            table = array("B", bytes(size))
            size, _ = struct.unpack("iP", ioctl(sock, SIOCGIFCONF, struct.pack("iP", size, table.buffer_info()[0])))
            for label, value in struct.iter_unpack(IFREQ, table[:size]):
                try:
                    mask = socket.inet_ntoa(ioctl(sock, SIOCGIFNETMASK, label + value)[20:24])
                    (flags,) = struct.unpack_from("H", ioctl(sock, SIOCGIFFLAGS, label + value), 16)
                    card = label.rstrip(b"\0").partition(b":")[0]  # eth0:1 is on eth0
                except OSError:  # a free-form label, such as "maas", doesn't lead to the card
                    mask, flags, card = NO_NETWORK, IFF_RUNNING, UNKNOWN_CARD
                if flags & IFF_RUNNING:
                    found.append(
                        _Address(False, mask == NO_NETWORK, len(found), card, IPv4Interface((value[4:8], mask)))
                    )
    return found


def _ipv6_addresses() -> list[_Address]:
    """The IPv6 addresses of all cards."""
    found = []
    with contextlib.suppress(OSError):
        for *numbers, card in map(bytes.split, Path("/proc/net/if_inet6").read_bytes().splitlines()):
            ip, _, prefix, _, flags = (int(number, 16) for number in numbers)
            is_single = prefix == 128 and bool(flags & IFA_F_PERMANENT)  # DHCPv6 uses /128 too, but with a lifetime
            # keepalived deprecates its /128 to keep it from being a source, and skips duplicate address detection.
            unfit = IFA_F_TEMPORARY | IFA_F_TENTATIVE | (0 if is_single else IFA_F_DEPRECATED)
            interface = IPv6Interface((ip, prefix))
            found.append(_Address(bool(flags & unfit), is_single, flags & IFA_F_NODAD, card, interface))
    return found


def best_wildcard() -> str:
    """The value of --host with which other hosts reach this one: 0.0.0.0, or :: if its network has only IPv6."""
    ips = own_ips("::")
    return "::" if ips and ":" in ips[0] else "0.0.0.0"


def has_ip(ip: str) -> bool:
    """Whether `ip` is an address of this host. False for a name."""
    try:
        family = socket.AF_INET6 if ip_address(ip).version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.bind((ip, 0))
            sock.connect((ip, 9))  # Linux may allow binding to any address, but it finds no route from a foreign one
    except ValueError:
        return False
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.ENETUNREACH, errno.EAFNOSUPPORT)
    return True


def name_or_ip(ips: list[str]) -> str:
    """This host's name, unless even this host can't resolve it. In that case, the first of its `ips`."""
    name = socket.gethostname()
    return ips[0] if ips and not resolve(name) else name


class ThisHost:
    """The questions that a node asks about its host, in one object that a simulation can replace."""

    name = staticmethod(socket.gethostname)
    ips = staticmethod(own_ips)
    has = staticmethod(has_ip)
    stable = staticmethod(stable_ip)
    name_or_ip = staticmethod(name_or_ip)
