"""A simulated cluster without random faults, for tests that say what happens when."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from ddb.config import Bounds, CheckpointPolicy, Timing
from ddb.messages import Configuration
from ddb.node import Node
from ddb.raft import Raft
from ddb.sim.clock import Clock
from ddb.sim.cluster import Cluster, Plan, RegistryProgram

PLAN = Plan(
    nodes=3, election="bully", clients=0, keys=0, pace_s=1.0, expect=1, timing=Timing(), bounds=Bounds(),
    policy=CheckpointPolicy(), segment_bytes_max=1 << 20, replace_after_s=5.0, skew=False,
)  # fmt: skip


class Simulated:
    """A registry and nodes, which all start at 0 s. `plan` overrides the settings in PLAN."""

    def __init__(self, nodes: int = 3, seed: int = 1, **plan: Any) -> None:
        self.clock = Clock()
        self.events = Counter[str]()
        self.trace: list[str] = []
        self.cluster = Cluster(
            self.clock, replace(PLAN, nodes=nodes, **plan), random.Random(seed),
            lambda event: self.events.update([event]), self.trace.append,
        )  # fmt: skip

    def run(self, for_s: float) -> None:
        """Let simulated time pass."""
        self.clock.run(self.clock.now + for_s, 1 << 40)

    def wait(self, condition: Callable[[], Any], within_s: float = 30.0) -> float:
        """Let time pass until `condition` holds. Returns how long that took."""
        begun_s = self.clock.now
        while not condition():
            assert self.clock.step(begun_s + within_s), f"not within {within_s} s: {self.config}"
        return self.clock.now - begun_s

    def settle(self) -> None:
        """Wait until all nodes agree."""
        self.wait(lambda: self.cluster.why_not_settled() is None)

    def put(self, at: str, key: str = "k") -> dict[str, Any]:
        """Have the node `at` write, and return its reply."""
        replies = list[Any]()
        self.cluster.ask({"op": "put", "key": key, "value": 1}, at=at, done=replies.append)
        self.wait(lambda: replies)
        assert isinstance(replies[0], dict), replies[0]
        return replies[0]

    def node(self, name: str) -> Node:
        node = self.cluster.node(name)
        assert node is not None
        return node

    def raft(self, name: str) -> Raft:
        return self.node(name).engine.replica.raft

    @property
    def leader(self) -> str:
        leader = self.cluster.leader
        assert leader is not None
        return leader

    @property
    def followers(self) -> list[str]:
        return [name for name in self.cluster.nodes if name != self.leader]

    @property
    def registry(self) -> RegistryProgram:
        program = self.cluster.hosts["registry"].program
        assert isinstance(program, RegistryProgram)
        return program

    @property
    def config(self) -> Configuration:
        """The newest configuration of the leader. It is empty while there is no leader."""
        return self.raft(self.leader).config if self.cluster.leader else Configuration("none")

    @property
    def voters(self) -> str:
        """The names of the voters."""
        return " ".join(sorted(m.name for m in self.config.members if m.voter))

    @property
    def learners(self) -> str:
        """The names of the learners."""
        return " ".join(sorted(m.name for m in self.config.members if not m.voter))

    @property
    def links(self) -> list[tuple[str, str]]:
        """All links between the nodes."""
        return [(a, b) for a in self.cluster.nodes for b in self.cluster.nodes if a != b]

    def cut_off(self, *names: str) -> None:
        """Block all links between `names` and the other nodes."""
        others = [name for name in self.cluster.nodes if name not in names]
        self.cluster.network.block([link for a in names for b in others for link in ((a, b), (b, a))])
