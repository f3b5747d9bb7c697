"""The name and the IP addresses under which other hosts may reach this one."""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
import sys
import threading
from ipaddress import ip_address
from pathlib import Path
from typing import Final

LOOKUP_TIMEOUT_S: Final = 3.0
IPS_MAX: Final = 8
# Addresses reserved for documentation (RFC 5737, RFC 3849). The way to them is the default route.
FAR_AWAY: Final = ("203.0.113.1", "2001:db8::1")
# From Linux's netdevice(7).
SIOCGIFFLAGS: Final = 0x8913
SIOCGIFADDR: Final = 0x8915
IFF_RUNNING: Final = 0x40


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
    unique = dict.fromkeys([*found, *_interface_ips(), *_interface_ipv6s()])
    return [ip for ip in unique if can_advertise(ip, wildcard)][:IPS_MAX]


def _interface_ips() -> list[str]:
    """The IPv4 address of each network interface that is up. Only Linux is asked."""
    found: list[str] = []
    if sys.platform == "linux":
        from fcntl import ioctl

        with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            for _, name in socket.if_nameindex():
                request = struct.pack("40s", name.encode(errors="replace"))
                with contextlib.suppress(OSError):  # it has no address
                    if struct.unpack_from("H", ioctl(sock, SIOCGIFFLAGS, request), 16)[0] & IFF_RUNNING:
                        found.append(socket.inet_ntoa(ioctl(sock, SIOCGIFADDR, request)[20:24]))
    return found


def _interface_ipv6s() -> list[str]:
    """The IPv6 addresses of all network interfaces. Only Linux lists them."""
    try:
        lines = Path("/proc/net/if_inet6").read_bytes().splitlines()
    except OSError:
        return []
    return [str(ip_address(bytes.fromhex(line[:32].decode()))) for line in lines]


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
    name_or_ip = staticmethod(name_or_ip)
