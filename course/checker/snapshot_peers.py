"""Fake peers that support snapshots, for versions 3.4 and later.

Each of their entries increments a counter, so the count reveals whether an entry was skipped or applied twice.
"""

from collections.abc import Sequence

from course.checker.clients import COUNTER
from course.checker.cluster import incr
from course.checker.differences import difference
from course.checker.peers import Filter, everything, nothing
from course.checker.processes import NAMES
from course.checker.raft_messages import configured_by
from course.checker.raft_peers import RaftPeersAndDisk, Terms
from course.checker.story import Blocked, Message, Wrong, setup, show


class SnapshotPeers(RaftPeersAndDisk):
    """Impersonates n1 and n2, and exchanges snapshots with the real node, n3."""

    def knows(self, request: Message) -> bool:
        """Return whether the fake peers handle this kind of request.

        Here, a nonstandard `install` is malformed.
        """
        return request.get("op") in list(self.requests)

    def command_of(self, number: int, term: int) -> Message:
        """Return the command for an entry in a fake leader's log."""
        return incr(COUNTER)

    def base(self) -> int:
        """Return the number of entries that the node's snapshot covers."""
        status = self.status()
        if type(status.get("base")) is not int:
            flaw = difference({"log": {"base": int}}, status, allows_more=True)
            raise Blocked(f"{self.node}'s `status` has no valid `base`. {flaw}\n{show(status.get('log'))}")
        return int(status["base"])

    @setup()
    def take_snapshot(self) -> None:
        """Ask the node to take a snapshot, and check that the snapshot covers every committed entry."""
        request, committed = {"op": "snapshot"}, int(self.status()["commit"])

        def is_taken() -> bool:
            reply = self.call(self.node, request) or {}
            self.status()  # refresh the logs, so that this step's diagram shows the snapshot
            self.story.tell_of_client(self.node, request, reply)
            if not reply.get("ok"):
                raise Blocked(f"{self.node} should have taken a snapshot and replied with `ok`.")
            return self.base() >= committed

        if not self.settle(is_taken):
            raise Wrong(
                f"{self.node}'s snapshot should cover all {committed} committed entries, "
                f"but its `status` reported a `base` of {self.base()}."
            )

    def install_request(self, leader: str, term: int, log: Terms, sessions: Sequence[object] = ()) -> Message:
        """Build the `install` request in which a fake leader sends a snapshot of this log."""
        entries = self.entries(log)
        snapshot = {
            "base": len(log),
            "base_term": log[-1],
            "data": {COUNTER: sum(entry["command"] == incr(COUNTER) for entry in entries)},
            "sessions": list(sessions),
            "members": [list(NAMES), *filter(None, map(configured_by, entries))][-1],
        }
        self.story.logs.set(leader, log)
        return {"op": "install", "term": term, "leader": leader, "snapshot": snapshot}

    @setup()
    def install(self, leader: str, term: int, log: Terms, sessions: Sequence[object] = ()) -> None:
        """Send the node a snapshot of this log, and fail unless the node accepts it."""
        if not self.send(self.install_request(leader, term, log, sessions))["matches"]:
            raise Wrong(
                f"{self.node} should have accepted the snapshot. Otherwise the leader will keep resending it forever."
            )

    @setup()
    def wait_for_snapshot(self, name: str, hears: Filter = everything) -> Message | None:
        """Connect a lagging peer, and return the next snapshot that the node sends it.

        Return None if the node kept the missing entries despite its snapshot and sends those instead.
        """
        sent, count, length = self[name].sent_to_it, len(self[name].sent_to_it), len(self[name].log)

        def snapshots() -> list[Message]:
            return [request["snapshot"] for request in sent[count:] if "snapshot" in request]

        def has_the_next_entry() -> bool:
            with self._lock:  # ensures that the message that delivered the entry is already in `sent`
                return len(self[name].log) > length

        self.hear(hears, name)
        self.wait_in_term(
            lambda: snapshots() or has_the_next_entry(),
            f"{name} needs entries that {self.node} discarded during log compaction, "
            "but it never received an `install`.",
        )
        if snapshots():
            return snapshots()[0]
        if any(one["term"] != other["term"] for one, other in zip(self[name].log, self["n1"].log, strict=False)):
            raise Wrong(
                f"{name} needed compacted entries, but {self.node} sent it different ones instead of `install`."
            )
        return None

    def expect_data(self, log: Terms) -> None:
        """Check that the node's data is the result of applying this log.

        Only a leader is required to serve its data, so the node is elected first.
        """
        self.give_log("n1", log)
        self.elect(everything)
        if self.do(incr(COUNTER)).get("value") != len(log) + 1:
            raise Wrong(
                f'Each of the first {len(log)} entries adds 1 to "{COUNTER}", '
                f"so this `incr` should have returned {len(log) + 1}."
            )
        self.hear(nothing)
