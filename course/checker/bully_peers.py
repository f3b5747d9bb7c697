"""Fake peers that speak the protocol of version 3.0, which has a log but no terms or votes."""

from collections.abc import Sequence
from typing import ClassVar

from course.checker.cluster import put
from course.checker.peers import KEY, Filter, Peer, Peers, nothing
from course.checker.story import Message, setup, show


class BullyPeers(Peers):
    """Impersonates n1 and n3. The real node is n2, which follows while n3 is alive and leads otherwise."""

    node = "n2"
    requests: ClassVar = {"alive": {}, "append": {"leader": str, "start": int, "entries": list, "committed": int}}
    replies: ClassVar = {"append": {"length": int}, "status": {"role": str, "last": int, "commit": int}}

    def __enter__(self) -> BullyPeers:
        self.hear(lambda request: request["op"] == "alive", "n3")
        return super().__enter__()

    def answer(self, peer: Peer, request: Message) -> Message:
        """Return the reply that a correct peer would give."""
        if request["op"] == "append" and request["start"] <= len(peer.log):
            peer.log[request["start"] :] = request["entries"]
            peer.leader, peer.committed = request["leader"], min(request["committed"], len(peer.log))
        return {"ok": True, "length": len(peer.log)}

    def heartbeat_to(self, peer: Peer) -> Message:
        """Return an `alive`, which a peer hears whenever it counts as running."""
        return {"op": "alive"}

    def describe(self, receiver: str, request: Message, reply: Message | None) -> str | None:
        """Describe a request between nodes and its reply. Return None if they aren't worth including in the story."""
        if request["op"] == "alive" or (reply is None and receiver != self.node and not request["entries"]):
            return None
        values = [entry.get("value", entry.get("op")) for entry in request["entries"]]
        news = f"the writes {show(values)}" if values else "a heartbeat"
        before = f" after entry {request['start']}" if request["start"] else ""
        words = (
            f"{request['leader']}, as leader, sent {receiver} {news}{before}, with {request['committed']} committed."
        )
        if reply is None:
            return f"{words}\n{f'{receiver} did not accept it.' if receiver == self.node else 'The message was lost.'}"
        return f"{words}\n{receiver} replied that its log had length {reply['length']}."

    def append(self, log: Sequence[str], start: int = 0, committed: int = 0) -> Message:
        """Send n3's log from `start` onward, with n3 as the leader. `log` lists the values that its entries write."""
        self.hear(lambda request: request["op"] == "alive", "n3")
        return self.send(append("n3", log, start, committed))

    @setup()
    def elect(self, n1: Filter = nothing, n3: Filter = nothing) -> None:
        """Make n3 appear dead, and wait until the node becomes the leader.

        The filters `n1` and `n3` decide which of the node's requests reach each peer.
        """
        self.tell("n3 stopped responding.")
        self.hear(n1, "n1")
        self.hear(lambda request: request["op"] == "append" and n3(request), "n3")
        self.wait(
            lambda: self.status()["role"] == "leader",
            "No node with a higher name answered, but n2 did not become the leader.",
        )
        self.tell("n2 became the leader.")


def append(leader: str, log: Sequence[str], start: int = 0, committed: int = 0) -> Message:
    """Build the `append` request in which a leader sends its log from `start` onward."""
    entries = [put(KEY, value) for value in log[start:]]
    return {"op": "append", "leader": leader, "start": start, "entries": entries, "committed": committed}
