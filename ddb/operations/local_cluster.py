"""`ddb up`: a registry and a cluster of real processes on this machine.

- These are the programs that run in production. Each has its own process, port, directory and log.
- The directory holds the cluster. Run with the same directory again, and you get the same data.
- All processes end with this one (child.py). On Ctrl-C, it stops first the nodes and then the registry.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TextIO

from ddb import wire
from ddb.client.generated.client import connect
from ddb.errors import BadRequest, StartupError
from ddb.net.server import SOCKET
from ddb.operations import cluster_status
from ddb.operations.child import Child
from ddb.plural import plural
from ddb.security.credentials import ADMIN
from ddb.security.joining import AUTHORITY, hosts_of, is_exposed

NODES: Final = 3
POLL_S: Final = 0.1
STOP_TIMEOUT_S: Final = 10.0
_LISTENING = re.compile(rb"listening on (\S+:\d+)")
_NODE_NAME = re.compile(r"n([1-9][0-9]?)")

Say = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of `ddb up`."""

    directory: Path
    nodes: int | None = None  # None: as many as the directory holds, or else NODES
    host: str = "127.0.0.1"
    port: int = 8050  # of the first node; 0: any free ports
    election: str | None = None
    throwaway: bool = False  # kill the servers at the end, because nobody needs their data
    secure: bool = False
    registry_port: int | None = None  # None: the port below `port`
    ready_timeout_s: float = 30.0  # until there is a leader that all nodes know

    @property
    def credentials(self) -> str:
        """The administrator's credentials, or an empty string if the cluster is not secured."""
        registry = self.directory.resolve() / "registry"
        is_secured = self.secure or is_exposed(self.host) or (registry / AUTHORITY).exists()
        return str(registry / ADMIN) if is_secured else ""


@contextlib.contextmanager
def cluster(settings: Settings, say: Say) -> Iterator[list[Child]]:
    """A registry and its nodes, in this order, ready to serve. They end with the `with` block.

    Raises StartupError if the cluster is already running, a port is busy, or a server doesn't start, and BadRequest if
    `settings` can't be used.
    """
    with _locked(settings.directory) as note:
        if settings.host not in hosts_of(settings.host):
            raise BadRequest(f"{settings.host} is not an address that clients can use. Choose another --host.")
        count = _node_count(settings)
        registry = settings.directory / "registry"
        if settings.credentials and registry.exists() and not (registry / AUTHORITY).exists():
            raise StartupError(f"The cluster in {settings.directory} is not secured; give another --data-dir.")
        ports = _ports(settings, count)
        # Record the number of nodes now, in case this start is interrupted.
        (settings.directory / f"n{count}").mkdir(0o700, exist_ok=True)
        say(f"Starting {plural(count, 'node')} …")
        children: list[Child] = []
        try:
            _start_all(settings, ports, children)
            _await_ready(settings, children[1:])
            note.write(addresses_of(children[1:]))
            note.flush()
            yield children
        finally:
            _stop(children, say, kill=settings.throwaway)


def addresses_of(nodes: Iterable[Child]) -> str:
    """The addresses of `nodes`, as `connect` and DDB_SERVER take them."""
    return ",".join(node.address for node in nodes)


def views_of(settings: Settings, nodes: Iterable[Child]) -> list[cluster_status.View]:
    """The status of each member, as the administrator sees it."""
    return cluster_status.ask_all([node.address for node in nodes], credentials=settings.credentials)


# --------------------------------------------------------------- checks


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[TextIO]:
    """Lock the directory, so that its cluster runs only once. Yields the file that says where it runs."""
    try:
        directory.mkdir(0o700, parents=True, exist_ok=True)
        note = (directory / "running").open("a+", encoding="utf-8")
    except OSError as error:
        raise BadRequest(f"{directory} can't be used for data: {error.strerror}; give another --data-dir.") from None
    with note:
        try:
            fcntl.flock(note, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note.seek(0)
            where = note.read()
            raise StartupError(
                f"The cluster in {directory} is already running"
                + (f". To use it: export DDB_SERVER={where}" if where else ", or is starting.")
            ) from None
        note.truncate(0)
        try:
            yield note
        finally:
            (directory / "running").unlink(missing_ok=True)


def _node_count(settings: Settings) -> int:
    """How many nodes to start. A node whose directory was removed still counts, because its log remains."""
    places = [path for path in settings.directory.iterdir() if path.is_dir() or path.suffix == ".out"]
    found = [_NODE_NAME.fullmatch(path.stem) for path in places]
    held = max((int(match[1]) for match in found if match), default=0)
    if settings.nodes is not None and settings.nodes < held:
        raise BadRequest(
            f"{settings.directory} holds a cluster of {held} nodes, and fewer might not form a majority. "
            "Start them all, or give another --data-dir."
        )
    return settings.nodes or held or NODES


def _ports(settings: Settings, count: int) -> list[int]:
    """The registry's port, then the nodes'. Raises StartupError if one can't be used, and names free ones."""
    first = settings.port
    registry = settings.registry_port
    if first + count > 65536:
        raise BadRequest(f"{count} nodes don't fit between port {first} and port 65535. Choose another --port.")
    nodes = list(range(first, first + count)) if first else [0] * count
    if registry is None:
        registry = max(0, first - 1)
    elif registry and registry in nodes:
        raise BadRequest(f"A node needs port {registry}. Choose another --registry-port.")
    elif problem := _port_problem(settings.host, [registry]):
        raise StartupError(f"{problem}. Choose another --registry-port.")
    if problem := _port_problem(settings.host, [registry, *nodes]):
        free = _free_port(settings.host, count)
        raise StartupError(f"{problem}. " + (f"These ports are free: --port {free}" if free else "Choose others."))
    return [registry, *nodes]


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
            with socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET):
                pass
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return f"Another program uses {wire.format_address(host, port)}"
            if error.errno == errno.EACCES:
                return f"Only root may listen on port {port}"
            reason = str(error.strerror).partition(" (while ")[0]  # Python repeats the address there
            raise BadRequest(f"{host} is not an address of this machine: {reason}. Choose another --host.") from None
    return ""


# ---------------------------------------------------------------- start


def _start_all(settings: Settings, ports: list[int], children: list[Child]) -> None:
    """Start the registry, then the nodes; `children` grows as they start. The first leader of a new cluster is n1."""
    directory = settings.directory.resolve()
    is_new = not (directory / "registry").exists()
    place = ["--host", settings.host, "--data-dir"]
    secure = ["--secure"] if settings.credentials else []
    flags = [*place, str(directory / "registry"), "--port", str(ports[0]), *secure]
    registry = _spawn("registry", flags, settings, children)
    deadline = time.monotonic() + settings.ready_timeout_s
    _await_address(registry, deadline)
    election = ["--election", settings.election] if settings.election else []
    for position, port in enumerate(ports[1:], 1):
        name = f"n{position}"
        flags = ["-ra", registry.address, "--name", name, *place, str(directory / name), "--port", str(port), *election]
        child = _spawn(name, flags, settings, children)
        if is_new and position == 1:
            _await_address(child, deadline)
            _await_ready(settings, [child])
    for child in children[1:]:
        _await_address(child, deadline)


def _spawn(name: str, flags: list[str], settings: Settings, children: list[Child]) -> Child:
    module = "ddb.registry" if name == "registry" else "ddb.node"
    command = [sys.executable, "-P", "-m", module, *flags]  # -P: nothing is imported from the current directory
    directory = settings.directory.resolve()
    child = Child(name, command, directory / f"{name}.out", faults=directory / FAULTS)
    if settings.credentials and name != "registry":  # a code is only used if the node has no certificate
        with connect(str(directory / "registry" / SOCKET), credentials="") as client:
            child.join = client.call({"op": "invite"})["code"]
    child.start()
    children.append(child)
    return child


def _await_address(child: Child, deadline: float) -> None:
    """Wait until `child` has logged where it listens."""
    while child.process.poll() is None and time.monotonic() < deadline:
        found = _LISTENING.search(child.output())
        if found:
            child.address = found[1].decode()
            child.command[child.command.index("--port") + 1] = child.address.rpartition(":")[2]  # for a restart
            return
        time.sleep(POLL_S / 5)
    raise StartupError(f"{child.name} did not start: {child.last_message()} (its log: {child.log})")


def _await_ready(settings: Settings, nodes: list[Child]) -> None:
    """Wait until all nodes are members, and there are as many voters as that allows."""
    deadline = time.monotonic() + settings.ready_timeout_s
    while True:
        views = views_of(settings, nodes)
        survives = cluster_status.survives(cluster_status.leader_of(views))
        if survives == (len(nodes) - 1) // 2 and all(_joined(view.status, len(nodes)) for view in views):
            return
        for node in nodes:
            if node.process.poll() is not None:
                raise StartupError(f"{node.name} ended early: {node.last_message()} (its log: {node.log})")
        if time.monotonic() > deadline:
            table = "\n".join([*cluster_status.status_lines(views), *cluster_status.warnings(views)])
            raise StartupError(
                f"The cluster was not ready within {settings.ready_timeout_s:g} s; the logs are "
                f"{settings.directory}/*.out.\n{table}"
            )
        time.sleep(POLL_S / 2)


def _joined(status: dict[str, Any] | None, wanted: int) -> bool:
    """Whether a node with this status knows the leader and all `wanted` members, and has applied its log."""
    if status is None or status.get("leader") is None or len(status["members"]) < wanted:
        return False
    return bool(status["log"]["applied"] >= status["log"]["commit"])


# ----------------------------------------------------------------- stop


def _stop(children: list[Child], say: Say, kill: bool) -> None:
    """Stop the nodes, then the registry. Kill them on a timeout, on a second Ctrl-C, or at once if `kill` is set."""
    running = [child for child in children if child.process.poll() is None]
    if not running:
        return
    with contextlib.suppress(OSError):  # `ddb up | head` closes the output
        say("Stopping …")
    nodes = [child for child in running if child.name != "registry"]
    registry = [child for child in running if child.name == "registry"]
    try:
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for part in () if kill else (nodes, registry):
            for child in part:
                child.process.terminate()
            for child in part:
                child.process.wait(max(0.1, deadline - time.monotonic()))
    except (subprocess.TimeoutExpired, KeyboardInterrupt):
        pass  # the rest are killed, which loses no acknowledged write
    for child in running:
        with contextlib.suppress(KeyboardInterrupt):
            if child.process.poll() is None:
                child.process.kill()
                child.process.wait()
