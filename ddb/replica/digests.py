"""Members compare the digests of their states, so that a wrong row is noticed wherever it is.

The leader's heartbeats carry a question: an index, and the digest of the leader's state there. Each member answers with
its own digest at that index. Then the majority of the voters decides, not the leader:

- If a majority has one digest, a member with another marks its data corrupt, the leader too. It gets a snapshot from
  the others.
- If no majority has one, as with two voters, nobody discards anything, and `status` warns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from ddb.protocol.messages import Digest

KEPT: Final = 4096
QUESTION_S: Final = 0.5  # for so long the leader asks for the same index


class Digests:
    """One member's own digests and, while it leads, those of the others.

    `disputed` is set while another member has a different digest, and no majority has decided which one is right.
    """

    def __init__(self) -> None:
        self.disputed = False
        self._own: dict[int, int] = {}  # by index, the newest last
        self._question: Digest | None = None
        self._asked_at = 0.0
        self._answers: dict[str, int] = {}

    def applied(self, index: int, digest: int) -> None:
        """The state at `index` has `digest`."""
        self._own[index] = digest
        if len(self._own) > KEPT:
            del self._own[next(iter(self._own))]

    def forget(self) -> None:
        """Another state has replaced the one here."""
        self.__init__()  # type: ignore[misc]

    # --- the leader ---------------------------------------------------------------------------------------------

    def ask(self, now: float, applied: int, digest: int) -> Digest:
        """The question for the next heartbeats. `digest` is that of the state at `applied`."""
        if self._question is None or now - self._asked_at >= QUESTION_S:
            self._question = (applied, digest, False)
            self._asked_at = now
            self._answers = {}
        return self._question

    def answered(self, member: str, answer: Digest) -> None:
        """`member` answers the latest question, or an older one."""
        if self._question is not None and answer[0] == self._question[0]:
            self._answers[member] = answer[1]

    def is_outvoted(self, voters: Sequence[str], own_id: str) -> bool:
        """Count the answers to the latest question. Returns whether a majority of `voters` has another digest."""
        if self._question is None:
            return False
        index, own, _ = self._question
        digests = Counter([own if voter == own_id else self._answers.get(voter) for voter in voters])
        decided = next((digest for digest, count in digests.items() if 2 * count > len(voters)), None)
        self._question = (index, own, decided == own)
        if decided == own:
            self.disputed = False
        elif any(digest not in (own, None) for digest in digests):
            self.disputed = True
        return decided not in (own, None)

    # --- the others ---------------------------------------------------------------------------------------------

    def answer(self, question: Digest) -> Digest | None:
        """The answer to the leader's `question`; None if the state here has not come that far, or was there long
        ago."""
        own = self._own.get(question[0])
        if own is None:
            return None
        self.disputed = own != question[1]
        return question[0], own, False

    def is_wrong(self, question: Digest) -> bool:
        """Whether a majority has another digest than this member."""
        return question[2] and self._own.get(question[0], question[1]) != question[1]
