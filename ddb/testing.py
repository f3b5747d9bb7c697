"""Run a real cluster in your tests and inject faults. Works with any test framework::

    with ddb.testing.Cluster(3) as cluster:
        db = cluster.connect()
        db.put("city", "Oslo")
        cluster.leader().kill()
        assert db.get("city").value == "Oslo"

Invariants:

- A node has at most one fault, which lasts until it is healed.
- A cluster ignores `DDB_*` variables, and changes neither the environment nor the signal handlers.
- No server outlives this program (local/child.py).
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
import tempfile
import threading
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Literal, Unpack

from ddb.util.system import IS_UNIX, NEEDS_UNIX

if not IS_UNIX:  # checked first, because the imports below would fail with a less helpful error
    raise ImportError(f"ddb.testing {NEEDS_UNIX}.")

from ddb.client.generated.client import Client, connect
from ddb.errors import BadRequest, DdbError, NoLeader
from ddb.local.child import Child
from ddb.local.node_options import Tuning, flags_of
from ddb.tools.admin.cluster_status import TIMEOUT_S as STATUS_TIMEOUT_S
from ddb.tools.local import local_cluster
from ddb.util import real_time as time
from ddb.util.paths import expanded

__all__ = ["Cluster", "Node"]

TIMEOUT_S: Final = 30.0

Fault = Literal["killed", "frozen", "isolated"]
Status = dict[str, Any]


class Cluster:
    """Start a registry and `nodes` nodes on free ports, and wait until they are ready. Use it in a `with` statement, or
    call `close`. It is thread-safe.

    `secure` enables TLS and authentication. Data and logs go to a temporary directory; pass `data_dir` to keep and
    reuse them. `timeout_s` limits each wait for the nodes. Raises `StartupError` if a server fails to start.

    As in `ddb.start_node`, `tuning` accepts `election`, `election_timeout_s`, `replace_after_s`, `checkpoint_every`,
    `retain`, `retain_bytes`, `keep_versions_for_s`, `versions_bytes`, `max_frame_bytes`, `cache_mib` and `ballast_mib`.
    """

    def __init__(
        self,
        nodes: int = 1,
        *,
        secure: bool = False,
        data_dir: str | os.PathLike[str] | None = None,
        timeout_s: float = TIMEOUT_S,
        **tuning: Unpack[Tuning],
    ) -> None:
        if type(nodes) is not int or not 1 <= nodes <= local_cluster.NODES_MAX:
            raise BadRequest(f"A cluster must have 1 to {local_cluster.NODES_MAX} nodes, not {nodes!r}.")
        flags = flags_of(tuning, ballast_mib=1)
        self._timeout_s = timeout_s
        self._lock = threading.RLock()
        self._is_closed = False
        self._owner_pid = os.getpid()
        with contextlib.ExitStack() as opened:
            if data_dir is None:
                data_dir = tempfile.mkdtemp(prefix="ddb-test-")
                opened.callback(shutil.rmtree, data_dir, ignore_errors=True)
            self.data_dir: Path = Path(expanded(data_dir)).resolve()
            """The directory containing each server's data and log."""
            settings = local_cluster.Settings(
                self.data_dir,
                nodes,
                port=0,
                throwaway=True,
                secure=secure,
                ready_timeout_s=timeout_s,
                node_flags=tuple(flags),
                directory_option="`data_dir`",
            )
            self._servers = opened.enter_context(local_cluster.cluster(settings, lambda line: None))
            self._opened = opened.pop_all()
        atexit.register(self.close)
        registry, *children = self._servers
        self.nodes: tuple[Node, ...] = tuple(Node(self, child, settings) for child in children)
        """All nodes (n1, n2 and so on), including faulty ones."""
        self.address: str = local_cluster.addresses_of(children)
        """The addresses of all nodes, formatted for `ddb.connect` or DDB_SERVER."""
        self.registry: str = registry.address
        """The address of the registry."""
        self.credentials: str = settings.credentials
        """The path of the administrator's credentials for `ddb.connect`, or "" if the cluster is not secured."""

    # --- use ----------------------------------------------------------------------------------------------------

    def connect(self, **options: Any) -> Client:
        """Return a new client that is closed with the cluster. Accepts the keywords of `ddb.connect`: `servers`,
        `registry`, `credentials`, `timeout_s`, `discover`, `unreachable_s`, `exactly_once` and `fail_fast`."""
        with self._while_open():
            given: dict[str, Any] = {"servers": self.address, "credentials": self.credentials, **options}
            return self._opened.enter_context(connect(**given))

    def environment(self) -> dict[str, str]:
        """Return a copy of the environment that points `ddb.connect` and the CLI at this cluster, for use in
        subprocesses."""
        others = {name: value for name, value in os.environ.items() if not name.startswith("DDB_")}
        credentials = {"DDB_CREDENTIALS": self.credentials} if self.credentials else {}
        return {**others, "DDB_SERVER": self.address, **credentials}

    def logs(self) -> str:
        """Return all server logs, for debugging failed tests."""
        with self._while_open():
            return "".join(f"--- {one.name}\n{one.log.read_text('utf-8', 'replace')}" for one in self._servers)

    def leader(self) -> Node:
        """Wait until a majority of voters agree on a leader, and return it. Faulty nodes are ignored.

        Raises `NoLeader` after the cluster's `timeout_s`, or immediately if too few healthy nodes remain.
        """
        for statuses in self._poll("No leader was elected"):
            if leader := _leader_in(statuses):
                return leader
            if self._lacks_majority(statuses):
                break
        raise NoLeader(f"Can't elect a leader because there is no majority: {self._faults()}.")

    def followers(self) -> list[Node]:
        """Wait for a `leader` and return the other healthy nodes."""
        leader = self.leader()
        return [node for node in self._healthy() if node is not leader]

    def heal(self) -> None:
        """Clear all faults and wait for the nodes to recover (see `Node.heal`)."""
        self._heal(self.nodes)

    def close(self) -> None:
        """Close the clients, stop the servers and remove any temporary directory. Safe to call more than once."""
        if os.getpid() != self._owner_pid:  # in a forked child, leave the servers running for the parent
            return
        with self._lock:
            self._is_closed = True
            atexit.unregister(self.close)
            self._opened.close()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<Cluster at {self.address}: {'closed' if self._is_closed else self._faults()}>"

    # --- wait ---------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _while_open(self) -> Iterator[None]:
        """Hold the lock, so that no other thread closes the cluster or changes a node. Raises BadRequest if it is
        closed."""
        with self._lock:
            if self._is_closed:
                raise BadRequest("This cluster is closed. Start a new one.")
            yield

    def _heal(self, nodes: Sequence[Node]) -> None:
        """End the faults of `nodes`. Wait until they answer and, if there is a majority, until they have caught up."""
        with self._while_open():
            healed = [node for node in nodes if node.fault]
            for node in healed:
                node._end_fault()
        if not healed:
            return
        # For each term, the leader's last index when it was first polled. The healed nodes must apply the log that far.
        # The goal is fixed, because they might never reach the end of a log that keeps growing.
        goals: dict[int, int] = {}
        for statuses in self._poll(f"{', '.join(node.name for node in healed)} did not recover"):
            with self._while_open():
                healed = [node for node in healed if node._is_expected_back()]
            if any(node not in statuses for node in healed):
                continue
            if not healed or self._lacks_majority(statuses):
                return
            if leader := _leader_in(statuses):
                goal = goals.setdefault(statuses[leader]["term"], statuses[leader]["log"]["last"])
                back = [statuses[node] for node in healed]
                if all(_follows(one, statuses[leader]) and one["log"]["applied"] >= goal for one in back):
                    return

    def _poll(self, failure: str) -> Iterator[dict[Node, Status]]:
        """Poll the nodes without a fault, and yield the statuses of those that answer, round after round. After the
        cluster's timeout, raises NoLeader with the message `failure`."""
        deadline = time.monotonic() + self._timeout_s
        while True:
            with self._while_open():
                healthy = self._healthy()
            yield {node: status for node in healthy if (status := node._status())}
            if time.monotonic() >= deadline:
                raise NoLeader(f"{failure} within {self._timeout_s:g} s: {self._faults()}. See `cluster.logs()`.")
            time.sleep(local_cluster.POLL_S)

    def _lacks_majority(self, statuses: dict[Node, Status]) -> bool:
        """Whether the nodes without a fault are certain to be too few to elect a leader: all of them have answered, and
        they are not a majority of the voters that any of them lists."""
        return list(statuses) == self._healthy() and not any(_is_majority(statuses, one) for one in statuses.values())

    def _healthy(self) -> list[Node]:
        return [node for node in self.nodes if node.fault is None]

    def _faults(self) -> str:
        return ", ".join(f"{node.name} is {node.fault}" for node in self.nodes if node.fault) or "no faults"


class Node:
    """A node in a `Cluster`.

    A node can have one fault at a time: killed, frozen or isolated. Repeating the current fault has no effect. Adding a
    different one raises `BadRequest`, but `kill` and `restart` always work.
    """

    def __init__(self, cluster: Cluster, child: Child, settings: local_cluster.Settings) -> None:
        self.name: str = child.name
        """The node's name, such as "n1"."""
        self.address: str = child.address
        """The node's HOST:PORT, which stays the same across restarts."""
        self._cluster = cluster
        self._child = child
        self._fault: Fault | None = None
        # The address for this class's own requests. A secured node can't check credentials while it has no leader, so
        # use its Unix socket, which needs none.
        self._control = settings.socket_of(child.name) if settings.credentials else child.address

    @property
    def pid(self) -> int:
        """The process ID, which changes on restart."""
        return self._child.pid

    @property
    def fault(self) -> Fault | None:
        """The current fault, or None. A node that has exited for any reason counts as "killed"."""
        return self._fault if self._child.running else "killed"

    def connect(self, **options: Any) -> Client:
        """Like `Cluster.connect`, but the client talks only to this node."""
        return self._cluster.connect(**{"servers": self.address, "discover": False, **options})

    def kill(self) -> None:
        """Simulate a crash with SIGKILL. Connections drop immediately."""
        with self._cluster._while_open():
            self._fault = "killed"
            self._child.kill()

    def freeze(self) -> None:
        """Suspend the process with SIGSTOP to simulate a power failure. Connections stay open but unresponsive."""
        with self._cluster._while_open():
            self._check_may_be("frozen")
            self._child.freeze()
            self._fault = "frozen"

    def isolate(self) -> None:
        """Simulate a network partition between this node and the others. Clients can still reach it."""
        with self._cluster._while_open():
            for statuses in self._cluster._poll(f"{self.name} did not respond"):  # another thread may be restarting it
                if self in statuses or self.fault:
                    break
            self._check_may_be("isolated")
            self._set_isolated(True)
            self._fault = "isolated"

    def restart(self) -> None:
        """Kill the node if it is running, restart it with the same data and address, and wait for it to recover."""
        self.kill()
        self.heal()

    def heal(self) -> None:
        """Clear the node's fault, if any, and wait until it has caught up with the leader.

        If there is no majority, wait only until it responds. Raises `StartupError` if it exits, or `NoLeader` after the
        cluster's `timeout_s`.
        """
        self._cluster._heal([self])

    def __repr__(self) -> str:
        return f"<Node {self.name} at {self.address}{f', {self.fault}' if self.fault else ''}>"

    def _check_may_be(self, fault: Fault) -> None:
        if self.fault not in (None, fault):
            raise BadRequest(f"{self.name} is {self.fault}, so it can't be {fault}. Heal it first.")

    def _end_fault(self) -> None:
        if self.fault == "killed":
            self._child.start()
        elif self.fault == "frozen":
            self._child.resume()
        else:
            self._set_isolated(False)
        self._fault = None

    def _is_expected_back(self) -> bool:
        """Whether `_heal` should keep waiting for this node. False if another thread has given it a new fault. Raises
        StartupError if its process has exited by itself."""
        if self._fault is None and not self._child.running:
            raise self._child.failure("did not recover")
        return self._fault is None

    def _set_isolated(self, isolated: bool) -> None:
        with connect([self._control], credentials="", discover=False, timeout_s=self._cluster._timeout_s) as client:
            client.call({"op": "fault", "name": self.name, "isolated": isolated})

    def _status(self) -> Status | None:
        with connect([self._control], credentials="", discover=False, unreachable_s=0) as client:
            try:
                return client.status(timeout_s=STATUS_TIMEOUT_S)
            except DdbError:
                return None


def _leader_in(statuses: dict[Node, Status]) -> Node | None:
    """The node that says it leads, and that a majority follows."""
    for node, status in statuses.items():
        following = [other for other in statuses if _follows(statuses[other], status)]
        if status["role"] == "leader" and _is_majority(following, status):
            return node
    return None


def _follows(status: Status, leader: Status) -> bool:
    """Whether the node with `status` follows that `leader` in its term. A leader follows itself."""
    return bool(status["term"] == leader["term"] and status["leader"] and status["leader"]["name"] == leader["node"])


def _is_majority(nodes: Collection[Node], status: Status) -> bool:
    """Whether `nodes` include a majority of the voters in `status`. Not every node votes: in a cluster of two or four,
    one may be a spare."""
    voters = [member["name"] for member in status["members"] if member["role"] == "voter"]
    return 2 * sum(node.name in voters for node in nodes) > len(voters)
