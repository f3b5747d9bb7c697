"""A simulated cluster that has formed already, and raw connections to its nodes."""

from __future__ import annotations

from typing import Any

from ddb import wire
from ddb.sim.host import PORT, Host, SimLoop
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
        self._channel.on_payload = lambda payload: self.replies.append(wire.decode(payload))

    def _over(self) -> None:
        self.closed = True

    def send(self, *requests: Reply) -> None:
        """Send all `requests` at once."""
        self._channel.send(b"".join(wire.frame(wire.encode(request)) for request in requests))
        self._channel.flush()


class Healthy(Simulated):
    """Nodes that agree. `first` leads, `follower` and `other` follow."""

    def __init__(self, seed: int = 1, nodes: int = 3, **plan: Any) -> None:
        super().__init__(nodes, seed, **{"expect": 3 if nodes == 4 else nodes, **plan})
        self.client = self.cluster._host("client")
        self.settle()

    def settle(self) -> None:
        """Wait until all nodes agree, and note who leads."""
        super().settle()
        self.first = self.leader
        if len(self.followers) > 1:
            self.follower, self.other = self.followers[:2]

    def pipe(self, to: str) -> Pipe:
        pipe = Pipe(self.client, to)
        self.run(0.01)
        return pipe

    def send(self, at: str, **request: Any) -> Pipe:
        """Send one request on a new connection, and don't wait."""
        pipe = self.pipe(at)
        pipe.send(request)
        return pipe

    def ask(self, at: str, **request: Any) -> Reply:
        """The reply of the node `at` to one request."""
        pipe = self.send(at, **request)
        self.wait(lambda: pipe.replies)
        return pipe.replies[0]

    def insist(self, at: str, **request: Any) -> Reply:
        """Repeat a request until its reply settles it. Returns that reply without the leader's address."""
        until_s = self.clock.now + 30.0
        while (reply := self.ask(at, **request)).get("error") in TRY_AGAIN:
            assert self.clock.now < until_s, reply
        return {name: value for name, value in reply.items() if name != "leader"}

    def kill(self, *names: str) -> None:
        """kill -9. The programs stay down until `start`."""
        for name in names:
            self.cluster.hosts[name].die(power=False)

    def start(self, *names: str) -> None:
        """Start programs that were killed."""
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
        """Wait until another node than `former` leads, and return its name."""
        self.wait(lambda: self.cluster.leader not in (None, former) and self.raft(self.leader).has_committed_in_term)
        return self.leader

    @property
    def running(self) -> list[str]:
        """The names of the nodes that run."""
        return [name for name in self.cluster.nodes if self.cluster.node(name)]
