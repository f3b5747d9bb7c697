"""Tracks the entries that leaders have sent, and checks the invariants on them.

An entry is identified by its number and term, and has exactly one predecessor (§5.3). The entries of a run therefore
form a tree, and each log is a path from the root. The committed entries must form a single path that only grows
(§5.4.3).
"""

import json
from collections.abc import Iterator
from typing import NamedTuple

from course.checker.clients import COUNTER
from course.checker.raft_messages import as_append
from course.checker.story import Message, show
from course.schedules import guarantees
from course.schedules.trace import Call, Trace

Position = tuple[int, int]  # an entry's number (starting at 1) and its term


class Entry(NamedTuple):
    """A log entry, and the first message that contained it."""

    term_before: int
    command: object
    call: Call
    text: str  # the whole entry as JSON


def last_of(append: Message) -> Position:
    """Return the position of the last entry in an `append`, or of the preceding entry if the `append` is empty."""
    entries = append["entries"]
    return append["start"] + len(entries), entries[-1]["term"] if entries else append["term_before"]


class Entries:
    """The tree of entries.

    It tracks which entries may be committed, and which ones leaders have reported as committed.
    """

    def __init__(self, trace: Trace) -> None:
        self.committable: dict[Position, Entry] = {}
        self.committable_length = 0
        self.committed: dict[Position, Entry] = {}
        self._tree: dict[Position, Entry] = {}
        # Maps a leader's term and an entry number to that entry's term and the call that revealed it.
        self._logs: dict[tuple[int, int], tuple[int, Call]] = {}
        # Maps the number of a committed entry to its term and the call that reported it as committed.
        self._commits: dict[int, tuple[int, Call]] = {}
        self._fail = trace.fail

    def allow_commit(self, number: int, term: int) -> None:
        """Mark an entry and its predecessors as committable, because enough followers have acknowledged it."""
        self.committable.update(list(self._path((number, term), self.committable)))
        self.committable_length = max(self.committable_length, number)

    def before(self, position: Position) -> Position | None:
        """Return the position of the preceding entry, or None if no message has contained this entry."""
        entry = self._tree.get(position)
        return entry and (position[0] - 1, entry.term_before)

    def _path(self, position: Position, known: dict[Position, Entry]) -> Iterator[tuple[Position, Entry]]:
        """Yield an entry and its predecessors, newest first, stopping before any entry that is in `known`."""
        while position not in known and (entry := self._tree.get(position)):
            yield position, entry
            position = position[0] - 1, entry.term_before

    def note_sent(self, call: Call) -> None:
        """Check an `append` or an `install`, which reveals part of the leader's log."""
        request = as_append(call.request)
        number, term = request["start"], request["term_before"]
        self._note_in_log(number, term, call)
        for entry in request["entries"]:
            self._note_entry(number + 1, term, entry, call)
            number, term = number + 1, entry["term"]
            self._note_in_log(number, term, call)
        for (number, term), known in list(self._path(last_of(request), self.committed)):
            if number <= request["committed"]:
                self._note_commit(number, term, known, call)
        if call.request["op"] == "install":
            self._expect_state(request["snapshot"], call)

    def _expect_state(self, snapshot: Message, call: Call) -> None:
        """Check that the counter in a snapshot matches the entries that the snapshot covers.

        The clients of a run write only once per session, so each session adds at most 1.
        """
        path = self._path((snapshot["base"], snapshot["base_term"]), {})
        commands = [json.loads(entry.text).get("command") for _, entry in path]
        if len(commands) == snapshot["base"] and all(isinstance(command, dict) for command in commands):
            increments = [command for command in commands if command.get("op") == "incr"]
            clients = [command.get("client") for command in increments if command.get("key", COUNTER) == COUNTER]
            count = clients.count(None) + len(set(clients) - {None})
            if (found := snapshot["data"].get(COUNTER, 0)) != count:
                wrong = f'After entry {snapshot["base"]}, "{COUNTER}" is {count}, but this snapshot has {show(found)}.'
                self._fail(guarantees.SNAPSHOT_FITS, call.sender, wrong, call)

    def _note_entry(self, number: int, term_before: int, entry: Message, call: Call) -> None:
        term, command = entry["term"], entry.get("command")
        if isinstance(command, dict):  # ignore other fields, which a program may add and later remove
            command = command.get("op"), command.get("key"), command.get("value")
        first = self._tree.get((number, term))
        if first is None:
            self._tree[number, term] = Entry(term_before, command, call, json.dumps(entry))
        elif (first.term_before, first.command) != (term_before, command):
            difference = (
                "was sent with two different commands"
                if first.command != command
                else "was sent with two different preceding entries"
            )
            wrong = f"Entry {number} of term {term} {difference}."
            self._fail(guarantees.LOGS_MATCH, call.sender, wrong, first.call, call)
        if term < term_before:
            wrong = f"In {call.sender}'s log, entry {number} of term {term} follows an entry of term {term_before}."
            self._fail(guarantees.TERMS_IN_ORDER, call.sender, wrong, call)

    def _note_in_log(self, number: int, term: int, call: Call) -> None:
        leader, leaders_term = call.sender, call.request["term"]
        first_term, first = self._logs.setdefault((leaders_term, number), (term, call))
        if number > 0 and first_term != term:
            wrong = (
                f"Entry {number} in {leader}'s log changed from term {first_term} to "
                f"term {term} while that node was the leader."
            )
            self._fail(guarantees.APPEND_ONLY, leader, wrong, first, call)
        committed_term, commit = self._commits.get(number, (term, call))
        if committed_term == term:
            return
        commits_both = number <= as_append(call.request)["committed"]
        if leaders_term >= commit.request["term"] or commits_both:
            wrong = (
                f"Entry {number} of term {committed_term} was committed, "
                f"but {leader} has an entry of term {term} in its place."
            )
            guarantee = guarantees.COMMITS_AGREE if commits_both else guarantees.COMMITTED_STAYS
            self._fail(guarantee, leader, wrong, commit, call)

    def _note_commit(self, number: int, term: int, entry: Entry, call: Call) -> None:
        self._note_in_log(number, term, call)
        if (number, term) not in self.committable:
            wrong = (
                f"{call.sender} reported entry {number} of term {term} as committed, "
                "but too few nodes had acknowledged it."
            )
            self._fail(guarantees.COMMITS, call.sender, wrong, entry.call, call)
        self.committed[number, term] = entry
        self._commits[number] = term, call
