"""Tracks whether a scenario has cut a leader off from its majority.

A leader in that situation may step down (check-quorum, §6.2 of Ongaro's dissertation), so the scenario can't expect it
to keep working.
"""

from collections.abc import Collection

from course.checker.raft_messages import Message


class Contact:
    """Records, for each term, which peers were failing to reply to the leader at the same time."""

    def __init__(self) -> None:
        self._silent: dict[int, list[set[str]]] = {}  # by term: the unresponsive peers after each `append`

    def note(self, peer: str, term: int, reply: Message | None) -> None:
        """Record a peer's reply to the leader's `append`. `reply` is None if the leader didn't get one."""
        history = self._silent.setdefault(term, [set()])
        if not (reply and reply["ok"]):
            history.append(history[-1] | {peer})
        elif reply["term"] == term:
            history.append(history[-1] - {peer})
        else:  # the leader was deposed, so silence doesn't explain what it does next
            del self._silent[term]

    def was_lost(self, term: int, members: Collection[str]) -> bool:
        """Return whether the leader of this term ever lost contact with a majority."""
        return any(len(set(members) - silent) <= len(members) // 2 for silent in self._silent.get(term, ()))
