"""The ports of a local cluster: checks those that the user has chosen, and reserves free ones."""

from __future__ import annotations

import contextlib
import errno
import socket
import sys
from collections.abc import Iterable, Iterator

from ddb.errors import BadRequest, StartupError
from ddb.protocol.host_port import format_address


def choose_ports(host: str, first: int, count: int, registry: int | None) -> list[int]:
    """Return the registry's port, followed by `count` consecutive ports for the nodes from `first` on. Port 0 means any
    free one.

    Raises StartupError if a port can't be used. The message suggests free ones.
    """
    if first + count > 65536:
        raise BadRequest(f"Not enough ports for {count} nodes between {first} and 65535. Choose a lower --port.")
    nodes = list(range(first, first + count)) if first else [0] * count
    if registry is None:
        registry = max(0, first - 1)
    elif registry and registry in nodes:
        raise BadRequest(f"A node needs port {registry}. Choose another --registry-port.")
    elif problem := _port_problem(host, [registry]):
        raise StartupError(f"{problem}. Choose another --registry-port.")
    if problem := _port_problem(host, [registry, *nodes]):
        free = _free_port(host, count)
        raise StartupError(
            f"{problem}. " + (f"These ports are free: --port {free}" if free else "Choose another --port.")
        )
    return [registry, *nodes]


@contextlib.contextmanager
def hold_port(host: str) -> Iterator[int]:
    """Reserve a free port during the `with` block, so that no other program gets it while its server is down.

    The port is held by a socket that is bound but does not listen. Only Linux lets a server listen on such a port, so
    other systems get 0, which means any port. The result is also 0 if `host` can't be used, and the server then reports
    why.
    """
    with contextlib.ExitStack() as stack:
        port = 0
        if sys.platform.startswith("linux"):
            with contextlib.suppress(OSError, UnicodeError):
                held = stack.enter_context(socket.socket(_family(host)))
                held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                held.bind((host, 0))
                port = held.getsockname()[1]
        yield port


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _free_port(host: str, count: int) -> int | None:
    """A value for --port at which `count` nodes and their registry find free ports."""
    for port in range(8050, 65000, 100):
        if not _port_problem(host, range(port - 1, port + count)):
            return port
    return None


def _port_problem(host: str, ports: Iterable[int]) -> str:
    """Why one of `ports` can't be used, or an empty string. Raises BadRequest if no port of `host` can be used."""
    for port in filter(None, ports):
        try:
            with socket.create_server((host, port), family=_family(host)):
                pass
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return f"Another program uses {format_address(host, port)}"
            if error.errno == errno.EACCES:
                return f"Listening on port {port} requires root privileges"
            reason = str(error.strerror).partition(" (while ")[0]  # cut off the address, which Python appends
            raise BadRequest(f"{host} is not an address of this machine: {reason}. Choose another --host.") from None
    return ""
