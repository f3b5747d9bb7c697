"""`ddb.start_node` and `ddb.start_registry`: servers that belong to a program, and run as its child processes.

A node is a process and not a thread, so a busy program can't delay its heartbeats.

Invariants:
- A server ends with its program (process/parent.py). A fork of the program never stops it.
- If starting a server fails or is interrupted, no process is left behind.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Self, Unpack

from ddb.client.keywords import explains_keywords
from ddb.errors import BadRequest, StartupError
from ddb.local.child import POLL_S, STOP_TIMEOUT_S, Child, server_command
from ddb.local.node_options import Tuning, flags_of
from ddb.net.addresses import addresses_at
from ddb.process import parent
from ddb.protocol.host_port import format_address, parse_address
from ddb.util import real_time as time
from ddb.util.system import IS_UNIX, NEEDS_UNIX

LOG: Final = "ddb.log"
LAST_ADDRESS: Final = "ddb.address"  # the file that says where the node last listened
IN_USE: Final = (
    "The data directory {} is in use by another process. Connect to that server at {}, or choose another directory. "
    "If several programs need this database, such as a web server and its management commands, don't start it from "
    "their code. Run the server separately, as in `ddb node --data-dir DIR`, and set $DDB_SERVER to its address. "
    "`ddb.connect()` then finds it."
)
NOTICE_S: Final = 1.0  # the longest that a node takes to notice that its parent program has ended


# The servers that were started and not stopped. This reference keeps a server running even if the program drops its
# handle.
_started: set[_ServerProcess] = set()


@explains_keywords
class _ServerProcess:
    """A node or a registry that this program has started."""

    _kind: str
    _main_file: str  # the file by which a data directory of this kind of server is recognized

    def __init__(self, child: Child, address: str) -> None:
        self._child = child
        self._address = address
        self._owner = os.getpid()

    @property
    def address(self) -> str:
        """The server's address, as HOST:PORT."""
        return self._address

    @property
    def pid(self) -> int:
        """The server's process ID."""
        return self._child.pid

    @property
    def data_dir(self) -> Path:
        """The absolute path of the data directory."""
        return self._child.log.parent

    @property
    def log_path(self) -> Path:
        """The server's log file."""
        return self._child.log

    @property
    def running(self) -> bool:
        """Whether the server is still running."""
        return self._is_own_and_running() if self._owner == os.getpid() else _accepts_clients(self.data_dir)

    def _is_own_and_running(self) -> bool:
        # Poll first, even in a fork. Otherwise the fork's copy of the Popen object would warn at exit that the process
        # is still running.
        return self._child.running and self._owner == os.getpid()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Shut down the server gracefully and wait for it to exit, killing it after `timeout_s`. Its data is kept.

        Has no effect if the server has already exited, or in a forked child.
        """
        if self._is_own_and_running():
            self._child.stop(timeout_s)
        _started.discard(self)

    def close(self) -> None:
        """Equivalent to `stop`."""
        self.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<ddb {self._kind} at {self.address}, pid {self.pid}>"


class NodeProcess(_ServerProcess):
    """A node started by `start_node`. Use it in a `with` statement, or call `stop`. Pass its `address` to
    `ddb.connect`."""

    _kind = "node"
    _main_file = "identity.json"


class RegistryProcess(_ServerProcess):
    """A registry started by `start_registry`. Use it in a `with` statement, or call `stop`. Pass its `address` to
    `start_node`."""

    _kind = "registry"
    _main_file = "registry.json"

    @property
    def credentials(self) -> Path | None:
        """The administrator's credentials, for `ddb.connect`. None if the cluster is not secured."""
        path = self.data_dir / "admin.ddb"
        return path if path.exists() else None

    def invite(self, uses: int = 1) -> str:
        """Return a join code valid for `uses` new nodes, like `ddb invite`. Raises `BadRequest` if the registry is not
        secured."""
        from ddb.client.generated.api import connect  # imported here, since most callers never need the client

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
    accept_new_address: bool = False,
    **tuning: Unpack[Tuning],
) -> NodeProcess:
    """Start a node as a child process that exits with this program, storing its data in `data_dir`.

    Without a `registry` (HOST:PORT), the node runs standalone. Without a `port`, it reuses its previous port or picks a
    free one. Other keywords match the options of `ddb node`; None selects the default. `tuning` accepts `election`,
    `election_timeout_s`, `replace_after_s`, `checkpoint_every`, `retain`, `retain_bytes`, `keep_versions_for_s`,
    `versions_bytes`, `max_frame_bytes`, `cache_mib` and `ballast_mib`. `DDB_*` environment variables are ignored, and
    `join` doesn't appear in the process list.

    Returns once the node is ready or is waiting for other nodes, so one thread can start several nodes in turn.

    Raises `StartupError` with the node's error message if it fails to start within `timeout_s`.

    Example::

        with ddb.start_node("data") as node, ddb.connect(node.address) as db:
            db.put("city", "Oslo")
    """
    if not isinstance(join, str | None):
        raise StartupError("`join` must be a string. To read the join code from a file, use `join_file`.")
    if registry is None and expect not in (None, 1):
        raise StartupError("`expect` requires a `registry` so that the nodes can find each other.")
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
        accept_new_address=accept_new_address,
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
    """Start a registry as a child process that exits with this program, storing its data in `data_dir`.

    Keywords match the options of `ddb registry`. Without a `port`, it reuses its previous port or picks a free one. The
    cluster is secured unless `host` is a loopback address or `insecure` is set.

    Raises `StartupError` with the registry's error message if it fails to start within `timeout_s`.

    Example::

        with ddb.start_registry("registry") as registry, ddb.start_node("n1", registry.address) as node:
            ...
    """
    if not isinstance(secure, bool):
        raise StartupError(f"`secure` must be True or False, not {secure!r}.")
    directory = _absolute(data_dir)
    flags = flags_of({}, data_dir=directory, host=host, port=port, allow_hosts=_joined(allow_hosts), insecure=insecure)
    flags += ["--secure"] if secure else []
    return _launch(RegistryProcess, directory, flags, host, timeout_s)


def _launch[P: _ServerProcess](
    kind: type[P], directory: Path, flags: list[str], host: str, timeout_s: float, join: str = ""
) -> P:
    """Start a node or a registry with `flags`, and wait until it is up. If the flags have no port, it gets the port
    that it had last time, or else a free one."""
    if not IS_UNIX:
        raise StartupError(f"A {kind._kind} {NEEDS_UNIX}. You can still connect to one from this system.")
    # In a bundled application, `sys.executable` is the application itself, which would start itself again without end.
    if not sys.executable or getattr(sys, "frozen", False):
        raise StartupError(f"Can't start a {kind._kind}: `sys.executable` is not a Python interpreter.")
    if not (isinstance(timeout_s, int | float) and timeout_s > 0):
        raise StartupError(f"`timeout_s` must be a positive number of seconds, not {timeout_s!r}.")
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
            used = f"The data directory {directory} is in use by a {server._kind} that this program started"
            if server._owner != os.getpid():
                raise StartupError(f"{used} before it forked. Connect to it at {server.address}.")
            raise StartupError(
                f"{used} earlier (pid {server.pid}). This can happen when you rerun a notebook cell. Connect to it at "
                f"{server.address}, or call its `stop()` method first."
            )


def _absolute(path: str | os.PathLike[str]) -> Path:
    if not os.fspath(path) or "\0" in os.fspath(path):
        raise StartupError(f"{path!r} is not a valid path.")
    return Path(os.path.expanduser(path)).absolute()


def _wait_for_directory(directory: Path, main_file: str, deadline: float) -> None:
    """Create the data directory, and wait until no other server has it locked. After a crash of this program, its old
    server may still be shutting down there.

    Raises StartupError if the directory can't be used. No log file is written to it then, since it may be somebody
    else's.
    """
    import fcntl  # imported here, because Windows must be able to import this module, and lacks fcntl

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
                if "in_use" in error.fields and (address := _last_address(directory)) and _accepts_clients(directory):
                    raise StartupError(IN_USE.format(directory, format_address(*address)), in_use=True) from None
                raise
            time.sleep(POLL_S)
        else:
            # Unlock explicitly. If another thread has forked meanwhile, the fork shares the lock, and closing would not
            # release it.
            fcntl.flock(lock, fcntl.LOCK_UN)
            os.close(lock)
            return


def _last_address(directory: Path) -> tuple[str, int] | None:
    with contextlib.suppress(OSError, ValueError, BadRequest):
        return parse_address((directory / LAST_ADDRESS).read_text(encoding="utf-8").strip())
    return None


def _accepts_clients(directory: Path) -> bool:
    """Whether the server in `directory` still accepts connections. If so, it is not shutting down, because a node
    closes its port first when it does."""
    address = _last_address(directory)
    if address is None:
        return True  # `start_node` did not start this server, so assume that it keeps running
    with contextlib.suppress(OSError), socket.create_connection(address, NOTICE_S):
        return True
    return False


def _last_port_if_free(directory: Path, host: str) -> int:
    """The port that the server had last time, if it is still free, so that clients and members find it there again.
    Otherwise 0, which means any free port."""
    _, port = _last_address(directory) or (host, 0)
    with contextlib.suppress(StartupError, ValueError):
        if port and addresses_at(host, port):
            return port
    return 0


def _start(child: Child, deadline: float, timeout_s: float) -> str:
    """Start the server, wait until it reports that it has started, and return its address. cluster/readiness.py says
    when a node does so."""
    try:
        child.start()
    except (OSError, ValueError) as error:
        raise StartupError(f"{child.name} process could not be started: {error}.") from error
    while (address := parent.started_address(child.pid, child.output())) is None:
        if not child.running:
            raise child.failure("did not start")
        if time.monotonic() >= deadline:
            raise child.failure(f"did not start within {timeout_s:g} s")
        time.sleep(POLL_S)
    child.wait_listening(0)
    with contextlib.suppress(OSError):  # a full disk must not make the start fail
        (child.log.parent / LAST_ADDRESS).write_text(f"{child.address}\n", encoding="utf-8")
    return address


@atexit.register
def _stop_all() -> None:
    """Stop all servers when the program exits. The nodes get SIGTERM at the same time: if they left one by one, the
    remaining ones would demote each from voter to learner (cluster/departure.py)."""
    for kind in (NodeProcess, RegistryProcess):  # nodes first, because each signs off at the registry
        servers = [one for one in _started.copy() if isinstance(one, kind) and one._is_own_and_running()]
        for server in servers:
            server._child.terminate()
        for server in servers:
            server.stop()
