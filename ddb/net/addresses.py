"""Host names and their addresses: where a server listens, and how it connects to another one.

A name may resolve to several addresses, IPv4 and IPv6, and each machine may try them in another order.

Invariants:
- A server listens on one port at every address of its name that this machine has. It warns about the others.
- `dial` tries every address of a name. If none works, the error says what happened at each.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from ipaddress import ip_address
from typing import Any, Final, NamedTuple

from ddb.errors import StartupError
from ddb.net.this_host import is_loopback
from ddb.protocol.host_port import format_address

log = logging.getLogger(__name__)

ALL_ADDRESSES: Final = ("", "0.0.0.0", "::")
BACKLOG: Final = 1024
# With port 0, the kernel picks a port that is free at the host's first address, but it may be taken at the second. The
# server then tries again with another port, this many times in all.
PORTS_TRIED: Final = 10
# `bind` fails with these errors if this machine doesn't have the address.
NOT_HERE: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)

Encrypt = Callable[[socket.socket], socket.socket]
"""Wraps a connected socket in TLS. The socket must have a timeout. Raises OSError if the handshake fails."""


class SocketAddress(NamedTuple):
    """One of the addresses to which a host name resolves."""

    family: socket.AddressFamily
    address: Any  # for `bind` and `connect`: (IP address, port), and two more fields for IPv6

    @property
    def ip(self) -> str:
        """The IP address, without the port."""
        return str(self.address[0])


class Ends(NamedTuple):
    """The IP addresses at the two ends of a connection. Both are empty unless it is an open TCP connection."""

    local: str = ""
    remote: str = ""

    @property
    def is_within_host(self) -> bool:
        """Whether the other end is on this host."""
        return self.local == self.remote or is_loopback(self.local) or is_loopback(self.remote)


def ends_of(sock: socket.socket | None) -> Ends:
    """The ends of `sock`. IPv4 addresses have their usual form, even on an IPv6 socket."""
    with contextlib.suppress(OSError):
        if sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6):
            return Ends(*(end[0].removeprefix("::ffff:") for end in (sock.getsockname(), sock.getpeername())))
    return Ends()


def _look_up(host: str, port: int) -> list[SocketAddress]:
    """Resolve `host` to its socket addresses, without duplicates. Raises OSError if the name is unknown."""
    try:
        found = socket.getaddrinfo(host or "0.0.0.0", port, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "invalid host name") from None
    return list(dict.fromkeys(SocketAddress(family, address) for family, _, _, _, address in found))


def _is_loopback(place: SocketAddress) -> bool:
    return ip_address(place.ip).is_loopback


def why(error: Exception) -> str:
    """The cause of `error` in a few words, without its errno."""
    if isinstance(error, TimeoutError):
        return "no answer in time"
    # `socket.create_server` appends " (while attempting to bind on address …)", which the caller's message says
    # already.
    return str(getattr(error, "strerror", None) or error).partition(" (while")[0]


# --- listen -------------------------------------------------------------------------------------------------------


def listen_at(host: str, port: int) -> list[socket.socket]:
    """A listening socket for each address of `host`, loopback addresses last. Raises StartupError if the port is taken
    or not allowed, or this machine has none of the addresses."""
    listeners, left_out = _listeners(host, port)
    own = [listener.getsockname()[0] for listener in listeners]
    if left_out:
        log.warning(
            "%s also resolves to %s, which this machine can't bind to. This server is reachable only at %s.",
            host,
            ", ".join(left_out),
            ", ".join(own),
        )
    elif ip_address(own[0]).is_loopback and not is_numeric(host) and "localhost" not in host.lower():
        log.warning(
            "On this machine, %s resolves to %s, so other machines can't reach this server. To allow remote "
            "connections, fix /etc/hosts or set --host to an address they can reach.",
            host,
            ", ".join(own),
        )
    return listeners


def listen_on_loopback(port: int) -> list[socket.socket]:
    """Listening sockets at 127.0.0.1, and at ::1 if this machine has it. Raises StartupError if the port is taken or
    not allowed."""
    return _listeners("127.0.0.1", port, also=[SocketAddress(socket.AF_INET6, ("::1", port))])[0]


def addresses_at(host: str, port: int) -> list[str]:
    """The IP addresses at which `listen_at` would listen. Finds them by binding sockets and closing them again. Raises
    StartupError if `listen_at` would."""
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(listener).getsockname()[0] for listener in _listeners(host, port)[0]]


def free_ports(host: str, first: int) -> Iterator[int]:
    """The ports from `first` on that are not in use at `host`."""
    for port in range(first, 65536):
        try:
            addresses_at(host, port)
        except StartupError as error:
            if error.fields.get("port_taken"):
                continue
        yield port


def _listeners(host: str, port: int, also: Sequence[SocketAddress] = ()) -> tuple[list[socket.socket], list[str]]:
    """Listen at each address of `host`, and at those in `also`. Returns the sockets, and the addresses that were
    skipped because this machine doesn't have them. Raises StartupError if the port is taken or not allowed, or no
    address is left."""
    try:
        places = sorted([*_look_up(host, port), *also], key=_is_loopback)
        for _ in range(0 if port else PORTS_TRIED - 1):
            with contextlib.suppress(OSError):
                return _bind(places, port)
        return _bind(places, port)
    except (OSError, OverflowError) as error:
        fields = {}
        if getattr(error, "errno", None) == errno.EADDRINUSE:
            advice = "Stop the program that is using the port, or choose another host or port (0 picks a free port)."
            fields["port_taken"] = True
        elif isinstance(error, OverflowError | PermissionError):
            advice = "Choose another port (0 picks a free port)."
        else:
            advice = "Specify a host name or address that belongs to this machine."
            fields["wrong_host"] = True
        message = f"Could not listen on {format_address(host, port)}: {why(error)}. {advice}"
        raise StartupError(message, **fields) from None


def _bind(places: list[SocketAddress], port: int) -> tuple[list[socket.socket], list[str]]:
    listeners: list[socket.socket] = []
    left_out: list[SocketAddress] = []
    with contextlib.ExitStack() as undo:
        for family, address in places:
            # A socket at [::] then accepts IPv4, too.
            is_dual = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
            try:
                at = (address[0], port, *address[2:])
                listener = socket.create_server(at, family=family, backlog=BACKLOG, dualstack_ipv6=is_dual)
            except OSError as error:
                left_out.append(SocketAddress(family, address))
                # Skip only an address that this machine lacks. If another program has the port at one of the addresses,
                # some clients would reach that program instead of this server, so that is an error.
                if error.errno not in NOT_HERE or len(left_out) == len(places):
                    raise
                continue
            listeners.append(undo.enter_context(listener))
            listener.setblocking(False)
            port = listener.getsockname()[1]
        undo.pop_all()
    # Many containers have no ::1, so a missing loopback address is not worth a warning.
    return listeners, [place.ip for place in left_out if not _is_loopback(place)]


def is_numeric(host: str) -> bool:
    """Whether `host` is an address and not a name."""
    return ":" in host or host.replace(".", "").isdigit()


# --- connect ------------------------------------------------------------------------------------------------------


def dial(address: tuple[str, int], timeout_s: float, source: str | None, encrypt: Encrypt | None) -> socket.socket:
    """Connect to the first address of a host that answers within `timeout_s`, and that `encrypt` accepts.

    Binds to the address `source`, if that can reach the target. Raises OSError, which is a ConnectionAbortedError if
    every address answered but TLS failed.
    """
    failures: dict[str, OSError] = {}
    for place in _look_up(*address):
        try:
            return _connect(place, timeout_s, source, encrypt)
        except OSError as error:
            failures[place.ip] = error.with_traceback(None)
    reasons = (why(error) if at == address[0] else f"{at}: {why(error)}" for at, error in failures.items())
    is_tls = all(isinstance(error, ConnectionAbortedError) for error in failures.values())
    raise (ConnectionAbortedError if is_tls else ConnectionError)("; ".join(reasons))


def _connect(place: SocketAddress, timeout_s: float, source: str | None, encrypt: Encrypt | None) -> socket.socket:
    family, address = place
    sock = socket.socket(family)
    try:
        sock.settimeout(timeout_s)
        for own in _look_up(source, 0) if source else ():
            can_reach = _is_loopback(place) or not _is_loopback(own)
            if own.family == family and can_reach:
                sock.bind(own.address)
                break
        sock.connect(address)
        # If nobody listens at a local port, the kernel may pick that same port as the source, and TCP then connects the
        # socket to itself.
        if sock.getsockname() == sock.getpeername():
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        return sock if encrypt is None else encrypt(sock)
    except BaseException:
        sock.close()
        raise
