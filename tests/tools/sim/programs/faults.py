"""The lasting conditions of a run, and its faults.

A call must succeed if a majority served and there was time. So each fault notes a `Trouble`: the span in which it may
keep clients from being served. `Conditions.request_s` says how much time a request needs outside of those.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from tests.support.simulated import SimulatedPrograms

FAULTS_S = 12.0  # the usual span in which faults begin
LEAVE_S = 2.0  # for the cluster to replace a silent leader, and for a client to leave a silent node
RESTART_S = 1.5  # for nodes to find each other again
SLOW_FSYNC_S = 2.0
OF_NODES = ("kill", "power", "pause", "isolate", "transfer", "slow disks", "outage")
OF_PROGRAMS = ("pause program", "hold requests", "hold replies", "drop packets", "reset")
LATE_BYTES = "late bytes"  # this one aims at the moment of a call


def set_fsync(sim: SimulatedPrograms, fsync_s: float) -> None:
    for node in sim.cluster.nodes:
        sim.cluster.hosts[node].fsync_s = fsync_s


@dataclass(frozen=True)
class Conditions:
    """How far and how slow everything is. A speed of 0 means no limit."""

    round_trip_s: float = 0.0
    members_round_trip_s: float = 0.0
    line_bytes_per_s: float = 0
    members_bytes_per_s: float = 0
    fsync_s: float = 0.001

    def apply(self, sim: SimulatedPrograms, programs: list[str]) -> None:
        for node in sim.cluster.nodes:
            sim.set_round_trip(node, self.members_round_trip_s)
        set_fsync(sim, self.fsync_s)
        sim.cluster.network.bytes_per_s = dict.fromkeys(sim.links, self.members_bytes_per_s)
        for name in programs:
            sim.line(name).bytes_per_s = self.line_bytes_per_s
            sim.set_round_trip(name, self.round_trip_s)

    @property
    def commit_s(self) -> float:
        """How long the cluster may take for a write: it is passed to the leader, and waits for the save before it."""
        return 2 * self.members_round_trip_s + 2.5 * self.fsync_s

    def request_s(self, size: int = 0) -> float:
        """Enough time to connect, open a session, and have `size` bytes written, with a pause between attempts."""
        speeds = [speed for speed in (self.line_bytes_per_s, self.members_bytes_per_s) if speed]
        return 0.8 + 6 * self.round_trip_s + 2 * self.commit_s + sum(2 * size / speed for speed in speeds)


@dataclass(frozen=True)
class Scenario:
    """The conditions and the `kinds` of faults of a run, and how careless its programs are."""

    conditions: Conditions = Conditions()
    kinds: tuple[str, ...] = ()
    cancels: bool = False  # programs cancel some steps
    closes: bool = False  # they may close their client right after an error
    timeouts_s: tuple[float, ...] = (5.0, 5.0, 30.0)  # each has one of these
    discovering: float = 0.6  # the share that finds the leader; the others know only the followers

    @staticmethod
    def draw(rng: random.Random) -> Scenario:
        conditions = Conditions(
            round_trip_s=rng.choice([0.0, 0.0, 0.05, 0.3, 0.5]),
            members_round_trip_s=rng.choice([0.0, 0.0, 0.0, 0.05, 0.3]),
            line_bytes_per_s=rng.choice([0, 0, 125_000, 1_250_000]),
            members_bytes_per_s=rng.choice([0, 0, 0, 1_250_000]),
            fsync_s=rng.choice([0.001, 0.001, 0.001, 0.001, 0.1, 1.1]),
        )
        kinds = rng.sample([*OF_NODES, *OF_PROGRAMS, LATE_BYTES], rng.choice([1, 2, 2, 3, 4]))
        timeouts_s = rng.choice([(5.0, 5.0, 30.0), (5.0, 5.0, 30.0), (1.0, 5.0)])
        return Scenario(conditions, tuple(kinds), rng.random() < 0.5, rng.random() < 0.5, timeouts_s)


@dataclass(frozen=True)
class Trouble:
    """A fault of the `kind` hits one `program`, or all. It may keep them from being served until `served_at`, and may
    break their connections until `over_at`, which is a while after it ends."""

    kind: str
    program: str | None
    began_at: float
    ends_at: float
    served_at: float
    over_at: float
    nodes: tuple[str, ...] = ()  # that it hits


class Faults:
    """Injects the faults of a scenario during the next `span_s`. Only an outage takes a majority of the nodes away."""

    def __init__(
        self, sim: SimulatedPrograms, rng: random.Random, scenario: Scenario, programs: list[str], span_s: float
    ) -> None:
        conditions, kinds = scenario.conditions, scenario.kinds
        self.troubles: list[Trouble] = []
        self._sim = sim
        self._rng = rng
        self._programs = programs
        self._kinds = kinds
        self._conditions = conditions
        self._end_at = sim.now + span_s
        self._failover_s = LEAVE_S + 2 * conditions.commit_s + conditions.round_trip_s
        for group in (OF_NODES, OF_PROGRAMS):
            if chosen := [kind for kind in kinds if kind in group]:
                sim.clock.after(rng.uniform(0, min(5, span_s)), None, self._inject, chosen)

    @property
    def over_at(self) -> float:
        return max([self._end_at, *(trouble.over_at for trouble in self.troubles)])

    def before_step(self, name: str) -> None:
        """Perhaps hold the next request of the program `name` for a moment, and perhaps break its connection then."""
        sim, rng = self._sim, self._rng
        if LATE_BYTES in self._kinds and rng.random() < 0.4:
            lasts_s = rng.choice([0.05, 0.15, 0.15, 0.5]) + 3 * self._conditions.round_trip_s * rng.random()
            sim.line(name).hold(lasts_s)
            if rng.random() < 0.5:
                sim.clock.after(0.001, None, sim.line(name).break_off)
            ends_at = sim.now + lasts_s
            self.troubles.append(Trouble(LATE_BYTES, name, sim.now, ends_at, ends_at, ends_at + LEAVE_S))

    def restart_all(self, down_s: float) -> Trouble:
        """Kill all nodes now, and start them again `down_s` later."""
        sim = self._sim
        for node in sim.cluster.nodes:
            sim.kill(node, restart_s=down_s)
        served_at = sim.now + down_s + RESTART_S + LEAVE_S + 2 * self._conditions.commit_s
        self.troubles.append(Trouble("outage", None, sim.now, sim.now + down_s, served_at, served_at))
        return self.troubles[-1]

    def _inject(self, kinds: list[str]) -> None:
        if self._sim.now < self._end_at:
            kind = self._rng.choice(kinds)
            trouble = self._hit_nodes(kind) if kind in OF_NODES else self._hit_program(kind)
            self.troubles.append(trouble)
            rest_at = trouble.over_at if kind in OF_NODES else trouble.served_at - LEAVE_S
            self._sim.clock.at(max(rest_at, self._sim.now) + self._rng.uniform(0.1, 3), None, self._inject, kinds)

    def _hit_nodes(self, kind: str) -> Trouble:
        sim, rng = self._sim, self._rng
        node = sim.cluster.victim(rng.random())
        lasts_s = rng.choice([0.3, 1.3, 4.0])
        served_at = sim.now + self._failover_s
        nodes = [node]
        if kind in ("kill", "power"):
            sim.kill(node, kind == "power", restart_s=lasts_s)
        elif kind == "pause":
            sim.pause(node, lasts_s)
        elif kind == "isolate":
            sim.clock.after(lasts_s, None, sim.cluster.network.unblock, sim.cut_off(node))
        elif kind == "transfer":
            sim.cluster.ask({"op": "transfer", "to": node})
        elif kind == "slow disks":
            lasts_s = 4.0
            served_at += lasts_s + 2 * SLOW_FSYNC_S
            nodes = sim.cluster.nodes
            set_fsync(sim, SLOW_FSYNC_S)
            sim.clock.after(lasts_s, None, set_fsync, sim, self._conditions.fsync_s)
        else:
            lasts_s = rng.choice([2.0, 7.0, 12.0])
            served_at += lasts_s + RESTART_S
            is_paused = rng.random() < 0.5
            nodes = sim.cluster.nodes_from(rng.random())[: rng.choice([2, 3])]
            for node in nodes:
                sim.pause(node, lasts_s) if is_paused else sim.kill(node, restart_s=lasts_s)
        ends_at = sim.now + lasts_s
        over_at = max(served_at, ends_at + RESTART_S + self._failover_s)
        return Trouble(kind, None, sim.now, ends_at, served_at, over_at, tuple(nodes))

    def _hit_program(self, kind: str) -> Trouble:
        sim, rng, network = self._sim, self._rng, self._sim.cluster.network
        name = rng.choice(self._programs)
        lasts_s = rng.choice([0.3, 1.3, 3.0, 8.0])
        served_at = sim.now + min(lasts_s, 3 * LEAVE_S)  # each node may have a connection that is held
        if kind == "pause program":
            if sim.cluster.hosts[name].paused:
                lasts_s = 0.0
            else:
                sim.pause(name, lasts_s)
            served_at = sim.now + lasts_s
        elif kind == "hold requests":
            sim.line(name).hold(lasts_s, "up")
        elif kind == "hold replies":
            sim.line(name).hold(lasts_s, "down")
        elif kind == "drop packets":
            links = [(name, sim.cluster.victim(rng.random()))]
            network.block(links)
            sim.clock.after(lasts_s, None, network.unblock, links)
        else:
            served_at = sim.now
            for node in sim.cluster.nodes:
                network.reset(name, node)
        return Trouble(kind, name, sim.now, sim.now + lasts_s, served_at, sim.now + lasts_s + LEAVE_S)
