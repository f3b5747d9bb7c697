"""Runs a whole cluster, its clients and many faults in one thread, from one seed.

It runs the production code. Only clocks, the network, disks and threads are simulated. The same seed and options
give the same trace on every machine, so every violation can be replayed.

A run has three parts. While faults strike, only safety is checked (invariants.py). Then all faults end, and
within `SETTLE_S` there must be a leader, the same state on all nodes, and an answer to a write. At the end, the
history of the clients must be linearizable. (FoundationDB is tested like this; Zhou et al., SIGMOD 2021, §4.)
"""

from __future__ import annotations

import gc
import logging
import random
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from ddb import strict_json, wire
from ddb.errors import DdbError, InvariantError
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.cluster import Cluster, Plan, draw_plan
from ddb.tools.sim.faults import Fault, draw_faults, strike
from ddb.tools.sim.host import PORT, SimLoop
from ddb.tools.sim.invariants import ASSERTIONS, Violation
from ddb.tools.sim.lease_clients import LEASED, TTLS_S
from ddb.tools.sim.lease_invariants import ENDS
from ddb.tools.verify.checker import check
from ddb.util.launcher import command_of
from ddb.util.plural import plural

FAULTS_S: Final = 30.0
SETTLE_S: Final = 90.0
WATCHERS_S: Final = 30.0  # after the faults, the watchers must have received all changes within this time
LEASES_END_S: Final = max(TTLS_S) * 1.1 + 2.0
LAST_CALLS_S: Final = 10.0
CHECK_EVERY_STEPS: Final = 50
# The checker tries at most this many candidate orders of the operations on each group of connected keys. If that is not
# enough, the run counts the event "history too hard to judge", which is no violation.
CONFIGURATIONS_MAX: Final = 4_000
SETTLES: Final = "after the faults, the cluster elects a leader, converges and answers"
DELIVERED: Final = "after the faults, all watchers are told everything"
LINEARIZABLE: Final = "the history of the clients is linearizable (Herlihy and Wing 1990)"
FREED: Final = "a node forgets the watch of a client that has gone"
ABANDONED: Final = (
    {"op": "get", "key": "last"},
    {"op": "put", "key": "last", "value": 2},
    {"op": "watch", "key": "last"},
    {"op": "watch", "key": "last", "from": 1 << 40},  # with `from`, it begins without asking the leader
    {"op": "trace"},
)


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a run. `nodes`, `election` and `faults` are drawn from the seed if they are None.

    `keep` lists the positions of the scheduled faults to inject, and None means all. `steps` and `until` both count the
    simulator's steps. After `steps`, the faults stop and the run goes on. After `until`, the run itself stops.
    """

    seed: int = 0
    nodes: int | None = None
    election: str | None = None
    faults: tuple[str, ...] | None = None
    keep: tuple[int, ...] | None = None
    until: int | None = None
    steps: int | None = None

    def command(self, step: int) -> str:
        """The command line that replays this run with a trace, up to `step`."""
        options = {
            "seed": self.seed,
            "nodes": self.nodes,
            "election": self.election,
            "steps": self.steps,
            "faults": None if self.faults is None else ",".join(self.faults) or "none",
            "keep": None if self.keep is None else ",".join(map(str, self.keep)) or "none",
        }
        given = " ".join(f"--{name} {value}" for name, value in options.items() if value is not None)
        return f"{command_of()} sim {given} --trace --until {step}"


@dataclass(slots=True)
class Result:
    """The outcome of a run. `events` counts the faults and rare events by name. `operations` is the number of
    client operations that have ended, successfully or not. `state` describes each node at the end."""

    options: Options
    plan: Plan
    faults: list[Fault]
    events: Counter[str]
    steps: int
    simulated_s: float
    operations: int
    state: list[str]
    violation: Violation | None = None


class Simulation:
    """One simulated run: faults strike, the cluster must recover, and the clients' history must be linearizable.
    `write(line)` gets the trace."""

    def __init__(self, options: Options, write: Callable[[str], None] | None = None) -> None:
        self.options = options
        rng = random.Random(options.seed)
        nodes = options.nodes or rng.choice([3, 3, 3, 5])
        election = options.election or rng.choice(["bully", "raft"])
        self.plan = draw_plan(random.Random(rng.getrandbits(64)), nodes, election)
        self.faults = draw_faults(random.Random(rng.getrandbits(64)), FAULTS_S, options.faults)
        self.events: Counter[str] = Counter()
        self._write = write
        self._clients_rng = random.Random(rng.getrandbits(64))
        self._undo: list[Callable[[], None]] = []  # for each active fault, the function that ends it
        self._is_healing = False  # once this is set, the remaining scheduled faults are skipped
        self.clock = Clock()
        self.cluster = Cluster(
            self.clock, self.plan, random.Random(rng.getrandbits(64)), self._count, self._trace if write else None
        )

    def _count(self, event: str) -> None:
        self.events[event] += 1
        self._trace(f"({event})")

    def _trace(self, line: str) -> None:
        if self._write is not None:
            self._write(f"{self.clock.steps:7d} {self.clock.now:10.6f} {line}")

    def run(self) -> Result:
        """Run to the end, or to the first violation."""
        violation = None
        try:
            self._strike_faults()
            if not self._is_over:
                self._settle()
                self._check_history()
                self._abandon_requests()
        except Violation as found:
            violation = found
        except InvariantError as error:
            violation = Violation(ASSERTIONS, "?", str(error))
        except Exception as error:  # an exception that leaves the loop is a bug, too
            frame = traceback.extract_tb(error.__traceback__)[-1]
            where = f"in {frame.name}, line {frame.lineno} of {Path(frame.filename).name}"
            violation = Violation(ASSERTIONS, "?", f"{type(error).__name__}: {error} ({where})")
        cluster, clock = self.cluster, self.clock
        state = [repr(cluster.hosts[name]) for name in cluster.nodes]
        return Result(
            self.options,
            self.plan,
            self.faults,
            self.events,
            clock.steps,
            clock.now,
            len(cluster.operations),
            state,
            violation,
        )

    @property
    def _is_over(self) -> bool:
        return self.options.until is not None and self.clock.steps >= self.options.until

    def _wait(self, for_s: float, condition: Callable[[], bool]) -> bool:
        """Simulate until `condition` holds, but for at most `for_s`. It is tested only every CHECK_EVERY_STEPS steps.
        Returns whether it holds, and also True if the run has reached the step `until`."""
        until, last = self.clock.now + for_s, self.options.until
        while True:
            steps = CHECK_EVERY_STEPS if last is None else min(CHECK_EVERY_STEPS, last - self.clock.steps)
            if not self.clock.run(until, steps):
                return condition() or self._is_over
            if self._is_over or condition():
                return True

    # --- faults

    def _strike_faults(self) -> None:
        keep = self.options.keep
        for number, fault in enumerate(self.faults):
            if keep is None or number in keep:
                self.clock.at(fault.at, None, self._strike, fault)
        self.clock.at(0.5, None, self.cluster.start_clients, self._clients_rng)
        steps = self.options.steps
        self._wait(FAULTS_S, lambda: steps is not None and self.clock.steps >= steps)
        self._is_healing = True

    def _strike(self, fault: Fault) -> None:
        if self._is_healing:
            return
        self.events[f"fault: {fault.kind}"] += 1
        self._trace(f"--- {fault}")
        undo = strike(fault, self.cluster)
        if undo is not None:
            self._undo.append(undo)
            self.clock.after(fault.for_s, None, self._end_fault, undo, fault.kind)

    def _end_fault(self, undo: Callable[[], None], kind: str) -> None:
        if undo in self._undo:
            self._undo.remove(undo)
            self._trace(f"--- {kind} is over")
            undo()

    # --- after the faults

    def _settle(self) -> None:
        """End all faults, and check that the cluster recovers in time: the nodes agree, a write succeeds, the watchers
        catch up, and the leases expire."""
        cluster, invariants = self.cluster, self.cluster.lease_invariants
        for name in cluster.nodes:
            node = cluster.node(name)
            if node is not None and name not in cluster.corrupted:
                invariants.check_digest(name, node)
        for undo in self._undo:
            undo()
        self._undo.clear()
        cluster.heal()
        self._trace("--- all faults are over")
        for client in cluster.clients:
            client.stop()
        for lease_client in cluster.lease_clients:
            lease_client.stop()
        self._wait(LAST_CALLS_S, lambda: all(client.pending is None for client in cluster.clients))
        if not self._wait(SETTLE_S, lambda: cluster.why_not_settled() is None):
            raise Violation(SETTLES, "the cluster", f"after {SETTLE_S:g} s {cluster.why_not_settled()}")
        replies: list[object] = []
        cluster.ask({"op": "put", "key": "last", "value": 1}, timeout_s=5.0, done=replies.append)
        if not self._wait(10.0, lambda: bool(replies)) or (replies and isinstance(replies[0], DdbError)):
            raise Violation(SETTLES, "the cluster", f"a write is answered with {replies}")
        last = cluster.history.committed
        if not self._wait(WATCHERS_S, lambda: all(watcher.received_rev >= last for watcher in cluster.watchers)):
            raise Violation(DELIVERED, "the cluster", f"{WATCHERS_S:g} s after revision {last}: {cluster.watchers}")
        for watcher in cluster.watchers:
            watcher.stop()
        if not self._wait(LEASES_END_S, lambda: not invariants.leases and not self._leased_keys()):
            left = f"the leases {sorted(invariants.leases)} and the keys {self._leased_keys()}"
            raise Violation(ENDS, "the cluster", f"{LEASES_END_S:g} s after the last keep-alive there are {left}")

    def _leased_keys(self) -> list[str]:
        tables = [node.engine.replica.machine.table for node in self.cluster.running]
        return [key for table in tables for key, _ in table.rows(LEASED, LEASED + "\uffff")]

    def _abandon_requests(self) -> None:
        """Let clients hang up before their replies. The node must free their watches, and go idle (host.py)."""
        cluster = self.cluster
        name = cluster.nodes[self.options.seed % len(cluster.nodes)]
        for is_paused in (False, True):  # after a pause, the node sees a request and its end together
            if is_paused:
                cluster.hosts[name].pause()
            for request in ABANDONED:
                channel = SimLoop(cluster.hosts["operator"]).connect((name, PORT))
                channel.send(wire.frame(strict_json.encode(request)))
                channel.on_open = channel.close_when_flushed
            self._wait(0.01, lambda: False)
        cluster.hosts[name].resume()
        self._wait(0.01, lambda: False)
        if not self._wait(WATCHERS_S, lambda: not any(node.service.watchers.count for node in cluster.running)):
            raise Violation(FREED, "the cluster", f"a watch is still open after {WATCHERS_S:g} s")

    def _check_history(self) -> None:
        clients = self.cluster.clients
        history = [*self.cluster.operations, *(c.pending for c in clients if c.pending is not None)]
        verdict = check(history, configurations_max=CONFIGURATIONS_MAX)
        if verdict.linearizable is None:
            self._count("history too hard to judge")
        if verdict.linearizable is False or verdict.contradictions:
            evidence = [*filter(None, [verdict.counterexample]), *verdict.contradictions[:3]]
            raise Violation(LINEARIZABLE, "the clients", " ".join(map(str, evidence)))


def run(options: Options, write: Callable[[str], None] | None = None) -> Result:
    """Simulate, without the log messages of the production code. `write(line)` gets the trace."""
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    collects = gc.isenabled()
    gc.disable()  # for speed; a run is too short to pile up much garbage
    try:
        simulation = Simulation(options, write)
        result = simulation.run()
        # The garbage collector can't see through SQLite's callbacks, so one open connection keeps the whole run alive.
        for host in simulation.cluster.hosts.values():
            host.disk.wipe()
        return result
    finally:
        logging.disable(level)
        if collects:
            gc.enable()


def minimize(options: Options, progress: Callable[[str], None]) -> Options:
    """Return options with as few faults as this search can find that still break the same invariant (delta debugging,
    Zeller and Hildebrandt 2002)."""
    first = run(options)
    if first.violation is None:
        return options
    keep = list(options.keep if options.keep is not None else range(len(first.faults)))
    keep = [number for number in keep if first.faults[number].at <= first.simulated_s]
    size = max(1, len(keep) // 2)
    while True:
        position = 0
        while position < len(keep):
            fewer = keep[:position] + keep[position + size :]
            found = run(replace(options, keep=tuple(fewer))).violation
            if found is not None and found.invariant == first.violation.invariant:
                keep = fewer
                progress(f"{plural(len(keep), 'fault')} left")
            else:
                position += size
        if size == 1:
            return replace(options, keep=tuple(keep))
        size //= 2
