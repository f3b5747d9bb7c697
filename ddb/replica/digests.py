"""Members compare the digests of their states, so that a wrong row is noticed wherever it is.

Members that have applied the same entries must have the same rows (State Machine Safety, §5.4.3). A bad disk or a bug
can break that, and Raft would not notice. So this file goes beyond the paper. A *digest* is a checksum of all rows.

The leader's heartbeats carry a *question*: a log index, and the leader's digest at that index. Each member answers with
its own digest at that index. Then the majority of the voters decides, because the leader may be the one that is wrong:

- If a majority agrees on a digest, each member with a different digest marks its data corrupt, even the leader. That
  member then gets a snapshot from the others.
- If no majority agrees, as when two voters differ, nobody discards anything, and `status` warns.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Sequence
from typing import Final

from ddb.protocol.messages import Digest

DIGESTS_KEPT: Final = 4096  # a member remembers its digest after each of this many latest batches
QUESTION_S: Final = 0.5  # the leader repeats one question for this long, so that slower members can answer it


class Digests:
    """One member's own digests and, while it leads, those of the others.

    `disputed` is set while another member has a different digest, and no majority has decided which one is right.
    """

    def __init__(self) -> None:
        self.disputed = False
        self._own: OrderedDict[int, int] = OrderedDict()  # by index, the newest last
        self._question: Digest | None = None
        self._asked_at = 0.0
        self._answers: dict[str, int] = {}

    def applied(self, index: int, digest: int) -> None:
        """Remember `digest` as that of this member's state after applying the log up to `index`."""
        self._own[index] = digest
        if len(self._own) > DIGESTS_KEPT:
            self._own.popitem(last=False)

    def forget(self) -> None:
        """Forget all digests and answers, because a snapshot has replaced this member's state."""
        self.__init__()  # type: ignore[misc]

    # --- the leader ---------------------------------------------------------------------------------------------

    def ask(self, now: float, applied: int, digest: int) -> Digest:
        """Return the question for the next heartbeats. `digest` is the leader's own digest at the index `applied`."""
        if self._question is None or now - self._asked_at >= QUESTION_S:
            self._question = (applied, digest, False)
            self._asked_at = now
            self._answers = {}
        return self._question

    def answered(self, member: str, answer: Digest) -> None:
        """Note the `answer` of `member`, unless it belongs to an older question."""
        if self._question is None:
            return
        asked_index, _, _ = self._question
        index, digest, _ = answer
        if index == asked_index:
            self._answers[member] = digest

    def is_outvoted(self, voters: Sequence[str], own_id: str) -> bool:
        """Count the answers to the latest question. Returns whether a majority of `voters` agrees on a digest that
        differs from the leader's."""
        if self._question is None:
            return False
        index, own, _ = self._question
        digests = Counter([own if voter == own_id else self._answers.get(voter) for voter in voters])
        decided = next((digest for digest, count in digests.items() if 2 * count > len(voters)), None)
        self._question = (index, own, decided == own)  # the next heartbeats say whether a majority backs the leader
        if decided == own:
            self.disputed = False
        elif any(digest not in (own, None) for digest in digests):
            self.disputed = True
        return decided not in (own, None)

    # --- the others ---------------------------------------------------------------------------------------------

    def answer(self, question: Digest) -> Digest | None:
        """Return this member's answer to the leader's `question`. It is None if the member has not applied that index
        yet, or no longer remembers its digest there."""
        index, leaders_digest, _ = question
        own = self._own.get(index)
        if own is None:
            return None
        self.disputed = own != leaders_digest
        return index, own, False

    def is_wrong(self, question: Digest) -> bool:
        """Whether the leader's `question` shows that a majority agrees on a digest that differs from this member's."""
        index, leaders_digest, majority_agrees = question
        return majority_agrees and self._own.get(index, leaders_digest) != leaders_digest
