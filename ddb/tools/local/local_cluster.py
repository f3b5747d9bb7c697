"""A registry and a cluster of real processes on this machine, for `ddb up`, `ddb verify --faults` and ddb.testing.

- These are the programs that run in production. Each has its own process, port, directory and log.
- The directory holds the cluster. Run with the same directory again, and you get the same data.
- All processes end with this one (local/child.py).
- Nothing here changes this process's environment or signal handlers, so any thread may run a cluster.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TextIO

from ddb.client.generated.client import connect
from ddb.discovery.founder_grant import Grant, GrantFile
from ddb.errors import BadRequest, StartupError, Unreachable
from ddb.local.child import FAULTS, STOP_TIMEOUT_S, Child, server_command
from ddb.net.server import SOCKET
from ddb.security.credentials import ADMIN
from ddb.security.joining import AUTHORITY, hosts_of, is_exposed
from ddb.tools.admin import cluster_status
from ddb.tools.local.ports import choose_ports, hold_port
from ddb.util import real_time as time
from ddb.util.plural import plural

NODES: Final = 3
NODES_MAX: Final = 99
POLL_S: Final = 0.02
_NODE_NAME = re.compile(r"n([1-9][0-9]?)")

Say = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of a local cluster. Most are those of `ddb up`."""

    directory: Path
    nodes: int | None = None  # None: as many as the directory holds, or else NODES
    host: str = "127.0.0.1"
    port: int = 8050  # the nodes listen on this port and the next higher ones; 0 picks free ports
    election: str | None = None
    throwaway: bool = False  # the data and logs may be deleted afterwards, so the servers get SIGKILL, which is faster
    secure: bool = False
    registry_port: int | None = None  # None means `port` - 1
    ready_timeout_s: float = 30.0  # how long to wait for the servers to listen, and again for them to form a cluster
    node_flags: tuple[str, ...] = ()  # more options for each node
    directory_option: str = "--data-dir"  # how errors refer to `directory`

    @property
    def credentials(self) -> str:
        """The path of the administrator's credentials file, or an empty string if the cluster is not secured."""
        registry = self.directory.resolve() / "registry"
        is_secured = self.secure or is_exposed(self.host) or (registry / AUTHORITY).exists()
        return str(registry / ADMIN) if is_secured else ""

    def socket_of(self, name: str) -> str:
        """The path of the Unix socket of the server called `name`."""
        return str(self.directory.resolve() / name / SOCKET)


@contextlib.contextmanager
def cluster(settings: Settings, say: Say) -> Iterator[list[Child]]:
    """Start a registry and its nodes, wait until they serve, and yield them with the registry first. They are stopped
    when the `with` block ends.

    Raises StartupError if the cluster is already running, a port is busy, or a server doesn't start, and BadRequest if
    `settings` can't be used.
    """
    with (
        _locked(settings.directory, settings.directory_option) as note,
        _server_lock(settings.directory) as lock,
        contextlib.ExitStack() as held,
    ):
        if settings.host not in hosts_of(settings.host):
            raise BadRequest(f"{settings.host} is not an address that clients can use. Choose another --host.")
        count = _node_count(settings)
        registry = settings.directory / "registry"
        # Look for node data, too: a first start that was interrupted may have left only the registry's directory.
        has_run = registry.exists() and any(settings.directory.glob("n*/*"))
        if settings.credentials and has_run and not (registry / AUTHORITY).exists():
            raise StartupError(
                f"The existing cluster in {settings.directory} is not secured. To create a secured one, use a "
                f"different {settings.directory_option}."
            )
        chosen = choose_ports(settings.host, settings.port, count, settings.registry_port)
        ports = [port or held.enter_context(hold_port(settings.host)) for port in chosen]
        # Create the last node's directory now. If this start is interrupted, the next one reads the number of nodes
        # from it.
        (settings.directory / f"n{count}").mkdir(0o700, exist_ok=True)
        say(f"Starting {plural(count, 'node')} …")
        children: list[Child] = []
        try:
            _start_all(settings, ports, lock, children)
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
def _locked(directory: Path, option: str) -> Iterator[TextIO]:
    """Lock the file `running` in `directory`, so that the cluster can't be started twice. Yields that file, to which
    the caller writes the nodes' addresses."""
    try:
        directory.mkdir(0o700, parents=True, exist_ok=True)
        note = (directory / "running").open("a+", encoding="utf-8")
    except OSError as error:
        raise BadRequest(f"{directory} can't be used for data: {error.strerror}; give another {option}.") from None
    with note:
        try:
            fcntl.flock(note, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note.seek(0)
            where = note.read()
            raise StartupError(
                f"The cluster in {directory} is already running"
                + (f". To use it: export DDB_SERVER={where}" if where else " or starting up.")
            ) from None
        note.truncate(0)
        try:
            yield note
        finally:
            (directory / "running").unlink(missing_ok=True)


@contextlib.contextmanager
def _server_lock(directory: Path) -> Iterator[int]:
    """Lock `directory` itself, and yield the descriptor for the servers to inherit.

    If this process is killed, its servers hold the lock until they have exited. So the next run waits here until their
    ports and data directories are free.
    """
    lock = os.open(directory, os.O_RDONLY)
    try:
        deadline = time.monotonic() + 2 * STOP_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                time.sleep(POLL_S)
                continue
            except OSError:
                pass  # some file systems can't lock a directory
            break
        yield lock
    finally:
        with contextlib.suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_UN)  # closing is not enough if a fork still has the descriptor
        os.close(lock)


def _node_count(settings: Settings) -> int:
    """How many nodes to start. A node whose directory was removed still counts, because its log file, such as n3.out,
    remains."""
    places = [path for path in settings.directory.iterdir() if path.is_dir() or path.suffix == ".out"]
    found = [_NODE_NAME.fullmatch(path.stem) for path in places]
    held = max((int(match[1]) for match in found if match), default=0)
    if settings.nodes is not None and settings.nodes < held:
        raise BadRequest(
            f"{settings.directory} holds a cluster of {held} nodes, and fewer might not form a majority. Start all of "
            f"them, or use a different {settings.directory_option}."
        )
    return settings.nodes or held or NODES


# ---------------------------------------------------------------- start


def _start_all(settings: Settings, ports: list[int], lock: int, children: list[Child]) -> None:
    """Start the registry, then the nodes; `children` grows as they start. The first leader of a new cluster is n1."""
    is_new = not any(settings.directory.glob("*/*"))
    if is_new:
        # A registry that starts without its registry.json first waits for nodes of a cluster that it may have
        # forgotten. A new directory has no such cluster, so write an empty record to skip that wait.
        with contextlib.closing(GrantFile(settings.directory / "registry")) as file:
            file.save(Grant())
    deadline = time.monotonic() + settings.ready_timeout_s
    registry = _child(settings, "registry", ports[0], lock, ["--secure"] if settings.credentials else [])
    children.append(registry)
    registry.start()
    registry.wait_listening(deadline - time.monotonic())
    for position, port in enumerate(ports[1:], 1):
        name = f"n{position}"
        flags = ["-ra", registry.address, "--name", name, *settings.node_flags]
        if settings.election:
            flags += ["--election", settings.election]
        # A node founds a cluster only when --expect nodes have registered. All nodes but n1 get a number so high that
        # n1 founds it first.
        if is_new and position > 1:
            flags += ["--expect", str(NODES_MAX)]
        node = _child(settings, name, port, lock, flags)
        if settings.credentials:  # the node ignores the code if it already has a certificate
            node.join = _join_code(settings)
        children.append(node)
        node.start()
    for node in children[1:]:
        node.wait_listening(deadline - time.monotonic())


def _child(settings: Settings, name: str, port: int, lock: int, flags: list[str]) -> Child:
    directory = settings.directory.resolve()
    module = "ddb.registry" if name == "registry" else "ddb.node"
    place = ["--host", settings.host, "--port", str(port), "--data-dir", str(directory / name)]
    command = server_command(module, *place, *flags)
    log = directory / f"{name}.out"
    return Child(name, command, log, faults=directory / FAULTS, inherited=(lock,), is_log_temporary=settings.throwaway)


def _join_code(settings: Settings) -> str:
    """Get a new join code from the registry, which issues codes only over its Unix socket."""
    try:
        with connect([settings.socket_of("registry")], credentials="", unreachable_s=0) as client:
            return str(client.call({"op": "invite"}, timeout_s=settings.ready_timeout_s)["code"])
    except Unreachable as error:
        raise StartupError(f"A secured cluster needs Unix sockets in its data directory. {error.message}") from None


def _await_ready(settings: Settings, nodes: list[Child]) -> None:
    """Wait until all nodes have joined, and the cluster survives as many failures as their number allows."""
    deadline = time.monotonic() + settings.ready_timeout_s
    while True:
        views = views_of(settings, nodes)
        survives = cluster_status.survives(cluster_status.leader_of(views))
        if survives == (len(nodes) - 1) // 2 and all(_joined(view.status, len(nodes)) for view in views):
            return
        for node in nodes:
            if not node.running:
                raise node.failure("exited during startup")
        if time.monotonic() > deadline:
            table = "\n  ".join([*cluster_status.status_lines(views), *cluster_status.warnings(views)])
            late = f"The cluster was not ready within {settings.ready_timeout_s:g} s"
            if settings.throwaway:
                raise StartupError("\n".join([f"{late}.\n  {table}", *(node.log_tail() for node in nodes)]))
            raise StartupError(f"{late}; see the logs in {settings.directory}/*.out.\n  {table}")
        time.sleep(POLL_S)


def _joined(status: dict[str, Any] | None, wanted: int) -> bool:
    """Whether a node with this status knows the leader and all `wanted` members, and has applied its log."""
    if status is None or status.get("leader") is None or len(status["members"]) < wanted:
        return False
    return bool(status["log"]["applied"] >= status["log"]["commit"])


# ----------------------------------------------------------------- stop


def _stop(children: list[Child], say: Say, kill: bool) -> None:
    """Stop the nodes, then the registry. Kill them on a timeout, on a second Ctrl-C, or at once if `kill` is set."""
    if not any(child.running for child in children):
        return
    with contextlib.suppress(OSError):  # `ddb up | head` closes the output
        say("Stopping …")
    registry, *nodes = children
    with contextlib.suppress(KeyboardInterrupt):
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for part in () if kill else (nodes, [registry]):
            for child in part:
                child.terminate()
            for child in part:
                child.wait(max(0.1, deadline - time.monotonic()))
    for child in children:
        with contextlib.suppress(KeyboardInterrupt):
            child.kill()
