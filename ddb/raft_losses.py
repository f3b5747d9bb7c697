"""Lost writes: how a follower notices that a disk has forgotten what it acknowledged.

All of this goes beyond the paper, so skip it at a first reading. Raft's proof that a leader has every committed entry
(§5.4.3) assumes that a disk keeps what it has saved. But people restore old copies of a data directory, and some disks
lose the end of a file.

Say A and B have committed entry 5, and C lacks it. While A is down, B is restored from an older copy. B and C elect C,
which puts another entry at index 5. When A returns, the rules of Figure 2 would make it overwrite the only copy of an
acknowledged write, and nobody would know.

So `Raft` shows each append and each snapshot to a `LossDetector` before it changes its log. A check that fails raises
`Superseded`: the node then sets its data aside, where an operator can find it, and rejoins as a new member.

Invariant: no check fails as long as all disks keep what they have saved.
"""

from __future__ import annotations

from ddb.errors import Fatal, Superseded
from ddb.protocol.messages import Append, Batch, Configuration, InstallSnapshot
from ddb.protocol.phrases import LOST
from ddb.raftlog import RaftLog


class WritesLost(Superseded):
    """The cluster goes on without writes that this member has, and that may have been acknowledged."""


class LossDetector:
    """Compares the leader's messages with the `log` of the member `name`. It never changes the log.

    `commit_at_start` is the commit index that the member found on its disk when it started. The argument `commit` of
    the methods is its current commit index.
    """

    def __init__(self, name: str, log: RaftLog, commit_at_start: int) -> None:
        # True from the moment when another member is seen to run on old data (cluster/incarnations.py), until a
        # leader's log is known to hold all that is committed in this one.
        self.suspected = False
        self._name = name
        self._log = log
        self._commit_at_start = commit_at_start

    def known_commit(self, commit: int) -> int:
        """The highest index that this member has ever known to be committed, before or after its last restart."""
        return max(commit, self._commit_at_start)

    # --- the checks, in the order in which `Raft._on_append` makes them -----------------------------------------

    def check_append(self, m: Append, config: Configuration) -> None:
        """Check that neither this member nor the leader has forgotten what it said before this member's restart."""
        log = self._log
        # The leader remembers that this member acknowledged more entries than it has now, so its disk has lost them.
        if m.acknowledged > log.last_index and config.member(m.src) is not None:
            raise self._own_loss(m)
        # Before this member restarted, the leader of this term had already committed more. A leader's commit index
        # never goes back, so the sender is a second leader of the term, elected by a majority that forgot the first.
        if m.commit < self._commit_at_start and log.term_at(self._commit_at_start) == m.term:
            raise self._loss_of_term(self._commit_at_start)

    def check_previous_entry(self, m: Append, commit: int) -> None:
        """`m` has passed Raft's consistency check. Check that the two logs really agree at `m.prev_index`."""
        if m.prev_index <= self._log.base_index:
            self._check_committed(m.prev_index, m.prev_term, commit)
        elif m.prev_at_ms is not None:
            self._check_same_batch(m.prev_index, m.prev_at_ms)

    def check_duplicate(self, batch: Batch, commit: int) -> None:
        """Raft skips the leader's `batch`, because this member seems to have it already. Check that it really does."""
        if batch.last <= self._log.base_index:
            self._check_committed(batch.last, batch.term, commit)
        else:
            self._check_same_batch(batch.last, batch.at_ms)

    def check_truncation(self, first: int, commit: int) -> None:
        """Raft is about to delete the entries from `first` on. Check that none of them is committed."""
        if first <= self.known_commit(commit):
            raise self._loss(first)

    def note_match(self, matched: int, commit: int) -> None:
        """The two logs are equal up to `matched`. If that covers all committed entries, the leader lacks none."""
        if self.suspected and matched >= self.known_commit(commit):
            self.suspected = False

    def check_snapshot(self, m: InstallSnapshot, commit: int) -> None:
        """Check that the leader's snapshot holds the entries that this member knows to be committed."""
        self._check_committed(m.index, m.index_term, commit)
        # A snapshot names only its last entry. If this log lacks that entry, there is nothing to compare. That is
        # normal for a member that lags, but while a loss is suspected, the snapshot might replace the only copy.
        if self.suspected and self._log.term_at(m.index) != m.index_term:
            raise WritesLost(
                f"{LOST} A member restarted with older data. {self._name} had revisions up to {self._log.last_index}, "
                "and the cluster has advanced too far to verify that it still has them all."
            )

    # --- comparisons --------------------------------------------------------------------------------------------

    def _check_committed(self, index: int, term: int, commit: int) -> None:
        """The leader has an entry of `term` at `index`. Raise Superseded if this member committed another one there."""
        log = self._log
        if index < log.base_index:
            # This member's entry was compacted, so its term is unknown. But terms never go back along a log, so it
            # can't have been higher than the term of the last compacted entry.
            differs = term > log.base_term
        else:
            differs = index <= self.known_commit(commit) and log.term_at(index) != term
        if differs:
            raise self._loss(None)

    def _check_same_batch(self, last: int, at_ms: int) -> None:
        """The leader's batch ends at `last` and was made at `at_ms`. Raise Superseded if this member's batch differs.

        In the paper, the same index and term mean the same entry (§5.3), because a term has one leader. But say B
        elects A for term 2 while C is down, and is then restored from an older copy. B can now elect C for term 2 as
        well. Only their lengths and timestamps tell the batches of A and C apart.
        """
        own = self._log.batch_at(min(last, self._log.last_index))
        if (own.last, own.at_ms) != (last, at_ms):
            raise self._loss_of_term(own.last)

    # --- the errors ---------------------------------------------------------------------------------------------

    def _own_loss(self, m: Append) -> Fatal:
        """The error for a member whose own disk has lost entries that it acknowledged."""
        last = self._log.last_index
        why = f"This member acknowledged {m.acknowledged} log entries, but only {last} are on its disk"
        if m.dispensable:
            return Superseded(f"{why}.")
        return Fatal(
            f"{why}. Its data can't be set aside because the cluster needs this member for a majority. Start another "
            "node."
        )

    def _loss_of_term(self, index: int) -> Superseded:
        """The error for a term that had two leaders. The present one lacks this member's entries from the beginning of
        the term that holds `index`."""
        log = self._log
        begins_in_snapshot = log.term_at(index) == log.base_term
        return self._loss(None if begins_in_snapshot else log.term_begin(index))

    def _loss(self, first: int | None) -> Superseded:
        """The error for a leader that lacks this member's entries from `first` on. None means that the first missing
        index is unknown."""
        log = self._log
        if first is not None and first > log.base_index:
            # No client's write is lost if each of the batches is a configuration, or the no-op that opens a term.
            if not any(b.config is None and log.term_at(b.first - 1) == b.term for b in log.batches(first - 1)):
                return Superseded(
                    f"The leader is missing committed entries starting at {first}. None of them are client writes."
                )
            revisions = f"revisions {first} to {log.last_index}"
        else:
            revisions = f"the latest revisions up to {log.last_index}"
        return WritesLost(
            f"{LOST} The cluster continued without {revisions}, which {self._name} had stored. Another member must "
            "have restarted with an old copy of its data or a truncated log."
        )
