"""A simulated cluster that has already formed, and raw client connections to its nodes."""

from __future__ import annotations

from typing import Any

from ddb import strict_json, wire
from ddb.tools.sim.host import PORT, Host, SimLoop
from ddb.tools.verify import hostile_values
from tests.support.simulated import Simulated

Reply = dict[str, Any]
TRY_AGAIN = ("no_leader", "not_leader", "timeout", "overloaded", "shutting_down")


class Pipe:
    """A client's connection to one node."""

    def __init__(self, host: Host, to: str) -> None:
        self.replies: list[Reply] = []
        self.closed = False
        self._channel = SimLoop(host).connect((to, PORT))
        self._channel.on_close = self._over
        self._channel.on_payload = lambda payload: self.replies.append(strict_json.decode(payload))

    def _over(self) -> None:
        self.closed = True

    def send(self, *requests: Reply) -> None:
        """Send all `requests` in a single write."""
        self._channel.send(b"".join(wire.frame(strict_json.encode(request)) for request in requests))
        self._channel.flush()


class Healthy(Simulated):
    """A cluster whose nodes are in agreement. `first` is the leader, and `follower` and `other` are followers."""

    def __init__(self, seed: int = 1, nodes: int = 3, **plan: Any) -> None:
        super().__init__(nodes, seed, **{"expect": 3 if nodes == 4 else nodes, **plan})
        self.client = self.cluster._host("client")
        # With four nodes, only three vote and the fourth is a spare.
        self.wait(lambda: len(self.config.members) == nodes and len(self.config.voters) % 2)
        self.settle()

    def settle(self) -> None:
        """Wait until all nodes agree, then record the leader and the followers."""
        super().settle()
        self.first = self.leader
        if len(self.followers) > 1:
            self.follower, self.other = self.followers[:2]

    def pipe(self, to: str) -> Pipe:
        pipe = Pipe(self.client, to)
        self.run(0.01)
        return pipe

    def send(self, at: str, **request: Any) -> Pipe:
        """Send one request on a new connection, and return the connection without waiting for the reply."""
        pipe = self.pipe(at)
        pipe.send(request)
        return pipe

    def ask(self, at: str, **request: Any) -> Reply:
        """Send one request to the node `at` and return its reply."""
        pipe = self.send(at, **request)
        self.wait(lambda: pipe.replies)
        return pipe.replies[0]

    def insist(self, at: str, **request: Any) -> Reply:
        """Retry a request until the reply isn't a transient error. Return that reply without the leader's address."""
        until_s = self.clock.now + 30.0
        while (reply := self.ask(at, **request)).get("error") in TRY_AGAIN:
            assert self.clock.now < until_s, reply
        return {name: value for name, value in reply.items() if name != "leader"}

    def kill(self, *names: str) -> None:
        """Kill the named servers, as SIGKILL would. They stay down until `start` is called."""
        for name in names:
            self.cluster.hosts[name].die(power=False)

    def start(self, *names: str) -> None:
        """Restart the named servers after `kill`, and wait until they are running."""
        for name in names:
            self.cluster.hosts[name].start()
        self.wait(lambda: all(self.cluster.hosts[name].program for name in names))

    def join(self) -> str:
        """Start a new node, and return its name."""
        count = len(self.cluster.nodes)
        self.wait(lambda: self.cluster.registry_knows)
        self.cluster.join()
        name = self.cluster.nodes[count]
        self.wait(lambda: self.cluster.node(name))
        return name

    def next_leader(self, former: str) -> str:
        """Wait until a node other than `former` is the leader and has committed in its term. Return its name."""
        self.wait(lambda: self.cluster.leader not in (None, former) and self.raft(self.leader).has_committed_in_term)
        return self.leader

    def fill(self, count: int, prefix: str = "fill/", value: object = "v") -> None:
        """Write `count` keys through the leader."""
        pipe = self.pipe(self.leader)
        pipe.send(*({"op": "put", "key": f"{prefix}{n:04}", "value": value} for n in range(count)))
        self.wait(lambda: len(pipe.replies) == count)
        assert all(reply["ok"] for reply in pipe.replies)

    def rows(self, at: str, prefix: str = "") -> dict[str, Reply]:
        """Return the items in the local store of the node `at`, indexed by key."""
        reply = self.ask(at, op="scan", prefix=prefix, read="stale", limit=10_000)
        assert not reply["more"]
        return {item["key"]: item for item in reply["items"]}

    def member(self, name: str) -> Reply:
        """Return the entry for `name` in the leader's member list."""
        (found,) = [one for one in self.ask(self.leader, op="members")["members"] if one["name"] == name]
        return found

    @property
    def running(self) -> list[str]:
        """The names of the running nodes."""
        return [name for name in self.cluster.nodes if self.cluster.node(name)]


class Writes:
    """Runs one client per node.

    Each client puts a new key every `every_s` seconds, until `end` or `check` is called.
    """

    def __init__(self, sim: Healthy, every_s: float = 0.1) -> None:
        self._sim = sim
        self._every_s = every_s
        self._pipes: dict[str, tuple[Pipe, list[Reply]]] = {}  # each node's connection and the requests sent on it
        self._all: list[tuple[Pipe, list[Reply]]] = []
        self._count = 0
        self._has_ended = False
        self._write()

    def _write(self) -> None:
        if self._has_ended:
            return
        for name in self._sim.running:
            if name not in self._pipes or self._pipes[name][0].closed:
                self._pipes[name] = Pipe(self._sim.client, name), []
                self._all.append(self._pipes[name])
                continue
            self._count += 1
            key = f"load/{self._count}/{hostile_values.KEYS[self._count % len(hostile_values.KEYS)]}"
            pipe, sent = self._pipes[name]
            sent.append({"op": "put", "key": key, "value": hostile_values.marked("value", self._count)})
            pipe.send(sent[-1])
        self._sim.clock.after(self._every_s, None, self._write)

    @property
    def replies(self) -> list[Reply]:
        """All replies received so far."""
        return [reply for pipe, _ in self._all for reply in pipe.replies]

    def go_on(self, count: int = 10) -> None:
        """Wait until `count` writes that start after this call have been acknowledged."""
        before = {id(pipe): len(sent) for pipe, sent in self._all}
        for _ in range(300):
            self._sim.run(0.1)
            if sum(reply["ok"] for pipe, _ in self._all for reply in pipe.replies[before.get(id(pipe), 0) :]) >= count:
                return
        raise AssertionError("the writes don't go on")

    def end(self) -> None:
        """Stop writing, and wait for the outstanding replies."""
        self._has_ended = True
        self._sim.wait(lambda: all(pipe.closed or len(pipe.replies) == len(sent) for pipe, sent in self._all))

    def check(self) -> None:
        """Stop writing, then check that every running node has applied each acknowledged write exactly once.

        Also check that no node has applied a rejected write.
        """
        self.end()
        sim = self._sim
        sim.wait(lambda: sim.cluster.leader and sim.raft(sim.leader).has_committed_in_term)
        commit = sim.raft(sim.leader).commit
        for name in sim.running:
            sim.wait(lambda name=name: sim.node(name).engine.replica.machine.applied >= commit)
            rows = sim.rows(name, "load/")
            for pipe, sent in self._all:
                for put, reply in zip(sent, pipe.replies):
                    row = rows.get(put["key"], {})
                    if reply["ok"]:
                        assert (row["value"], row["rev"], row["version"]) == (put["value"], reply["rev"], 1), name
                    else:
                        assert reply["error"] == "timeout" or not row, (name, reply, row)
