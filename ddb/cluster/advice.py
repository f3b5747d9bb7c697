"""The commands that fix a node's setup. A message ends with its command, which makes that easy to copy."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Collection
from typing import Final

from ddb.cluster.identity import NodeIdentity
from ddb.cluster.saved_network import SavedNetwork
from ddb.config import NODE_PORT, NodeSettings, default_data_dir
from ddb.errors import StartupError
from ddb.net.addresses import ALL_ADDRESSES, free_ports, is_numeric
from ddb.net.server import SOCKET
from ddb.net.this_host import best_wildcard, is_loopback, own_ips, resolve
from ddb.process import parent
from ddb.process.commands import at_terminal, own_command, secure_or_not, starting_over
from ddb.protocol.host_port import format_address, parse_address
from ddb.protocol.messages import Configuration
from ddb.protocol.phrases import ONLY_ENCRYPTED
from ddb.security.joining import CERTIFICATE, is_exposed, saved_certificates

log = logging.getLogger("ddb.node")

JOIN_OPTIONS: Final = ("--join", "--join-file")


def check_options(settings: NodeSettings) -> None:
    """Raise StartupError if the node would be open to the network without --insecure. Warn if it probably needs
    --host."""
    is_secured = bool(settings.join) or (settings.data_dir / CERTIFICATE).exists()
    if is_exposed(settings.host):
        if not is_secured and not settings.insecure:
            needs_registry = (
                ""
                if settings.registry
                else " To use a join code, you must also specify the registry's address with -ra."
            )
            registry = () if settings.registry else ("-ra", "REGISTRY-HOST:8080")
            raise StartupError(
                f"This node must be secured because other machines can reach {settings.host}.{needs_registry} Create "
                "a join code with `ddb invite` on the registry's host, and pass it to this node:"
                + secure_or_not("node", settings.arguments, *registry, "--join", "CODE")
            )
    elif settings.registry and is_exposed(settings.registry[0]) and resolve(settings.host):
        log.warning(
            "nodes on other hosts can't reach this node at %s; use --host to listen on a network address", settings.host
        )


def for_error(settings: NodeSettings, error: StartupError) -> str:
    """The fix for `error`, to follow its message, or "" if the message has to suffice."""
    if error.fields.get("wrong_host"):
        return f" To listen on all of this machine's addresses:\n  {restart(settings, '--host', best_wildcard())}"
    if error.fields.get("open_registry"):
        command = as_new_node(settings, is_secured=False, moves_data=(settings.data_dir / CERTIFICATE).exists())
        return f" An unsecured registry doesn't use join codes. To join its cluster:\n  {command}"
    if error.fields.get("bad_certificate") and not (settings.data_dir / "log").exists():  # after a refused join code
        return f" To join an unsecured cluster instead:\n  {as_new_node(settings, is_secured=False, moves_data=True)}"
    if (error.fields.get("in_use") or error.fields.get("port_taken")) and not parent.exists():
        return _on_free_port(settings, is_running=bool(error.fields.get("in_use")))
    return ""


def _on_free_port(settings: NodeSettings, is_running: bool) -> str:
    """How to start this node on a free port, or to start another node if this one `is_running` already."""
    port = next(free_ports(settings.host, settings.port or NODE_PORT), 0)
    options = ["--port", str(port)]
    if settings.advertise:
        options += ["--advertise", format_address(parse_address(settings.advertise)[0], port)]
    gap = "\n  " if at_terminal() else " "  # a log's last line must still say why the node ended
    directory = settings.data_dir
    if not is_running:
        if (directory / "log").exists() or (directory / CERTIFICATE).exists():  # the default depends on the port
            options += ["--data-dir", str(directory)]
        return f" To use a free port:{gap}{restart(settings, *options)}"
    if directory != default_data_dir(settings.port) or port == settings.port:
        options += ["--data-dir", f"{directory if directory.name else directory.absolute()}-{port}"]
    if (directory / CERTIFICATE).exists() and not settings.join:
        options += ["--join", "CODE"]
    command = restart(
        settings, *options, without=("--data-dir", "--name", "--repair", "--accept-outdated", "--accept-new-address")
    )
    return f" To start {'another node' if settings.registry else 'a separate database'} on this host:{gap}{command}"


def restart(settings: NodeSettings, *more: str, without: Collection[str] = ()) -> str:
    """This node's command with other options, for an error at startup. Only a terminal is shown the join code."""
    if isinstance(settings.join, str) and "--join" not in (*more, *without):
        more += "--join", settings.join if at_terminal() else "CODE"
    return own_command("node", settings.arguments, *more, without=without)


def as_new_node(settings: NodeSettings, is_secured: bool, moves_data: bool) -> str:
    """The command with which this node joins the cluster of its registry, which may be secured or open."""
    is_remote = settings.registry is not None and not is_loopback(settings.registry[0])
    host = ("--host", best_wildcard()) if is_remote and is_loopback(settings.host) else ()
    if is_secured:
        security = ["--join", "CODE"]
    else:
        security = ["--insecure"] if host or not is_loopback(settings.host) else []
    command = own_command("node", settings.arguments, *host, *security, without=(*JOIN_OPTIONS, "--insecure"))
    return starting_over(settings.data_dir, command) if moves_data else command


def accept_new_address(settings: NodeSettings) -> str:
    """How to confirm that this node has moved (moves.py)."""
    return (
        "They can't tell it from a copy until they reach the other voters, so start those and the registry. If you "
        "can't, make sure that no other node will ever run on this node's data, and restart it once with: "
        f"{own_command('node', settings.arguments, '--accept-new-address')}"
    )


def fenced(settings: NodeSettings, name: str, is_secured: bool, is_old_working: bool) -> str:
    """Why the restored node `name` refuses clients, and what to do (fence.py)."""
    what = f"{name} refuses network clients because it runs on restored data at a member's address"
    if is_old_working:
        registry = "" if settings.registry else " -ra REGISTRY-HOST:8080"  # or it would create an empty database
        return (
            f"{what}, and that cluster still has a leader. If you meant to replace it, stop its nodes. But one "
            "lost member needs no restore: stop this node, move its data aside, and start it empty to fetch the "
            f"current data: {as_new_node(settings, is_secured, moves_data=True)}{registry}"
        )
    otherwise = "this node will serve clients once the registry accepts it."
    if not settings.registry:
        command = own_command("node", settings.arguments, "--accept-outdated")
        otherwise = f"to give up its newer writes, restart this node once with: {command}"
    return (
        f"{what}. That cluster was still working after the restore, so start its nodes if you can. Otherwise, "
        f"{otherwise}"
    )


def previous_certificate(settings: NodeSettings) -> str:
    """How to go back to each certificate that this node had from another registry, or "" if it had none."""
    start = own_command("node", settings.arguments, without=JOIN_OPTIONS)
    current = str(settings.data_dir / CERTIFICATE)
    commands = [f"{shlex.join(['cp', str(one), current])} && {start}" for one in saved_certificates(settings.data_dir)]
    if not commands:
        return ""
    return f" To go back to an earlier registry and its credentials, stop this node and run: {' or: '.join(commands)}"


def half_secured(identity: NodeIdentity, config: Configuration) -> str:
    """Why this node refuses plain connections although it is not secured, and what to do. Otherwise ""."""
    if identity.is_secured(config) or not identity.requires_tls(config):
        return ""
    if identity.has_certificate:
        return (
            f"{identity.name} {ONLY_ENCRYPTED} and requires credentials (`--credentials FILE`), because other machines "
            "can reach it. But its cluster is not secured yet. Once all members have certificates, run `ddb --server "
            "DATA-DIR/ddb.sock user add NAME --admin` and `ddb --server DATA-DIR/ddb.sock secure` on its host. To give "
            "anyone full access until then, restart the node with --insecure."
        )
    socket = shlex.quote(str(identity.data.path.absolute() / SOCKET))
    return (
        f"{identity.name} serves only its Unix socket, because it holds a secured cluster's data but has no "
        f"certificate. On its host, use `ddb --server {socket}`, or pass that path to `ddb.connect`. To serve its port "
        "too, restart it with -ra and --join CODE, or with --insecure to give full access to anyone who can reach it."
    )


def listen_as_before(settings: NodeSettings, saved: SavedNetwork, is_secured: bool) -> str:
    """Like `listen_on_network`, for a member that was restarted without its options."""
    options = [] if settings.registry else ["-ra", saved.option("-ra") or "REGISTRY-HOST:8080"]
    options += ["--host", saved.option("--host") or best_wildcard()]
    if advertise := saved.option("--advertise"):
        options += ["--advertise", advertise]
    return listen_on_network(settings, is_secured, *options)


def listen_on_network(settings: NodeSettings, is_secured: bool, *options: str) -> str:
    """How to let other hosts reach a node that listens on loopback: with `options`, or else on all addresses."""
    options = options or ("--host", best_wildcard())
    command = own_command("node", settings.arguments, *options, *([] if is_secured else ["--insecure"]))
    risk = "" if is_secured else ", with full access for anyone on the network"
    return f"To accept connections from other hosts{risk}, restart it with: {command}"


def become_reachable(settings: NodeSettings, address: str) -> str:
    """What to do if other hosts can't connect to a node that listens on the network, and advertises `address`."""
    host, port = parse_address(address)
    advice = f"Open TCP port {port} in the firewall on {host}."
    if settings.advertise:
        return f"{advice} Also check --advertise."
    if settings.host in ALL_ADDRESSES and not is_numeric(host) and (ips := own_ips(settings.host)):
        command = own_command("node", settings.arguments, "--advertise", format_address(ips[0], port))
        return f"{advice} If other hosts can't resolve that name, restart the node with: {command}"
    return advice
