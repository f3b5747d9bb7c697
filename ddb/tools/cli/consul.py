"""`ddb consul`: reads the options, and starts the server in ddb/tools/consul/ that offers Consul's API."""

from __future__ import annotations

import argparse
import os
import re
import socket
import stat
import sys
from pathlib import Path
from typing import Final
lazy import asyncio

from ddb.client.bare import follow_registry
from ddb.client.generated.client import Client
from ddb.client.transport.servers import VARIABLE, is_local
from ddb.config import host_names
from ddb.protocol.phrases import LISTENING_ON
from ddb.security.credentials import new_token
from ddb.tools.cli.arguments import Argument, command
from ddb.tools.cli.console import OK, UsageError, complain, say
from ddb.util import text
from ddb.util.ranges import seconds, whole
lazy from ddb import aio
lazy from ddb.net.addresses import listen_on_loopback
lazy from ddb.net.limits import raise_descriptor_limit
lazy from ddb.process.systemd import Notifier
lazy from ddb.tools.consul import gateway
lazy from ddb.tools.consul.api import Agent
lazy from ddb.tools.consul.server import Guard

PORT: Final = 8500
TIMEOUT_S: Final = 7.0  # the default --timeout, which is as long as Consul itself waits for a leader
TOKEN: Final = re.compile(r"[!-~]{16,1000}")


@command(
    Argument("--port N", f"the port to listen on; 0 picks a free one (default: {PORT})", whole(0, 65535), PORT),
    Argument("--token-file FILE", "require clients to send the token in FILE (created if missing)", Path),
    Argument("--node NAME", "the node that sessions belong to (default: the host name)"),
    Argument("--datacenter NAME", "the datacenter name to accept (default: dc1)", default="dc1"),
    Argument("--session-ttl-min TIME", "the minimum session TTL (default: 10s)", seconds(1, 86400), 10.0),
    Argument("--allow-host NAME …", "also accept this name in Host and Origin headers", host_names),
    examples=("ddb consul", "ddb consul --credentials consul.ddb --token-file consul.token"),
    json=False,
    timeout_s=TIMEOUT_S,
)
def consul(client: Client, args: argparse.Namespace) -> int:
    """Serve Consul's key/value API for tools like Patroni and OpenTofu.

    Run this on each client host, in place of a Consul agent. It listens only on loopback and supports keys, blocking
    queries, sessions, locks and transactions. All state is stored in the cluster, under consul/. A secured cluster
    requires --token-file.
    """
    is_privileged = os.environ.get(VARIABLE) or any(map(is_local, client.given))
    if is_privileged and args.token_file is None:
        raise UsageError(
            "Without a token, any program on this machine could access the cluster with your rights. "
            "Add --token-file FILE, and share the token only with authorized programs."
        )
    raise_descriptor_limit()
    listeners = listen_on_loopback(args.port)
    token = None if args.token_file is None else _token_in(args.token_file)
    guard = Guard(token, tuple(name for names in args.allow_host for name in names))
    agent = Agent(args.node or socket.gethostname(), args.datacenter, args.session_ttl_min)

    def announce() -> None:
        say(
            f"Consul's API is {LISTENING_ON} 127.0.0.1:{listeners[0].getsockname()[1]} for the cluster at {args.server}"
        )
        sys.stdout.flush()

    db = aio.connect(client.given, timeout_s=args.timeout, discover=args.discover, exactly_once=True)
    follow_registry(db)
    asyncio.run(gateway.serve(db, listeners, agent, guard, announce, Notifier().report))
    return OK


def _token_in(path: Path) -> str:
    """Read the access token from the file `path`. If the file is missing, create it with a new token first. Raises
    UsageError if the file holds no valid token, and OSError if it can't be read or created."""
    if not path.exists():
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="ascii") as file:
            file.write(f"{new_token()}\n")
            file.flush()
            os.fsync(file.fileno())
        say(f"Wrote a new token to {path}.")
    token = text.read(path, errors="replace").strip()
    if not TOKEN.fullmatch(token):
        raise UsageError(f"{path} must contain only a token: one word of 16 or more ASCII characters.")
    if path.stat().st_mode & stat.S_IROTH:
        complain(f"The token file {path} is world-readable. Restrict it with `chmod o-r`.")
    return token
