"""A simulated cluster with no random faults, for tests that control exactly what happens and when.

`Simulated` provides the nodes. `SimulatedPrograms` adds programs that use the real asyncio client, `ddb.aio`:

    with SimulatedPrograms() as sim:                # three nodes that have agreed on a leader

        async def hold():
            async with sim.connect() as db, db.lock("printer", ttl_s=5):
                await asyncio.sleep(60)             # simulated seconds

        async def main():
            holder = sim.start(hold(), on="other")  # a program on its own host
            await asyncio.sleep(1)
            sim.pause("other", for_s=10)            # like SIGSTOP; this also works for nodes
            began_at = sim.now
            async with sim.connect(exactly_once=True) as db, db.lock("printer"):
                assert sim.now - began_at < 6
            with pytest.raises(aio.LockLost):
                await sim.result(holder)

        sim.play(main())                            # runs on the host "main"

To inject other faults, use `set_round_trip`, `line`, `kill` or `cut_off`. You can also use `cluster`, its `network` or
its `hosts` directly, as in `sim.cluster.hosts["n1"].fsync_s = 1.1`.

Never call `run`, `wait` or `settle` from inside a program; await `until` instead. Inside the `with` block, the client's
modules read the simulated clock, so no real client may be running in the same process.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

from ddb import aio
from ddb.config import Bounds, CheckpointPolicy, Timing
from ddb.node import Node
from ddb.protocol.messages import Configuration
from ddb.raft import Raft
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.cluster import Cluster, Plan, RegistryProgram
from ddb.tools.sim.host import PORT
from tests.support.sim_loop import SimEventLoop, simulated_library
from tests.support.sim_sockets import Line

PLAN = Plan(
    nodes=3, election="bully", clients=0, keys=0, pace_s=1.0, expect=1, timing=Timing(), bounds=Bounds(),
    policy=CheckpointPolicy(), segment_bytes_max=1 << 20, replace_after_s=5.0, skew=False,
)  # fmt: skip
CALM = Timing(tick_s=0.1, heartbeat_s=0.2)
"""Timing with fewer ticks, which cuts the CPU time per simulated second from 20 ms to about a third of that."""
WITHIN_PROGRAM = "a program lets time pass with `await asyncio.sleep(…)` or `await sim.until(…)`"


class Simulated:
    """A registry and nodes, all of which start at time 0. `plan` overrides the settings in PLAN."""

    is_traced = False  # whether to collect the output of `ddb sim --trace` in `trace`

    def __init__(self, nodes: int = 3, seed: int = 1, **plan: Any) -> None:
        self.clock = Clock()
        self.events = Counter[str]()
        self.trace: list[str] = []
        self.cluster = Cluster(
            self.clock, replace(PLAN, nodes=nodes, **plan), random.Random(seed),
            lambda event: self.events.update([event]), self.trace.append if self.is_traced else None,
        )  # fmt: skip

    def run(self, for_s: float) -> None:
        """Run the simulation for `for_s` seconds."""
        assert asyncio._get_running_loop() is None, WITHIN_PROGRAM
        self.clock.run(self.clock.now + for_s, 1 << 40)

    def wait(self, condition: Callable[[], Any], within_s: float = 30.0) -> float:
        """Run the simulation until `condition` holds, and return the simulated time that this took."""
        assert asyncio._get_running_loop() is None, WITHIN_PROGRAM
        begun_s = self.clock.now
        while not condition():
            assert self.clock.step(begun_s + within_s), f"not within {within_s} s: {self.config}"
        return self.clock.now - begun_s

    def settle(self) -> None:
        """Wait until all nodes agree."""
        self.wait(lambda: self.cluster.why_not_settled() is None)

    def put(self, at: str, key: str = "k") -> dict[str, Any]:
        """Write `key` through the node `at`, and return the reply."""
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
        """The leader's latest configuration, or an empty one if there is no leader."""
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

    def cut_off(self, *names: str) -> list[tuple[str, str]]:
        """Block all links between `names` and the other nodes. Return the links, for `cluster.network.unblock`."""
        others = [name for name in self.cluster.nodes if name not in names]
        links = [link for a in names for b in others for link in ((a, b), (b, a))]
        self.cluster.network.block(links)
        return links

    def pause(self, name: str, for_s: float) -> None:
        """Pause the node or program on the host `name` for `for_s` seconds. Its connections stay open."""
        host = self.cluster.hosts[name]
        host.pause()
        self.clock.after(for_s, None, host.resume)


class SimulatedPrograms(Simulated):
    """A cluster whose nodes are in agreement, plus hosts for client programs.

    Exiting the `with` block kills the programs, and fails the test if asyncio would have logged an error for any of
    them.
    """

    def __init__(self, nodes: int = 3, seed: int = 1, **plan: Any) -> None:
        super().__init__(nodes, seed, **{"expect": nodes, **plan})
        self.loops: dict[str, SimEventLoop] = {}
        self._seed = seed
        self._exit = contextlib.ExitStack()

    def __enter__(self) -> SimulatedPrograms:
        self.settle()
        self._exit.enter_context(simulated_library(self.clock, random.Random(self._seed)))
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        errors = [error for loop in self.loops.values() for error in loop.errors]
        self._exit.close()
        assert kind is not None or not errors, errors

    @property
    def now(self) -> float:
        return self.clock.now

    def address(self, node: str) -> str:
        return f"{node}:{PORT}"

    def connect(self, *nodes: str, **options: Any) -> aio.Client:
        """Return a client for the given `nodes`, or for all nodes by default."""
        return aio.connect([self.address(node) for node in nodes or self.cluster.nodes], **options)

    def loop(self, name: str = "main") -> SimEventLoop:
        """Return the event loop of the host `name`, creating the host on first use."""
        if name not in self.loops:
            self.loops[name] = SimEventLoop(self.cluster._host(name))
            self._exit.callback(self.loops[name].close)
        return self.loops[name]

    def start(self, work: Coroutine[Any, Any, Any], on: str = "main") -> asyncio.Task[Any]:
        """Start `work` on the host `on`."""
        return self.loop(on).create_task(work)

    def play(self, work: Coroutine[Any, Any, Any], on: str = "main", within_s: float = 600.0) -> Any:
        """Run the simulation until `work` finishes. Return its result, or raise its exception."""
        task = self.start(work, on)
        self.wait(task.done, within_s)
        return task.result()

    async def until(self, condition: Callable[[], Any], within_s: float = 60.0) -> None:
        """Wait until `condition` holds, polling every 10 ms. For use inside a program."""
        end_at = self.now + within_s
        while not condition():
            assert self.now < end_at, f"not within {within_s} s"
            await asyncio.sleep(0.01)

    async def result(self, task: asyncio.Task[Any], within_s: float = 60.0) -> Any:
        """Wait for a `task` that runs on another host, and return its result. For use inside a program."""
        await self.until(task.done, within_s)
        return task.result()

    def set_round_trip(self, name: str, round_trip_s: float) -> None:
        """Set the round-trip time between the host `name` and every node."""
        for node in self.cluster.nodes:
            if node != name:
                self.cluster.network.slow |= {(name, node): round_trip_s / 2, (node, name): round_trip_s / 2}

    def line(self, name: str = "main") -> Line:
        """Return the network link of a program's host.

        Use it to limit bandwidth (`bytes_per_s`) or `hold` data back.
        """
        return self.loop(name).line

    def kill(self, name: str, power: bool = False, restart_s: float = 1e9) -> None:
        """Kill a program or a node. A node restarts after `restart_s` seconds.

        With `power`, simulate a power failure, so that peers aren't told that its connections have closed.
        """
        if name in self.loops:
            self.loops[name].kill(power)
        else:
            self.cluster.kill(name, power, restart_s)
