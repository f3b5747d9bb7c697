"""Tracks whether a scenario has cut a leader off from its majority.

Such a leader may step down (check-quorum, §6.2 of Ongaro's dissertation), so the scenario can't demand more work of it.
"""

from collections.abc import Collection

from course.checker.raft_messages import Message


class Contact:
    """Which peers left the leader without a reply at the same time, in each term."""

    def __init__(self) -> None:
        self._silent: dict[int, list[set[str]]] = {}  # by term: the silent peers after each `append`

    def note(self, peer: str, term: int, reply: Message | None) -> None:
        """Record the reply that the leader got to an `append`, if any."""
        history = self._silent.setdefault(term, [set()])
        if not (reply and reply["ok"]):
            history.append(history[-1] | {peer})
        elif reply["term"] == term:
            history.append(history[-1] - {peer})
        else:  # the leader was deposed, so silence doesn't explain what it does next
            del self._silent[term]

    def was_lost(self, term: int, members: Collection[str]) -> bool:
        """Whether the leader of this term ever lacked replies from a majority."""
        return any(len(set(members) - silent) <= len(members) // 2 for silent in self._silent.get(term, ()))
