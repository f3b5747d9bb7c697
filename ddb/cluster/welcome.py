"""A node that is ready tells the person who started it how to use it."""

from __future__ import annotations

import logging
import os
import shlex

from ddb.cluster.identity import NodeIdentity
from ddb.net.addresses import ALL_ADDRESSES
from ddb.net.server import SOCKET
from ddb.net.unix_socket import NAME_BYTES_MAX
from ddb.protocol.host_port import format_address
from ddb.util.launcher import command_of
from ddb.util.terminal import plainly

log = logging.getLogger("ddb.node")


def welcome(identity: NodeIdentity, listening_at: tuple[str, int], requires_tls: bool) -> None:
    """Log the dashboard's URL, and commands that work on this node's host."""
    if requires_tls:  # netcat has no TLS, and the Unix socket needs neither that nor credentials
        directory = identity.data.path.absolute()
        server = str(directory / SOCKET)
        netcat = f"nc -U {shlex.quote(server)}"
        if len(os.fsencode(server)) > NAME_BYTES_MAX:
            netcat = f"(cd {shlex.quote(str(directory))} && nc -U {SOCKET})"
    else:
        ip, port = listening_at
        ip = "127.0.0.1" if ip in ALL_ADDRESSES else ip
        server = format_address(ip, port)
        netcat = f"nc {ip} {port}"
    url = f"{'https' if requires_tls else 'http'}://{identity.address}/"
    ready = f"{identity.name} is ready."
    if identity.has_certificate or not requires_tls:  # otherwise it serves only its socket
        ready += f" Its dashboard is at {url}"
    signs_in = identity.has_certificate and requires_tls
    show_log = f"{command_of()} log --server {shlex.quote(server)}"
    lines = (
        ready + ("\nTo sign in, paste the contents of a credentials file, such as admin.ddb." if signs_in else ""),
        "To talk to it, run this in another terminal on this host, then type `help`:",
        f"  {netcat}",
        "To see the latest writes in its replicated log, run this in the same directory:",
        f"  {show_log}",
    )
    log.info("%s (on this host, try `%s` or `%s`)", ready, netcat, show_log, extra=plainly("\n".join(lines)))
