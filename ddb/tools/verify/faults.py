"""The faults of `ddb verify --faults`: one node after another is killed, frozen or told to leave.

- Only one node has a fault at a time, and the next fault comes when that node is back. So with three or more nodes, a
  majority is always able to serve.
- Half of the faults are aimed at the leader, because those find the most bugs.
- A node that exits without a fault shows a bug. It is reported in `trouble`.
"""

from __future__ import annotations

import random
import signal
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from ddb.local.child import Child
from ddb.tools.admin import cluster_status
from ddb.tools.verify.workload import Fault

FIRST_S: Final = (0.3, 0.8)  # the range from which the delay before the first fault is drawn
PAUSE_S: Final = (0.3, 1.2)
LEAVE_TIMEOUT_S: Final = 15.0
# The range of each fault's duration. Some faults last long enough for another leader to be elected.
LASTS_S: Final = {
    Fault.KILL: (0.1, 1.5),
    Fault.STOP: (0.2, 4.0),
    Fault.RESTART: (LEAVE_TIMEOUT_S, LEAVE_TIMEOUT_S),
}
STATUS_TIMEOUT_S: Final = 0.3
POLL_S: Final = 0.05


class Nemesis:
    """Injects `faults` into the `nodes` of a running cluster. Call `tick` many times a second, and `heal` at the end.

    `done` counts the injected faults. `trouble` describes the first failure of a node that no fault explains, or is
    empty.
    """

    def __init__(self, nodes: Sequence[Child], faults: Sequence[Fault], rng: random.Random) -> None:
        self.done: Counter[Fault] = Counter()
        self.trouble = ""
        self._nodes = nodes
        self._faults = faults
        self._rng = rng
        self._victim: Child | None = None
        self._fault = faults[0]
        # True while the fault lasts. It is False again while the node is still coming back.
        self._faulty = False
        self._due_at = time.monotonic() + rng.uniform(*FIRST_S)

    def __str__(self) -> str:
        if self._victim is None:
            return "all nodes up"
        doing = {Fault.KILL: "killed", Fault.STOP: "frozen", Fault.RESTART: "shutting down"}[self._fault]
        return f"{self._victim.name} {doing if self._faulty else 'recovering'}"

    def tick(self) -> None:
        """Begin or end a fault if it is time."""
        self._check_processes()
        now = time.monotonic()
        if self._victim is None:
            if now >= self._due_at and not self.trouble:
                self._begin(now)
        elif self._faulty:
            left = self._fault is Fault.RESTART and not self._victim.running
            if left or now >= self._due_at:
                self._end(left)
        elif _is_back(self._victim):
            self._victim = None
            self._due_at = now + self._rng.uniform(*PAUSE_S)

    def heal(self, timeout_s: float) -> bool:
        """End the fault, and wait up to `timeout_s` for the node to come back. Returns whether it is back, and no node
        has failed by itself."""
        deadline = time.monotonic() + timeout_s
        self._faults = ()
        while self._victim is not None and not self.trouble and time.monotonic() < deadline:
            if self._fault is not Fault.RESTART:
                self._due_at = 0.0
            self.tick()
            time.sleep(POLL_S)
        self._check_processes()
        return self._victim is None and not self.trouble

    def _begin(self, now: float) -> None:
        if not self._faults:
            return
        fault, victim, aimed = (
            self._rng.choice(self._faults),
            self._rng.choice(self._nodes),
            self._rng.random(),
        )
        lasts_s = self._rng.uniform(*LASTS_S[fault])
        if aimed < 0.5:
            leader = cluster_status.leader_of(
                cluster_status.ask_all([node.address for node in self._nodes], STATUS_TIMEOUT_S)
            )
            victim = next((node for node in self._nodes if leader and node.address == leader.address), victim)
        self._victim, self._fault, self._faulty = victim, fault, True
        self._due_at = now + lasts_s
        self.done[fault] += 1
        if fault is Fault.STOP:
            victim.freeze()
        elif fault is Fault.RESTART:
            victim.terminate()
        else:
            victim.kill()

    def _end(self, left: bool) -> None:
        victim = self._victim
        assert victim is not None
        self._faulty = False
        if self._fault is Fault.STOP:
            victim.resume()
            return
        if self._fault is Fault.RESTART and not left:
            self._report(f"{victim.name} did not shut down within {LEAVE_TIMEOUT_S:g} s.")
            victim.kill()
        elif self._fault is Fault.RESTART and victim.exit_code != 0:
            self._report(f"{victim.name} did not shut down cleanly; it {_how(victim)}: {victim.last_message()}")
        victim.start()

    def _check_processes(self) -> None:
        for node in self._nodes:
            faulty = node is self._victim and self._faulty and self._fault is not Fault.STOP
            if not faulty and not node.running:
                self._report(f"{node.name} stopped unexpectedly; it {_how(node)}: {node.last_message()}")

    def _report(self, trouble: str) -> None:
        self.trouble = self.trouble or trouble  # keep the first report, since later ones are often its consequences


def _how(node: Child) -> str:
    status = node.exit_code or 0
    return f"was killed by {signal.Signals(-status).name}" if status < 0 else f"exited with code {status}"


def _is_back(node: Child) -> bool:
    """Whether the node answers and knows a leader."""
    status = cluster_status.ask(node.address, node.name, STATUS_TIMEOUT_S).status
    return status is not None and status.get("leader") is not None
