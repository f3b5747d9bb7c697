"""Played peers that join and leave, as in version 3.5. Five nodes are registered, and three are members at first."""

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

NOT_YET = ("busy", *NOTHING_DONE)  # the errors after which a client retries a change


def add(name: str) -> Message:
    """The request that adds a member."""
    return {"op": "member_add", "name": name}


def remove(name: str) -> Message:
    """The request that removes a member."""
    return {"op": "member_remove", "name": name}


def no_change(request: Message) -> bool:
    """A filter for a peer that never gets a `configure`."""
    return not any(map(configured_by, request.get("entries", ())))


class MemberPeers(SnapshotPeers):
    """n3 is real, and the other four are played. Scenarios write members as one string, such as "n1 n3 n4"."""

    registered = (*NAMES, *NEW_NAMES)

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self._configurations: dict[tuple[int, int], Message] = {}

    def command_of(self, number: int, term: int) -> Message:
        """The command in an entry of a played leader."""
        return self._configurations.get((number, term)) or super().command_of(number, term)

    def configure(self, number: int, term: int, members: str) -> None:
        """In the logs of the played peers, this entry is a `configure`."""
        self._configurations[number, term] = {"op": "configure", "members": members.split()}

    def begin_with(self, *changes: str, is_committed: bool = True) -> list[int]:
        """n1 leads term 10, and changes the members step by step. Return the log, which all five nodes have then."""
        log = [10] * (1 + len(changes))
        for number, members in enumerate(changes, 2):
            self.configure(number, 10, members)
        for name in self.peers:
            self.give_log(name, log)
        self.replicate("n1", 10, log, committed=len(log) if is_committed else len(log) - 1)
        return log

    def members(self) -> list[str]:
        """The members in the node's `status`."""
        members = members_in(status := self.status())
        if members is None:
            flaw = difference({"members": list}, status)
            raise Blocked(f"{self.node}'s `status` should have a list of names in `members`. {flaw}".strip())
        return members

    def expect_members(self, members: str, reason: str) -> None:
        """The node must name these members."""
        if (named := self.members()) != members.split():
            raise Wrong(f"{self.node} reported the members {show(named)} instead of {show(members.split())}. {reason}")

    def expect_no_candidacy(self, reason: str) -> None:
        """The node hears nothing, and must stay in its term."""
        term = max([self.term, *self.terms_led()])
        if self.poll(lambda: self.status()["term"] > term, TIMEOUT_S_MAX):
            raise Wrong(f"{self.node} started a new term, even though {reason}.")

    def begin_change(self, request: Message) -> Future[Message]:
        """Send a client's request, and don't wait for the reply."""
        step = f"A client asked {self.node}: {show(request)}"
        self.story.tell(step, Exchange(CLIENT, self.node, request), may_repeat=True)
        return self.begin(request)

    def decision_on(self, request: Message) -> Message:
        """The reply to a change. The leader may stay `busy` until it has applied its last entry."""
        reply = self.reply_to(self.begin_change(request))
        if reply.get("error") in NOT_YET:
            self.pause(SOON_S)
            reply = self.reply_to(self.begin_change(request))
        return reply

    @setup()
    def begin_stored_change(self, request: Message) -> Future[Message]:
        """Send a change that the node must put into its log. While it is `busy`, the client asks again."""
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
        """The same, and the node must commit the change, and reply with these members."""
        reply = self.reply_to(self.begin_stored_change(request))
        if not reply.get("ok") or members_in(reply) != members.split():
            expected = {"ok": True, "members": members.split()}
            found = difference(expected, {**reply, "members": members_in(reply)} if members_in(reply) else reply)
            raise (Interrupted if reply.get("error") == "timeout" else Wrong)(
                f"A majority of the new configuration was accepting entries, so the reply should be {show(expected)}. "
                f"{found}"
            )

    def expect_busy(self, request: Message, reason: str) -> None:
        """The node must refuse a change for now."""
        error = self.expect_no_change(request, reason).get("error")
        if error not in NOT_YET:
            raise (Interrupted if error == "timeout" else Wrong)(
                f"{self.node} should have replied with the error `busy`, because {reason}."
            )

    def expect_no_change(self, request: Message, reason: str) -> Message:
        """The node must not put this change into its log. Return its reply."""
        before = self.status()
        reply = self.reply_to(self.begin_change(request))
        if self.entries_added_since(before) > 0 or members_in(before) != self.members():
            raise Wrong(f"{self.node} appended this membership change to its log, even though {reason}.")
        return reply

    def entries_added_since(self, status: Message) -> int:
        """How much the node's log has grown, apart from the `noop` of each election that it has won meanwhile."""
        return int(self.status()["last"] - status["last"] - sum(term > status["term"] for term in self.terms_led()))


class PeersOfNewNode(MemberPeers):
    """The same, but n4 is the real one."""

    node = "n4"
    join_reply: Message | None = None  # to its `member_add`. None: that request is lost

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.asked: list[str] = []  # the receiver of each answered `member_add`

    def _deliver(self, sender: str, receiver: str, request: Message) -> Message | Held | None:
        if request.get("op") != "member_add" or self.join_reply is None:
            return super()._deliver(sender, receiver, request)
        self.asked.append(receiver)
        self.story.note(f"{sender} asked {receiver} to add it.\n{show(self.join_reply)}")
        return self.join_reply
