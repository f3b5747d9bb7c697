"""The registry tells the person who started it what to type next.

A person at a terminal gets one line to paste on three hosts, or three lines if the registry is on loopback. Others may
read a file, a pipe or the journal, so there the registry creates no join code, and names `ddb invite` instead.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import socket
import sys
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from ddb.config import NODE_PORT, REGISTRY_DATA_DIR, default_data_dir
from ddb.discovery.registered_node import RegisteredNode
from ddb.errors import BadRequest
from ddb.net.addresses import ALL_ADDRESSES, free_ports
from ddb.net.this_host import best_wildcard, name_or_ip, own_ips
from ddb.process.commands import (
    ITS_ADDRESS,
    at_terminal,
    own_command,
    secure_or_not,
    starting_over,
)
from ddb.protocol.host_port import format_address
from ddb.security.credentials import ADMIN, Credentials
from ddb.security.joining import Issuer, is_exposed
from ddb.util.launcher import command_of, spelled_out
from ddb.util.plural import plural

FIRST_USES: Final = 3
THREE_NODES: Final = "To start three nodes, run each line in its own terminal, in this directory"
OLD_DIRECTORY: Final = (
    "If you have the previous registry's data directory or a copy of it, stop this registry and start it with that "
    "directory (--data-dir) and its previous options"
)
OLD_NODES: Final = (
    "Stop the old cluster's nodes and move their data aside (for the default --data-dir: mv ddb-data-8050 "
    "ddb-data-8050.old)"
)


class Instructions:
    """The messages of the registry whose data is in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.address = ""  # the registry's address, as `ddb invite` shows it
        self.hosts: list[str] = []  # its name and its IP addresses
        self.addresses: list[str] = []  # the same, with the port
        self._directory = directory
        self._arguments: Sequence[str] | None = ()
        self._host = ""
        self._is_exposed = False
        self._numeric = ""  # `address`, with an IP address in place of a name that ddb has guessed
        self._shown = ""  # the address in the printed commands
        self._code = ""  # the join code that was printed last
        self._has_adopted = False  # whether the cluster is older than admin.ddb

    def listens_on(self, host: str, port: int, arguments: Sequence[str] | None) -> None:
        """Find the addresses of this registry, which was started with `arguments`."""
        self._host = host
        self._arguments = arguments
        self._is_exposed = is_exposed(host)
        ips = own_ips(host) if host in ALL_ADDRESSES else []
        self.hosts = [name_or_ip(ips), *ips, socket.gethostname()] if host in ALL_ADDRESSES else [host]
        self.addresses = [format_address(one, port) for one in dict.fromkeys(self.hosts)]
        self.address = self.addresses[0]
        # The name may resolve only on this host, and a pasted line must work the first time.
        self._numeric = format_address(ips[0], port) if ips else self.address
        self._shown = self._numeric if at_terminal() else self.address

    def node_options(self, code: str | None, count: int = 1) -> list[list[str]]:
        """The options with which a person starts `count` new nodes. Nodes on separate hosts all share one list."""
        join = ["--join", code] if code else []
        if self._is_exposed:
            return [["-ra", self._numeric, "--host", "::" if ":" in self._host else "0.0.0.0", *join]]
        ports = (port for port in free_ports("127.0.0.1", NODE_PORT) if not os.path.exists(default_data_dir(port)))
        return [["-ra", self._numeric, "--port", str(port), *join] for port in islice(ports, count)]

    @property
    def invite_command(self) -> str:
        """The command that creates a join code."""
        invite = f"{command_of() if at_terminal() else 'ddb'} invite"
        if self._directory == Path(REGISTRY_DATA_DIR):
            return invite
        return f"{invite} --data-dir {shlex.quote(str(self._directory))}"

    def _start_over(self, *without: str) -> str:
        """How to replace this registry's cluster with an empty one, leaving out the options `without`."""
        command = starting_over(self._directory, own_command("registry", self._arguments, without=without))
        return f"{OLD_NODES}. Then, with the registry stopped:\n  {command}"

    def not_secured(self) -> str:
        """The error for a registry that would expose an existing cluster, which is not secured."""
        return (
            f"Other machines can reach {self._host}, but this registry's cluster is not secured.\n"
            f"If you don't need its data, start over with a secured cluster. {self._start_over()}\n"
            f"To secure it without downtime, first run:{secure_or_not('registry', self._arguments, '--secure')}"
        )

    def starts_empty(self) -> None:
        """Tell a person that this is a new registry, because they may just be in the wrong directory."""
        if at_terminal():
            say(
                f"Starting a new registry in {self._directory.resolve()}. If you already have a cluster, use its "
                "registry's directory instead. If that is lost, restart the surviving nodes with this registry first."
            )

    def started(self, is_secured: bool, wants_insecure: bool, is_new_cluster: bool) -> None:
        """Say who can reach the registry, and how to add a node if that takes no join code."""
        if is_secured and wants_insecure:
            say(
                f"--insecure has no effect because {self._directory} belongs to a secured cluster. You can start over "
                f"with an empty, unsecured cluster. {self._start_over('--secure')}"
            )
        if not self._is_exposed:
            if not is_secured:
                say(f"{THREE_NODES}:" if is_new_cluster else "Restart existing nodes as before. To add a node, run:")
                say(_node_commands(*self.node_options(None, FIRST_USES if is_new_cluster else 1)))
            say("Only this host can reach this registry. For a cluster on several hosts, restart it with:")
            say(f"  {own_command('registry', self._arguments, '--host', best_wildcard())}")
        elif not is_secured:
            # An open node must not listen on more networks than the user chose for the registry.
            host = (self._host or "0.0.0.0") if self._host in ALL_ADDRESSES else ITS_ADDRESS
            say("Not secured: anyone on the network has full access. To add a node, run this on its host:")
            say(_node_commands(["-ra", self._shown, "--host", host, "--insecure"]))
        if self._host in ("", "0.0.0.0") and best_wildcard() == "::":
            say("This host's network uses IPv6, but 0.0.0.0 accepts only IPv4. To accept both, restart with:")
            say(f"  {own_command('registry', self._arguments, '--host', '::')}")
        if others := [address for address in self.addresses if address != self._shown]:
            say(f"If a node can't reach {self._shown}, or if that address might change, use {' or '.join(others)}.")

    def show_code(self, issuer: Issuer, news: str, whom: str, is_new_cluster: bool = False) -> None:
        """Print the `news`, and how the next node can join. Raises ReadOnly."""
        if not at_terminal():
            say(f"{news} To add {whom}, create a join code on this host:\n{spelled_out(f'  {self.invite_command}')}")
        elif self._code and (left := issuer.uses_left(self._code)):
            say(f"{news} The code above works {plural(left, 'more time')}.")
        else:
            uses = FIRST_USES if is_new_cluster else 1
            self._code = issuer.invite(uses)
            options = self.node_options(self._code, uses)
            task = THREE_NODES if len(options) > 1 else f"To add {whom}, run this on its host"
            say(
                f"{news} {task} (the code is valid for one hour and works "
                f"{'once' if uses == 1 else f'{uses} times'}; `{self.invite_command}` creates another):\n"
                f"{_node_commands(*options)}"
            )

    def show_credentials(self) -> None:
        """Say where the administrator's credentials are, and whether they name an outdated address."""
        path = self._directory / ADMIN
        if not path.exists():
            return
        say(f"The administrator's credentials are in {path}. Copy that file to use them on another host.")
        with contextlib.suppress(BadRequest):  # a damaged file is reported when a client tries to use it
            servers = Credentials.load(path).servers
            is_current = any(f"registry={address}" in servers for address in self.addresses)
            if not is_current and (len(servers) == 1 or servers[-1].startswith("registry=")):
                say(f'The file points to "{servers[-1]}". If that fails, change it to "registry={self._shown}".')

    def joined(self, node: RegisteredNode, is_secured: bool) -> None:
        """Say that `node` has found its cluster, and how to check on that."""
        if not self.address:  # a simulated registry
            return
        if is_secured:
            path = self._directory / ADMIN
            file = shlex.quote(str(path)) if path.exists() and not self._has_adopted else "NAME.ddb"
            check = f"--credentials {file} status"
        else:
            check = f"status -ra {shlex.quote(self._shown)}"
        name, where = (node.name, " this in the same directory") if at_terminal() else (node.id, "")
        say(f"Node {name} has joined. To check the cluster, run{where}:\n  {command_of()} {check}")

    def found_cluster(self, host: str, is_secured: bool) -> None:
        """Say that an existing cluster on `host` is looking for its registry (strangers.py)."""
        first = "" if is_secured else "start a new registry without --insecure in an empty directory. Then "
        say(
            f"{host} keeps connecting with another registry's security settings, so it seems to belong to an "
            f"existing cluster. This registry's directory, {self._directory.resolve()}, does not know that cluster.\n"
            f"- {OLD_DIRECTORY}. All credentials will keep working.\n"
            f"- Otherwise, adopt that cluster: {first}restart each of its nodes with a join code, in the "
            "same directory. They keep their data, but serve no clients until a majority has restarted, and everyone "
            "will need new credentials. To adopt an unsecured "
            "cluster, start a new registry with --insecure in an empty directory instead."
        )

    def adopted(self, member: RegisteredNode, is_secured: bool) -> None:
        """Say that this new registry now serves the existing cluster of `member`."""
        if not self.address:  # a simulated registry
            return
        self._has_adopted = True
        say(f"Node {member.name} belongs to an existing cluster ({member.holds}), which this registry has adopted.")
        if member.holds.restored:
            say(
                "If a majority of the original nodes survived, they have newer data. To keep it, restart them with "
                "this registry and their own data directories, and then choose their cluster."
            )
        if not is_secured:
            say(f"{OLD_DIRECTORY}. Otherwise, keep using this one, and pass its address to every node.")
            return
        risk = "" if member.is_secured else " It is NOT SECURED until you run `ddb secure`."
        say(
            f"- {OLD_DIRECTORY}. The nodes will then say how to restore their previous certificates.\n"
            "- Otherwise, restart any other members with a join code too, and keep their data directories. "
            f"{ADMIN} is not valid for that cluster, nor is any older credentials file.{risk} Once a majority is "
            f"back, create new ones on a node's host (DATA-DIR is ddb-data-8050 by default):\n"
            f"  {command_of()} --server DATA-DIR/ddb.sock user add NAME --admin"
        )


def _node_commands(*options: Sequence[str]) -> str:
    return "\n".join(f"  {command_of('node')} {shlex.join(one)}" for one in options)


def say(text: str) -> None:
    """Show `text` to the person who has started the registry."""
    sys.stderr.write(f"{spelled_out(text) if at_terminal() else text}\n")
    sys.stderr.flush()
