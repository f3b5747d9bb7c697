"""Concurrent clients that share one counter and record a history of their operations."""

import threading
import time
from typing import Self

from course.checker.cluster import ELECTION_S, NOTHING_DONE, Cluster, NetworkedCluster, get, incr
from course.checker.history import Operation
from course.checker.processes import NAMES
from course.checker.story import Blocked, Interrupted, Message, setup, show

COUNTER = "visits"
PAUSE_S = 0.05  # the delay between a client's requests
WRITES_PER_PHASE = 15
UNRELIABILITY = 0.1
FAULT_S = 2.5  # long enough for an election


class Clients:
    """Runs one writer and one reader against each node for the duration of a `with` block."""

    def __init__(self, cluster: Cluster) -> None:
        self.history: list[Operation] = []
        self._cluster = cluster
        self._began = time.monotonic()
        self._stopped = threading.Event()
        self._mistake: str | None = None
        self._threads = [
            threading.Thread(target=self._run, args=(node, request), daemon=True)
            for node in NAMES
            for request in (incr(COUNTER), get(COUNTER))
        ]

    def __enter__(self) -> Self:
        self._cluster.story.tell("At each node, one client incremented a counter with `incr` while another read it.")
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    @setup()
    def go_on(self) -> None:
        """Let the clients run until WRITES_PER_PHASE more writes have been acknowledged."""
        goal = self._writes() + WRITES_PER_PHASE
        is_done = self._cluster.poll(lambda: self._writes() >= goal, ELECTION_S)
        self._tell_progress()
        if not is_done:
            raise Interrupted("A majority of the nodes could reach each other, but writes did not get through.")

    def endure(self) -> None:
        """Let the clients run for FAULT_S. On a faulty network, Raft must stay safe but doesn't guarantee progress."""
        self._cluster.pause(FAULT_S)
        self._tell_progress()

    def _tell_progress(self) -> None:
        self._cluster.story.tell(
            f"After {self._now_s():.1f} s, the number of acknowledged writes was {self._writes()}."
        )

    def _now_s(self) -> float:
        return time.monotonic() - self._began

    def _writes(self) -> int:
        if self._mistake:
            raise Blocked(self._mistake)
        return sum(operation.op == "incr" and operation.value is not None for operation in self.history)

    def _run(self, node: str, request: Message) -> None:
        while not self._stopped.wait(PAUSE_S):
            operation = Operation(request["op"], node, self._now_s())
            reply = self._cluster.call(node, request) or {}
            if reply.get("ok"):
                operation.ended_s = self._now_s()
                operation.value = reply.get("value") if reply.get("found", True) else 0
                if not isinstance(operation.value, int):
                    self._mistake = (
                        f"{node} answered {show(request)} with {show(reply)}, whose `value` is not an integer."
                    )
                    return
            if reply.get("error") not in NOTHING_DONE:
                self.history.append(operation)


def history_under_faults(cluster: NetworkedCluster) -> list[Operation]:
    """Run the clients through a series of network faults, and return their history."""
    cluster.leader()
    with Clients(cluster) as clients:
        clients.go_on()
        leader, others = cluster.leader()
        cluster.isolate(leader)
        cluster.leader(others)
        clients.go_on()
        cluster.story.tell("The partition healed, but the network now dropped some messages and delayed others.")
        cluster.relay.heal()
        cluster.relay.unreliability = UNRELIABILITY
        clients.endure()
        cluster.heal()
        leader, others = cluster.leader()
        cluster.story.tell(f"Only the link between {leader} and {others[0]} was cut.")
        cluster.relay.cut(leader, others[0])
        clients.endure()
        cluster.heal()
        clients.go_on()
    return clients.history


def history_under_crashes(cluster: Cluster) -> list[Operation]:
    """Run the clients while nodes are killed and restarted, and return their history."""
    cluster.leader()
    with Clients(cluster) as clients:
        clients.go_on()
        for victims in ([cluster.leader()[0]], NAMES):
            cluster.kill(*victims)
            with setup():
                cluster.start(*victims)
            clients.go_on()
    return clients.history
