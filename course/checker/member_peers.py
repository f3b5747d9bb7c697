"""Fake peers that join and leave the cluster, as in version 3.5.

Of the five registered nodes, three start as members.
"""

from concurrent.futures import Future
from pathlib import Path

from course.checker.cluster import NOTHING_DONE
from course.checker.differences import difference
from course.checker.network import Held
from course.checker.peers import SOON_S, TIMEOUT_S_MAX
from course.checker.processes import NAMES, NEW_NAMES
from course.checker.raft_messages import configured_by, members_in
from course.checker.snapshot_peers import SnapshotPeers
from course.checker.story import CLIENT, Blocked, Exchange, Interrupted, Message, Wrong, setup, show

NOT_YET = ("busy", *NOTHING_DONE)  # errors that make a client retry a membership change


def add(name: str) -> Message:
    """Build a request that adds a member."""
    return {"op": "member_add", "name": name}


def remove(name: str) -> Message:
    """Build a request that removes a member."""
    return {"op": "member_remove", "name": name}


def no_change(request: Message) -> bool:
    """Let a request through unless it contains a `configure` entry."""
    return not any(map(configured_by, request.get("entries", ())))


class MemberPeers(SnapshotPeers):
    """Impersonates four peers of the real node, n3. Scenarios list members in one string, such as "n1 n3 n4"."""

    registered = (*NAMES, *NEW_NAMES)

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self._configurations: dict[tuple[int, int], Message] = {}

    def command_of(self, number: int, term: int) -> Message:
        """Return the command for an entry in a fake leader's log."""
        return self._configurations.get((number, term)) or super().command_of(number, term)

    def configure(self, number: int, term: int, members: str) -> None:
        """Put a `configure` command in the fake peers' logs, at the entry with this number and term."""
        self._configurations[number, term] = {"op": "configure", "members": members.split()}

    def begin_with(self, *changes: str, is_committed: bool = True) -> list[int]:
        """Have n1, as leader of term 10, replicate these membership changes to all five nodes. Return the log."""
        log = [10] * (1 + len(changes))
        for number, members in enumerate(changes, 2):
            self.configure(number, 10, members)
        for name in self.peers:
            self.give_log(name, log)
        self.replicate("n1", 10, log, committed=len(log) if is_committed else len(log) - 1)
        return log

    def members(self) -> list[str]:
        """Return the members listed in the node's `status`."""
        members = members_in(status := self.status())
        if members is None:
            flaw = difference({"members": list}, status)
            raise Blocked(f"{self.node}'s `status` should have a list of names in `members`. {flaw}".strip())
        return members

    def expect_members(self, members: str, reason: str) -> None:
        """Check that the node reports exactly these members."""
        if (named := self.members()) != members.split():
            raise Wrong(f"{self.node} reported the members {show(named)} instead of {show(members.split())}. {reason}")

    def expect_no_candidacy(self, reason: str) -> None:
        """Check that the node stays in its current term even though it receives no messages."""
        term = max([self.term, *self.terms_led()])
        if self.poll(lambda: self.status()["term"] > term, TIMEOUT_S_MAX):
            raise Wrong(f"{self.node} started a new term, even though {reason}.")

    def begin_change(self, request: Message) -> Future[Message]:
        """Send a client's membership change without waiting for the reply."""
        step = f"A client asked {self.node}: {show(request)}"
        self.story.tell(step, Exchange(CLIENT, self.node, request), may_repeat=True)
        return self.begin(request)

    def decision_on(self, request: Message) -> Message:
        """Request a membership change and return the reply.

        Retry once if necessary, because the leader may reply `busy` until it has applied its last entry.
        """
        reply = self.reply_to(self.begin_change(request))
        if reply.get("error") in NOT_YET:
            self.pause(SOON_S)
            reply = self.reply_to(self.begin_change(request))
        return reply

    @setup()
    def begin_stored_change(self, request: Message) -> Future[Message]:
        """Request a membership change and wait until the node appends it to its log. Retry while the node is `busy`."""
        before, reply = self.status(), self.begin_change(request)

        def is_stored() -> bool:
            nonlocal reply
            has_replied = reply.done()
            if self.entries_added_since(before) > 0:
                return True
            if has_replied:
                if self.reply_to(reply).get("error") not in NOT_YET:
                    raise Interrupted(
                        f"{self.node} was the leader, so it should have appended this membership change to its log."
                    )
                reply = self.begin(request)
            return False

        self.wait(is_stored, f"{self.node} did not append this membership change to its log.")
        return reply

    @setup()
    def change(self, request: Message, members: str) -> None:
        """Request a membership change, and check that the node commits it and replies with these members."""
        reply = self.reply_to(self.begin_stored_change(request))
        if not reply.get("ok") or members_in(reply) != members.split():
            expected = {"ok": True, "members": members.split()}
            found = difference(expected, {**reply, "members": members_in(reply)} if members_in(reply) else reply)
            raise (Interrupted if reply.get("error") == "timeout" else Wrong)(
                f"A majority of the new configuration was accepting entries, so the reply should be {show(expected)}. "
                f"{found}"
            )

    def expect_busy(self, request: Message, reason: str) -> None:
        """Check that the node rejects a membership change with a retryable error."""
        error = self.expect_no_change(request, reason).get("error")
        if error not in NOT_YET:
            raise (Interrupted if error == "timeout" else Wrong)(
                f"{self.node} should have replied with the error `busy`, because {reason}."
            )

    def expect_no_change(self, request: Message, reason: str) -> Message:
        """Check that the node doesn't append this membership change to its log. Return its reply."""
        before = self.status()
        reply = self.reply_to(self.begin_change(request))
        if self.entries_added_since(before) > 0 or members_in(before) != self.members():
            raise Wrong(f"{self.node} appended this membership change to its log, even though {reason}.")
        return reply

    def entries_added_since(self, status: Message) -> int:
        """Count the entries that the node has appended since `status`, excluding the `noop` of each election it won."""
        return int(self.status()["last"] - status["last"] - sum(term > status["term"] for term in self.terms_led()))


class PeersOfNewNode(MemberPeers):
    """Like `MemberPeers`, but the real node is n4, which isn't a member yet."""

    node = "n4"
    join_reply: Message | None = None  # the reply to the node's `member_add`, or None to drop that request

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.asked: list[str] = []  # the receiver of each answered `member_add`

    def _deliver(self, sender: str, receiver: str, request: Message) -> Message | Held | None:
        if request.get("op") != "member_add" or self.join_reply is None:
            return super()._deliver(sender, receiver, request)
        self.asked.append(receiver)
        self.story.note(f"{sender} asked {receiver} to add it.\n{show(self.join_reply)}")
        return self.join_reply
