"""Infers from the messages which members a node may count toward a majority, and checks membership changes.

A leader uses a new configuration as soon as it has stored it, before any message reveals it. Any change that a leader
has been asked for and hasn't answered is therefore assumed to be possibly in effect. A run without membership changes
has only one configuration.
"""

from collections.abc import Collection, Sequence

from course.checker.raft_messages import configured_by, members_in
from course.checker.story import Message, show
from course.schedules import guarantees
from course.schedules.entries import Entries, Position
from course.schedules.trace import Call, Trace

Members = frozenset[str]


def is_majority(names: Collection[str], members: Members) -> bool:
    """Return whether `names` includes more than half of the members."""
    return 2 * len(members.intersection(names)) > len(members)


class Configurations:
    """Tracks the members at each entry in the tree of entries (see entries.py). `first` lists the initial members."""

    def __init__(self, first: Sequence[str], may_change: bool, entries: Entries, trace: Trace) -> None:
        self.may_change = may_change
        self.requests: list[Call] = []  # the membership change requests that have reached a node
        self._first = frozenset(first)
        self._entries = entries
        self._fail = trace.fail
        self._changes: dict[Position, Members] = {}

    def at(self, position: Position) -> Members | None:
        """Return the members for the log that ends at `position`, or None if no message has revealed that log."""
        last = self._last_change(position) if self.may_change else (0, 0)
        return last and self._changes.get(last, self._first)

    def committed(self) -> Members:
        """Return the members as of the last entry that a leader reported as committed."""
        return self.at(max(self._entries.committed, default=(0, 0))) or self._first

    def _last_change(self, position: Position) -> Position | None:
        while position[0] > 0 and position not in self._changes:
            if (before := self._entries.before(position)) is None:
                return None
            position = before
        return position

    def for_commit(self, leader: str, term: int, position: Position) -> list[Members]:
        """Return the configurations under which a leader may commit an entry: the entry's own and all later ones."""
        later = [one for one in self._changes if one[1] == term and one > position]
        lists = [members for one in (position, *sorted(later)) if (members := self.at(one))]
        for latest in lists[-1:]:
            for call in self.requests:
                if call.receiver == leader and (call.reply is None or call.reply.get("error") == "timeout"):
                    name = {str(call.request.get("name"))}
                    lists.append(latest | name if call.request["op"] == "member_add" else latest - name)
        return lists

    def note_sent(self, call: Call, append: Message) -> None:
        """Check the membership in a leader's message. The message's entries must already be in the tree."""
        for number, entry in enumerate(append["entries"] if self.may_change else (), append["start"] + 1):
            if (members := configured_by(entry)) and (number, entry["term"]) not in self._changes:
                self._note_change((number, entry["term"]), frozenset(members), call)
        if "snapshot" in append:
            self.expect(append["snapshot"], (append["start"], append["term_before"]), call.sender, call)

    def expect(self, message: Message, position: Position, node: str, *calls: Call) -> None:
        """Check that a status or a snapshot lists the members of the log that ends at `position`."""
        if self.may_change and (members := self.at(position)) and members_in(message) != sorted(members):
            wrong = (
                f"After entry {position[0]} of term {position[1]}, the members are {show(sorted(members))}, "
                f"but {node} reported {show(message.get('members'))}."
            )
            self._fail(guarantees.MEMBERS_FROM_LOG, node, wrong, *calls)

    def _note_change(self, position: Position, members: Members, call: Call) -> None:
        last, old = self._last_change(position), self.at(position)
        self._changes[position] = members
        if last is None or old is None or old == members:
            return
        committable = self._entries.committable
        if len(old ^ members) > 1:
            reason = "in one step"
        elif last in self._changes and last not in committable:
            reason = f"before the change in entry {last[0]} was committed"
        elif not any(term == position[1] for _, term in committable):
            reason = "before any entry from its term was committed"
        else:
            return
        wrong = f"Entry {position[0]} changed the members from {show(sorted(old))} to {show(sorted(members))} {reason}."
        self._fail(guarantees.ONE_CHANGE, call.sender, wrong, call)
