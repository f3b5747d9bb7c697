"""Real clusters on loopback, for tests: processes that can be killed, frozen, wiped and started again.

Laws:

1. Nothing outlives its test. `Cluster` is a context manager; leaving it, even by an exception, kills by pid every
   process that it started, frozen ones included, and waits for each. An `atexit` hook does it for whom forgot.
2. Every port comes from the operating system. A server keeps its port when it is started again, so that addresses
   survive a restart, and nobody else gets it meanwhile.
3. Nothing here imports the client: `ask` speaks frames by itself, so a broken client can't hide a broken server.
4. Waiting is for a condition with a time limit (`wait`), never for a span of time.

    with Cluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        leader.kill()
        cluster.client().put("city", "Oslo")
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import shutil
import signal
import socket
import sys
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from ddb.errors import StartupError
from ddb.net.unix_socket import short_name
from ddb.tools.local import ports
from ddb.tools.local.child import Child
from tests.support.processes import Fork, environment

if TYPE_CHECKING:
    from ddb.client.generated.client import Client

T = TypeVar("T")

PATIENCE_S = 30.0  # only there to end a test that hangs
START_TIMEOUT_S = PATIENCE_S
REPLY_TIMEOUT_S = 15.0  # a node gives up on a request after 5 s by itself
LOOK_TIMEOUT_S = 3.0  # for a node that may hang; longer than a pause of the machine

_running: set[Server] = set()


def wait(condition: Callable[[], T], timeout_s: float = PATIENCE_S, what: str = "") -> T:
    """Call `condition` until it answers something true, and return that.

    An OSError or a LookupError counts as "not yet". Raises AssertionError naming `what` after `timeout_s`, in which a
    machine that stood still for a while (they do, where many share one) counts for a second at most.
    """
    waited_s = 0.0
    looked_at = time.monotonic()
    seen: object = None
    while True:
        try:
            value = condition()
            if value:
                return value
            seen = value
        except (OSError, LookupError) as error:
            seen = error
        if waited_s > timeout_s:
            raise AssertionError(f"not within {timeout_s} s: {what or 'the condition'} (last seen: {seen!r})")
        time.sleep(min(0.01 + waited_s / 10, 0.05))  # most conditions ask servers, which takes processor time
        now = time.monotonic()
        waited_s += min(now - looked_at, 1.0)
        looked_at = now


def exchange(connection: socket.socket, request: dict[str, Any]) -> dict[str, Any]:
    """Send one `request` as a frame over an open `connection` and return the reply."""
    payload = json.dumps(request).encode()
    connection.sendall(b"%d\n%b\n" % (len(payload), payload))
    return read_reply(connection)


def read_reply(connection: socket.socket) -> dict[str, Any]:
    """Read one frame from `connection`. Raises ConnectionError where the peer closed before it was whole."""
    received = b""
    while b"\n" not in received:
        received += _receive(connection)
    size, _, received = received.partition(b"\n")
    while len(received) < int(size) + 1:
        received += _receive(connection)
    assert len(received) == int(size) + 1, "the server sent more than one reply"
    reply: dict[str, Any] = json.loads(received)
    return reply


def hold_port(owner: object, host: str) -> int:
    """A free port at `host` that the system gives to nobody else while `owner` lives. A server that allows reuse, as all
    of ours do, can listen there."""
    held = contextlib.ExitStack()
    weakref.finalize(owner, held.close)
    return held.enter_context(ports.hold_port(host))


def _receive(connection: socket.socket) -> bytes:
    data = connection.recv(1 << 16)
    if not data:
        raise ConnectionError("the server closed the connection")
    return data


def ask(address: str, timeout_s: float = REPLY_TIMEOUT_S, **request: Any) -> dict[str, Any]:
    """Connect to `address`, send one request (`op="get", key="k"`), return its reply. Raises OSError. The address may be
    the path of a Unix socket."""
    if address.startswith("/"):
        with socket.socket(socket.AF_UNIX) as connection, short_name(address) as name:
            connection.settimeout(timeout_s)
            connection.connect(name)
            return exchange(connection, request)
    host, _, port = address.rpartition(":")
    with socket.create_connection((host.strip("[]"), int(port)), timeout=timeout_s) as connection:
        return exchange(connection, request)


class _Child(Child):
    """A child with the environment `variables`. If it `is_forked`, it comes from the fork server of processes.py."""

    variables: dict[str, str]
    is_forked: bool

    def _environment(self) -> dict[str, str]:
        return self.variables

    def _create_process(self, log: int) -> Any:
        if not self.is_forked:
            return super()._create_process(log)
        _python, _m, *command = self.command
        return Fork(command, self.cwd, (Path(os.devnull), self.log, self.log), self.variables)


class Server:
    """One server process, its log file, and the port it keeps. Subclasses say what its arguments are.

    If `inherits` is set, or the `environment` is a special one, the process is started by the calling thread and has
    its limits and its network. Otherwise it is forked, which is much faster.
    """

    inherits = False
    is_secured = False

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.directory = directory
        self.log_path = directory.with_suffix(".out")
        self.address = ""
        self.flags: list[str] = []
        self.is_frozen = False
        self.environment = environment()
        self._child = _Child(name, [], self.log_path)

    def arguments(self) -> list[str]:
        """The module to run and its flags, without host and port."""
        raise NotImplementedError

    def listening_at(self, port: int) -> list[str]:
        """The flags that make it listen at its host and `port`."""
        return ["--host", self.host, "--port", str(port)]

    @property
    def is_forked(self) -> bool:
        """Whether it comes from the fork server."""
        return not self.inherits and self.environment == environment()

    @property
    def host(self) -> str:
        """The address it listens on."""
        return self.address.rpartition(":")[0].strip("[]") or "127.0.0.1"

    @property
    def port(self) -> int:
        """The port it listens on; 0 before it has first started."""
        return int(self.address.rpartition(":")[2] or 0)

    @property
    def pid(self) -> int:
        """The process id of the last start."""
        return self._child.pid

    @property
    def alive(self) -> bool:
        """Whether the process runs (a frozen one does)."""
        return self._child.running

    @property
    def log(self) -> str:
        """What it has logged since its last start."""
        return self._child.output().decode(errors="replace")

    def spawn(self) -> None:
        """Start the process and return at once."""
        assert not self.alive, f"{self.name} runs already"
        port = self.port or hold_port(self, self.host)
        child = self._child
        child.command = [sys.executable, "-m", *self.arguments(), *self.listening_at(port), *self.flags]
        child.cwd = self.directory.parent
        child.variables = self.environment
        child.is_forked = self.is_forked
        child.start()
        self.is_frozen = False
        _running.add(self)

    def wait_listening(self, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until its log says that it listens, and learn the address. Fails at once where the process ended."""

        def listening() -> bool:
            try:
                self._child.wait_listening(min(timeout_s, 1.0))
            except StartupError:
                assert self.alive, f"{self.name} ended instead of listening:\n{self.log}"
                return False
            self.address = self._child.address
            return True

        wait(listening, timeout_s, f"{self.name} listens; its log:\n{self.log}")

    def start(self) -> None:
        """Start the process and wait until it listens."""
        self.spawn()
        self.wait_listening()

    def ask(self, timeout_s: float = REPLY_TIMEOUT_S, **request: Any) -> dict[str, Any]:
        """One request to this server, and its reply. A secured one answers that at its Unix socket."""
        return ask(self.socket if self.is_secured else self.address, timeout_s, **request)

    @property
    def socket(self) -> str:
        """The path of its Unix socket."""
        return str(self.directory / "ddb.sock")

    def send_signal(self, number: int) -> None:
        """Send a signal if the process runs, and return at once."""
        self._child.send_signal(number)
        if number in (signal.SIGSTOP, signal.SIGCONT):
            self.is_frozen = number == signal.SIGSTOP

    def kill(self) -> None:
        """kill -9, and wait until it is gone."""
        self._child.kill()
        wait(lambda: not self.alive, 60.0, f"{self.name} is gone")
        _running.discard(self)

    def stop_signal(self) -> None:
        """SIGSTOP: frozen, connections stay open."""
        self._child.freeze()
        self.is_frozen = True

    def cont(self) -> None:
        """SIGCONT: goes on after `stop_signal`."""
        self.send_signal(signal.SIGCONT)

    def ask_to_leave(self) -> None:
        """SIGTERM, without waiting for the end. A frozen process stays frozen."""
        self.send_signal(signal.SIGTERM)

    def term(self, timeout_s: float = PATIENCE_S) -> int:
        """SIGTERM, wait, return the exit status. Raises AssertionError where it does not leave."""
        self.ask_to_leave()
        return self.wait_ended(timeout_s)

    def wait_ended(self, timeout_s: float = PATIENCE_S) -> int:
        """Wait until the process has ended by itself, and return its exit status."""
        wait(lambda: not self.alive, timeout_s, f"{self.name} ends; its log:\n{self.log}")
        _running.discard(self)
        return self._child.exit_code or 0

    def restart(self) -> None:
        """kill -9 where it still runs, then start again: the same directory, the same port."""
        self.kill()
        self.start()

    def wipe(self) -> None:
        """kill -9 where it still runs, then delete its data directory."""
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def __repr__(self) -> str:
        return f"{self.name} at {self.address or '-'} {f'pid {self.pid}' if self.alive else 'down'}"


class RegistryServer(Server):
    """The registry as a process."""

    def arguments(self) -> list[str]:
        return ["ddb.registry", "--data-dir", str(self.directory), *(["--secure"] if self.is_secured else [])]

    def remember_no_cluster(self) -> None:
        """Before its first start: it need not listen for a cluster that it may have forgotten."""
        self.directory.mkdir(parents=True)
        (self.directory / "registry.json").write_text("{}")


class NodeServer(Server):
    """A node as a process, given the registry's address where there is one."""

    registry: RegistryServer | None = None
    module = "ddb.node"
    tuned: dict[str, object] | None = None  # settings and constants that have no flag (tuned_node.py)

    def arguments(self) -> list[str]:
        program = ["tests.support.tuned_node", json.dumps(self.tuned)] if self.tuned else [self.module]
        arguments = [*program, "--name", self.name, "--data-dir", str(self.directory)]
        if self.registry is None:
            return arguments
        if self.registry.is_secured and not (self.directory / "certificate.pem").exists():
            arguments += ["--join", self.registry.ask(op="invite")["code"]]
        self.is_secured = self.registry.is_secured
        return [*arguments, "-ra", self.registry.address]

    def status(self, timeout_s: float = REPLY_TIMEOUT_S) -> dict[str, Any]:
        """What `status` answers. Raises OSError where it can't be reached in time."""
        return self.ask(timeout_s, op="status")

    def role(self) -> str | None:
        """leader, follower, candidate, learner; None where it does not answer."""
        if self.is_frozen:
            return None
        try:
            role: str | None = self.status(LOOK_TIMEOUT_S).get("role")
        except OSError:
            return None
        return role


class Cluster:
    """A registry (unless `registry=False`) and `n` nodes n1, n2, … with data under `directory`.

    Every other keyword is a flag of each node: `Cluster(tmp_path, 3, election="raft", expect=3)`; True stands for a
    flag without a value, None for one to leave out. `hosts` names the nodes' addresses ("127.0.0.1" each when not
    given). Entering it starts everything and waits until it is ready.

    Three or five nodes `expect` one another, and the registry remembers that there is no cluster yet, because that is
    the quickest way to found one. With `expect=None` they do it as somebody's first nodes would.

    A cluster with `secure` has certificates, and its clients are the administrator's. `tuned` is that of each node.
    """

    def __init__(
        self,
        directory: Path,
        n: int = 3,
        *,
        registry: bool = True,
        hosts: list[str] | None = None,
        registry_flags: list[str] | None = None,
        secure: bool = False,
        tuned: dict[str, object] | None = None,
        **node_flags: object,
    ) -> None:
        self.directory = directory
        self.registry = RegistryServer("registry", directory / "registry") if registry else None
        if self.registry:
            self.registry.is_secured = secure
        flags = {"expect": n if registry and n in (3, 5) else None, **node_flags}
        if self.registry:
            self.registry.flags = registry_flags or []
            if flags["expect"]:
                self.registry.remember_no_cluster()
        self._founds_at_once = "expect" not in node_flags
        self._tuned = tuned
        self.flags = list(_flags(flags))
        self.nodes: list[NodeServer] = []
        self._clients: list[Client] = []
        for position in range(n):
            self.new_node(host=hosts[position] if hosts else "127.0.0.1")

    def new_node(self, name: str | None = None, host: str = "127.0.0.1", **node_flags: object) -> NodeServer:
        """Another node of this cluster, not started yet."""
        name = name or f"n{len(self.nodes) + 1}"
        node = NodeServer(name, self.directory / name)
        node.address = f"{host}:0"
        node.registry = self.registry
        node.tuned = self._tuned
        node.flags = [*self.flags, *_flags(node_flags)]
        self.nodes.append(node)
        return node

    # Life

    def start(self, ready: bool = True) -> Cluster:
        """Start the registry, then all nodes at the same instant; wait for one ready cluster unless `ready` is
        False."""
        if self.registry:
            is_new = not any(server.directory.exists() for server in self.servers)
            if is_new and self.nodes and self._founds_at_once:
                self.registry.remember_no_cluster()
            self.registry.start()
        self.start_nodes()
        if ready:
            self.wait_ready()
        return self

    def start_nodes(self) -> None:
        """Start every node that does not run, all at the same instant, and wait until each listens."""
        started = [node for node in self.nodes if not node.alive]
        for node in started:
            node.spawn()
        for node in started:
            node.wait_listening()

    def close(self) -> None:
        """Kill all that runs. May be called twice."""
        for client in self._clients:
            client.close()
        self._clients.clear()
        for server in self.servers:
            server.send_signal(signal.SIGKILL)
        for server in self.servers:
            server.kill()

    def __enter__(self) -> Cluster:
        try:
            return self.start()
        except BaseException:
            self.print_logs()
            self.close()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            self.print_logs()
        self.close()

    # Looking at it

    @property
    def servers(self) -> list[Server]:
        """The nodes, then the registry."""
        return [*self.nodes, *([self.registry] if self.registry else [])]

    @property
    def running(self) -> list[NodeServer]:
        """The nodes whose process runs."""
        return [node for node in self.nodes if node.alive]

    @property
    def addresses(self) -> str:
        """All nodes' addresses with commas, as `ddb.connect` takes them."""
        return ",".join(node.address for node in self.nodes if node.port)

    def statuses(self) -> dict[str, dict[str, Any]]:
        """`status` of every node that answers, by name."""
        found = {}
        for node in self.running:
            if not node.is_frozen:
                with contextlib.suppress(OSError):
                    found[node.name] = node.status(LOOK_TIMEOUT_S)
        return found

    def find_leader(self) -> NodeServer | None:
        """The node that says it leads in the highest term, now; None where none does."""
        return self._leader_in(self.statuses())

    def _leader_in(self, statuses: dict[str, dict[str, Any]]) -> NodeServer | None:
        leaders = [(s["term"], name) for name, s in statuses.items() if s.get("role") == "leader"]
        return self.node(max(leaders)[1]) if leaders else None

    def leader(self, timeout_s: float = PATIENCE_S) -> NodeServer:
        """Wait for a leader that a majority of the running nodes names, and return it."""

        def agreed() -> NodeServer | None:
            statuses = self.statuses()
            leader = self._leader_in(statuses)
            if leader is None:
                return None
            naming = [s for s in statuses.values() if (s.get("leader") or {}).get("name") == leader.name]
            return leader if 2 * len(naming) > len(self.running) else None

        found = self.wait(agreed, timeout_s, "a leader")
        assert found is not None
        return found

    def followers(self) -> list[NodeServer]:
        """The running nodes other than the leader."""
        leader = self.leader()
        return [node for node in self.running if node is not leader]

    def node(self, name: str) -> NodeServer:
        """The node called `name`."""
        return next(node for node in self.nodes if node.name == name)

    def wait(self, condition: Callable[[], T], timeout_s: float = PATIENCE_S, what: str = "") -> T:
        """As `wait` of this module."""
        return wait(condition, timeout_s, what)

    def wait_ready(self, timeout_s: float = PATIENCE_S, voters: int | None = None) -> NodeServer:
        """Wait until every running node answers, names the same leader, is a member, and sees `voters` voters (when not
        given: as many as run, but an odd number). Returns the leader."""
        wanted = (len(self.running) - 1) // 2 * 2 + 1 if voters is None else voters

        def ready() -> NodeServer | None:
            statuses = self.statuses()
            leader = self._leader_in(statuses)
            if leader is None or len(statuses) < len(self.running):
                return None
            leaders = {(s.get("leader") or {}).get("name") for s in statuses.values()}
            members = [[m["role"] for m in s.get("members", [])] for s in statuses.values()]
            counts = {roles.count("voter") for roles in members}
            belong = all(len(roles) >= len(statuses) for roles in members)
            return leader if leaders == {leader.name} and counts == {wanted} and belong else None

        found = self.wait(ready, timeout_s, f"{wanted} voters under one leader")
        assert found is not None
        return found

    def wait_equal(self, timeout_s: float = PATIENCE_S) -> int:
        """Wait until every running node has applied the same index, and return it."""

        def applied() -> int:
            indexes = {s["log"]["applied"] for s in self.statuses().values()}
            return indexes.pop() if len(indexes) == 1 else 0

        return self.wait(applied, timeout_s, "all nodes applied the same index")

    # Using it

    def client(self, position: int | None = None, **options: Any) -> Client:
        """A client of node number `position` (from 0), or of all; closed with the cluster."""
        from ddb.client.generated.client import connect

        servers = self.addresses if position is None else self.nodes[position].address
        if self.registry and self.registry.is_secured:
            options.setdefault("credentials", self.registry.directory / "admin.ddb")
        client = connect(servers, **options)
        self._clients.append(client)
        return client

    def print_logs(self, lines: int = 60) -> None:
        """Print the end of every server's log: pytest shows it where the test failed."""
        for server in self.servers:
            print(f"--- {server!r}: {server.log_path}")
            print("\n".join(server.log.splitlines()[-lines:]))


def _flags(options: dict[str, object]) -> Iterator[str]:
    for name, value in options.items():
        if value is None or value is False:
            continue
        yield "--" + name.replace("_", "-")
        if value is not True:
            yield str(value)


@atexit.register
def _kill_leftovers() -> None:
    for server in list(_running):
        server.kill()
