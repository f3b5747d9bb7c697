"""`ddb.start_node` and `ddb.start_registry`: servers that belong to a program, and run as its child processes.

A node is a process and not a thread, so a busy program can't delay its heartbeats.

Invariants:
- A server ends with its program (process/parent.py). A fork of the program never stops it.
- A start that fails or is interrupted leaves no process behind.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Self, TypeVar, Unpack

from ddb import wire
from ddb.config import IS_UNIX, NEEDS_UNIX
from ddb.errors import BadRequest, StartupError
from ddb.net.addresses import addresses_at
from ddb.process import parent
from ddb.tools.local.child import POLL_S, STOP_TIMEOUT_S, Child, server_command
from ddb.tools.local.node_options import Tuning, flags_of

LOG: Final = "ddb.log"
LAST_ADDRESS: Final = "ddb.address"  # the file that says where the node last listened
NOTICE_S: Final = 1.0  # in this time, a node notices that its program has ended

P = TypeVar("P", bound="_ServerProcess")

_started: set[_ServerProcess] = set()  # and not stopped, so a server runs on even if the program drops its handle


class _ServerProcess:
    """A node or a registry that this program has started."""

    _kind: str
    _main_file: str  # shows that a directory is one of this kind of server

    def __init__(self, child: Child, address: str) -> None:
        self._child = child
        self._address = address
        self._owner = os.getpid()

    @property
    def address(self) -> str:
        """The HOST:PORT at which others reach it."""
        return self._address

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._child.pid

    @property
    def data_dir(self) -> Path:
        """The absolute path of the data directory."""
        return self._child.log.parent

    @property
    def log_path(self) -> Path:
        """Its log, which it cuts at 8 MiB to the last 1 MiB."""
        return self._child.log

    @property
    def running(self) -> bool:
        """Whether it still runs. A fork of the program can't ask the system, so it tries the port."""
        return self._is_own_and_running() if self._owner == os.getpid() else _accepts_clients(self.data_dir)

    def _is_own_and_running(self) -> bool:
        # A fork polls, too. Otherwise its copy of the Popen object would warn at exit that a process still runs.
        return self._child.running and self._owner == os.getpid()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Let it leave gracefully, and wait until it has. Kill it after `timeout_s`. The data stays.

        Does nothing if it has ended, or in a fork of the program.
        """
        if self._is_own_and_running():
            self._child.stop(timeout_s)
        _started.discard(self)

    def close(self) -> None:
        """The same as `stop()`."""
        self.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<ddb {self._kind} at {self.address}, pid {self.pid}>"


class NodeProcess(_ServerProcess):
    """A node that `start_node` has started. Use it in a `with` statement, or `stop` it. Its `address` is for
    `ddb.connect`."""

    _kind = "node"
    _main_file = "identity.json"


class RegistryProcess(_ServerProcess):
    """A registry that `start_registry` has started. Use it in a `with` statement, or `stop` it. Its `address` is for
    `start_node`."""

    _kind = "registry"
    _main_file = "registry.json"

    @property
    def credentials(self) -> Path | None:
        """The administrator's credentials, for `ddb.connect`. None if the cluster is not secured."""
        path = self.data_dir / "admin.ddb"
        return path if path.exists() else None

    def invite(self, uses: int = 1) -> str:
        """Return a join code for so many new nodes, as `ddb invite` does. Raises BadRequest if the registry is not
        secured."""
        from ddb.client.generated.api import connect  # a program that only starts servers needs no client

        with connect([str(self.data_dir / "ddb.sock")], credentials="", unreachable_s=0) as client:
            return str(client.call({"op": "invite", "uses": uses})["code"])


def start_node(
    data_dir: str | os.PathLike[str],
    registry: str | None = None,
    *,
    timeout_s: float = 30.0,
    host: str = "127.0.0.1",
    port: int | None = None,
    advertise: str | None = None,
    allow_hosts: str | Sequence[str] = (),
    name: str | None = None,
    expect: int | None = None,
    join: str | None = None,
    join_file: str | os.PathLike[str] | None = None,
    insecure: bool = False,
    repair: bool = False,
    accept_outdated: bool = False,
    **tuning: Unpack[Tuning],
) -> NodeProcess:
    """Start a node with its data in `data_dir`, as a child process that ends with this program.

    Without a `registry` (HOST:PORT), the node is a database of its own. The other keywords are the options of
    `ddb node`, and None stands for the default. `tuning` takes election, election_timeout_s, replace_after_s,
    checkpoint_every, retain, retain_bytes, max_frame_bytes, cache_mib and ballast_mib. DDB_… variables are ignored.
    Without a `port`, the node takes the one that it had last time, or else a free one.

    Returns when the node serves clients. It returns earlier if the node waits for other nodes: if fewer than `expect`
    have registered, or if a majority of its cluster is down. So one thread can start several nodes in turn.

    Raises StartupError with the node's own message if the node fails, or has not started after `timeout_s`.

        with ddb.start_node("data") as node, ddb.connect(node.address) as db:
            db.put("city", "Oslo")
    """
    if not isinstance(join, str | None):
        raise StartupError("`join` must be a string. Give the path of a file as `join_file`.")
    if registry is None and expect not in (None, 1):
        raise StartupError("`expect` needs a `registry`, where the nodes find each other.")
    directory = _absolute(data_dir)
    flags = flags_of(
        tuning,
        data_dir=directory,
        registry=registry,
        host=host,
        port=port,
        advertise=advertise,
        allow_hosts=_joined(allow_hosts),
        name=name,
        expect=expect,
        join_file=None if join_file is None else _absolute(join_file),
        insecure=insecure,
        repair=repair,
        accept_outdated=accept_outdated,
    )
    return _launch(NodeProcess, directory, flags, host, timeout_s, join or "")


def start_registry(
    data_dir: str | os.PathLike[str],
    *,
    timeout_s: float = 30.0,
    host: str = "127.0.0.1",
    port: int | None = None,
    allow_hosts: str | Sequence[str] = (),
    secure: bool = False,
    insecure: bool = False,
) -> RegistryProcess:
    """Start a registry with its data in `data_dir`, as a child process that ends with this program.

    The keywords are the options of `ddb registry`. Without a `port`, it takes the one that it had last time, or else a
    free one. Unless `host` is a loopback address or `insecure` is set, the cluster is secured.

    Raises StartupError with the registry's own message if it fails, or does not listen after `timeout_s`.

        with ddb.start_registry("registry") as registry, ddb.start_node("n1", registry.address) as node:
            ...
    """
    if not isinstance(secure, bool):
        raise StartupError(f"`secure` can't be used: {secure!r} is not True or False.")
    directory = _absolute(data_dir)
    flags = flags_of({}, data_dir=directory, host=host, port=port, allow_hosts=_joined(allow_hosts), insecure=insecure)
    flags += ["--secure"] if secure else []
    return _launch(RegistryProcess, directory, flags, host, timeout_s)


def _launch(kind: type[P], directory: Path, flags: list[str], host: str, timeout_s: float, join: str = "") -> P:
    """Start a server of this `kind` with `flags`. If those name no port, choose one at `host`."""
    if not IS_UNIX:
        raise StartupError(f"A {kind._kind} {NEEDS_UNIX}. This program can connect to one that runs there.")
    if not sys.executable or getattr(sys, "frozen", False):  # it would start this program again, and so on
        raise StartupError(f"A {kind._kind} needs a Python interpreter, and `sys.executable` names none.")
    if not (isinstance(timeout_s, int | float) and timeout_s > 0):
        raise StartupError(f"`timeout_s` must be a number of seconds above 0, not {timeout_s!r}.")
    deadline = time.monotonic() + timeout_s
    _refuse_own_directory(directory)
    _wait_for_directory(directory, kind._main_file, deadline)
    if not any(flag.startswith("--port=") for flag in flags):
        flags = [*flags, f"--port={_last_port_if_free(directory, host)}"]
    # The server runs in its directory, because the path of its Unix socket must be short.
    command = server_command(f"ddb.{kind._kind}", *flags)
    child = Child(f"The {kind._kind}", command, directory / LOG, join, cwd=directory)
    try:
        server = kind(child, _start(child, deadline, timeout_s))
        _started.add(server)
        return server
    except BaseException:
        child.kill()
        raise


def _joined(hosts: str | Sequence[str]) -> str | None:
    return hosts if isinstance(hosts, str) else ",".join(hosts) or None


def _refuse_own_directory(directory: Path) -> None:
    """Raise StartupError if a server that this program has started still uses `directory`."""
    for server in _started.copy():
        if server.data_dir.resolve() == directory.resolve() and server.running:
            used = f"The data directory {directory} is in use by the {server._kind} that this program has started"
            if server._owner != os.getpid():
                raise StartupError(f"{used} before it forked. Use that one, at {server.address}.")
            raise StartupError(
                f"{used} earlier (pid {server.pid}), as when a notebook's cell runs again. Use that one, at "
                f"{server.address}, or call its `stop()` first."
            )


def _absolute(path: str | os.PathLike[str]) -> Path:
    if not os.fspath(path) or "\0" in os.fspath(path):
        raise StartupError(f"{path!r} is not a path.")
    return Path(os.path.expanduser(path)).absolute()


def _wait_for_directory(directory: Path, main_file: str, deadline: float) -> None:
    """Create the data directory, and wait for a server that is leaving it, as after a crash of this program.

    Raises StartupError if the directory can't be used. Then it gets no log, because it may be somebody else's.
    """
    import fcntl  # Windows has none of these, and must be able to import this module

    from ddb.storage.data_directory import lock_directory
    from ddb.storage.disk import Disk

    began_at = time.monotonic()
    while True:
        try:
            lock = lock_directory(directory, Disk(), main_file)
        except StartupError as error:
            waited_s = time.monotonic() - began_at
            may_wait = "in_use" in error.fields and time.monotonic() < deadline and waited_s < NOTICE_S + parent.LEAVE_S
            if not may_wait or (waited_s > NOTICE_S and _accepts_clients(directory)):
                raise
            time.sleep(POLL_S)
        else:
            fcntl.flock(lock, fcntl.LOCK_UN)  # another thread may have forked, and closing would then keep the lock
            os.close(lock)
            return


def _last_address(directory: Path) -> tuple[str, int] | None:
    with contextlib.suppress(OSError, ValueError, BadRequest):
        return wire.parse_address((directory / LAST_ADDRESS).read_text(encoding="utf-8").strip())
    return None


def _accepts_clients(directory: Path) -> bool:
    """Whether the process in `directory` is there to stay. A node that leaves closes its port first."""
    address = _last_address(directory)
    if address is None:
        return True  # no program has started it
    with contextlib.suppress(OSError), socket.create_connection(address, NOTICE_S):
        return True
    return False


def _last_port_if_free(directory: Path, host: str) -> int:
    """The port at which clients and other members last knew the node, or 0 for any free one."""
    _, port = _last_address(directory) or (host, 0)
    with contextlib.suppress(StartupError, ValueError):
        if port and addresses_at(host, port):
            return port
    return 0


def _start(child: Child, deadline: float, timeout_s: float) -> str:
    """Start the server, wait until its start is over (for a node, see cluster/readiness.py), and return its address."""
    try:
        child.start()
    except (OSError, ValueError) as error:
        raise StartupError(f"{child.name}'s process can't be started: {error}.") from error
    while (address := parent.started_address(child.pid, child.output())) is None:
        if not child.running:
            raise child.failure("did not start")
        if time.monotonic() >= deadline:
            raise child.failure(f"did not start within {timeout_s:g} s")
        time.sleep(POLL_S)
    child.wait_listening(0)
    with contextlib.suppress(OSError):  # a node also runs on a full disk
        (child.log.parent / LAST_ADDRESS).write_text(f"{child.address}\n", encoding="utf-8")
    return address


@atexit.register
def _stop_all() -> None:
    """Stop the nodes together, so that their cluster keeps its voters (cluster/departure.py)."""
    for kind in (NodeProcess, RegistryProcess):  # a node that leaves tells its registry
        servers = [one for one in _started.copy() if isinstance(one, kind) and one._is_own_and_running()]
        for server in servers:
            server._child.terminate()
        for server in servers:
            server.stop()
