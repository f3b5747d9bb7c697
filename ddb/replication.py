"""Replication: what a leader knows and does for as long as it leads.

The leader sends its log to every other member and counts how far each has it on disk. An entry is committed when a
majority has it. This is the leader's half; what a follower does with an append is in `raft.py`.

For each member the leader keeps a `Progress`, as etcd does. First it *probes*, with one append at a time, until it
knows where the two logs meet. Then it *replicates*: several appends are under way at once. If the log no longer reaches
back to what the member needs, the member must install a *snapshot* first.

Appends also confirm that the leader still leads, which linearizable reads wait for (`ReadIndex`).

On a slow link, entries can take minutes to arrive. So each member regularly gets an *urgent* heartbeat, which overtakes
them (net/peers.py). It claims only what the member has acknowledged, as all heartbeats of etcd do.

Invariants:
- Only entries of the leader's own term are committed by counting, and those before them with them (Raft §5.4.2).
- Only voters count, the leader itself only if it is one, and only for what is on their disks.

A leader that steps down forgets all this. The next one finds out for itself.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from ddb.errors import BadRequest
from ddb.protocol.messages import Append, AppendReply, Batch, ReadReply, TimeoutNow
from ddb.raft_state import RaftState

LARGE_BYTES: Final = 1 << 20
DECODED_BYTES_PER_S: Final = 8 << 20
"""A member answers no heartbeat while it decodes a large entry. It may be this slow, however late the entry arrives."""

APPLIED_ENTRIES: Final = 10_000  # a member this close to the end of the log applies the rest in a moment


class Sending(enum.Enum):
    """How a member is sent the log."""

    PROBE = "probe"  # one append at a time, until the logs meet
    REPLICATE = "replicate"  # several appends at once
    SNAPSHOT = "snapshot"  # none, until a snapshot is installed


@dataclass(slots=True)
class Progress:
    """What the leader knows of one other member. Times are the leader's clock."""

    next: int  # the index to send next (nextIndex in the paper)
    match: int = 0  # up to here, the member has the same log on its disk (matchIndex in the paper)
    sending: Sending = Sending.PROBE
    in_flight: deque[int] = field(default_factory=deque)  # the last index of each append that is not acknowledged yet
    commit_sent: int = 0  # the newest commit index that it was told behind all entries
    round: int = 0  # the latest round of read confirmations that it answered (`ReadIndex`)
    round_sent: int = 0
    sent_at: float = float("-inf")
    urgent_sent_at: float = 0.0  # when it was last sent an urgent heartbeat, or when this leader was elected
    heard_at: float = 0.0  # when it last answered, or when this leader was elected
    saved_at: float = 0.0  # when it last had everything on disk, or more than before
    has_answered: bool = False  # this leader
    has_applied: bool = False  # on this connection, it has told its digest at an index near the end of the log
    receiving_at: float = 0.0  # when a part of a long message last came from it
    large_index: int = 0  # the last large entry that it was sent
    large_bytes: int = 0  # the size of the largest one that it has not acknowledged

    @property
    def excused_until(self) -> float:
        """Until when this member counts as heard, because a long message may keep it from answering."""
        return max(self.heard_at, self.receiving_at) + self.large_bytes / DECODED_BYTES_PER_S


class ReadIndex:
    """The requests for a read index at the leader: step 2 of a linearizable read (replica/reads.py, dissertation §6.4).

    Each append carries the number of the latest round of confirmations, and each reply repeats it. So a reply shows
    that its sender still followed this leader after the round began. One round is under way at a time. A read that
    arrives meanwhile waits for the next one, because it may have to see a write that a new leader has committed since.
    """

    def __init__(self, waiting_max: int) -> None:
        self.round = 0
        self.index = 0  # the commit index when the round began
        self.waiting: list[tuple[str, int]] = []  # the member that asks, and its request id
        self.confirming: list[tuple[str, int]] = []  # those that the present round answers
        self._waiting_max = waiting_max

    def ask(self, member: str, request_id: int) -> None:
        """`member` asks for a read index, for its reads under `request_id`."""
        if len(self.waiting) < self._waiting_max:
            self.waiting.append((member, request_id))

    def start_round(self, commit: int) -> None:
        """Begin a round for all that wait. If a majority confirms it, their read index is `commit`."""
        self.round += 1
        self.index = commit
        self.confirming = self.waiting
        self.waiting = []

    def finish_round(self) -> list[tuple[str, int]]:
        """A majority has confirmed the round. Returns the requests that it answers."""
        confirmed = self.confirming
        self.confirming = []
        return confirmed


class Leadership:
    """The time for which `raft` leads in one term, beginning at `now`."""

    def __init__(self, raft: RaftState, now: float) -> None:
        self.progress: dict[str, Progress] = {}
        self.reads = ReadIndex(raft.bounds.reads_waiting_max)
        self.transfer_to: str | None = None
        self.term_begin = raft.log.last_index + 1  # the first entry of this leader's own term
        self._raft = raft
        self._now = now  # never ahead of the clock, because followers set their deadlines by it
        self._transfer_deadline = 0.0
        self._told_to_campaign = False
        self._spread_commit = False
        self._digest_due: set[str] = set()  # members whose next heartbeat asks for their digest
        self.follow_config(now)

    @property
    def has_committed(self) -> bool:
        """Whether an entry of the leader's own term is committed. Only then does the leader know all that is."""
        return self._raft.commit >= self.term_begin

    @property
    def is_over(self) -> bool:
        """Whether the leader's own removal from the voters is committed (dissertation §4.2.2)."""
        raft = self._raft
        return raft.id not in raft.config.voters and raft.config_index <= raft.commit

    def follow_config(self, now: float) -> None:
        """Keep a Progress for every other member of the newest configuration, and for nobody else."""
        members = {m.id for m in self._raft.config.members} - {self._raft.id}
        for gone in self.progress.keys() - members:
            del self.progress[gone]
        for new in members - self.progress.keys():
            self.progress[new] = Progress(self._raft.log.last_index + 1, urgent_sent_at=now, heard_at=now)
        self.progress = dict(sorted(self.progress.items()))  # the same order in every process
        self._finish_read_round()  # which may have waited for a member that is gone now

    def tick(self, now: float) -> None:
        """Time has passed."""
        self._spread_commit = True
        self._digest_due = set(self.progress)
        if self.transfer_to and now >= self._transfer_deadline:
            self.transfer_to = None

    def connected(self, peer: str) -> None:
        """There is a new connection to `peer`. Messages on their way on the old one may be lost."""
        if progress := self.progress.get(peer):
            progress.sent_at = float("-inf")
            progress.has_applied = False
            if progress.sending is not Sending.SNAPSHOT:
                self._probe(progress, progress.match + 1 if progress.match else progress.next)

    # --- majorities ---------------------------------------------------------------------------------------------

    def is_majority(self, agrees: Callable[[str, Progress], bool]) -> bool:
        """Whether a majority of the voters agrees. The leader itself does."""
        voters = self._raft.config.voters
        agreed = 0
        for voter in voters:
            if voter == self._raft.id or agrees(voter, self.progress[voter]):
                agreed += 1
        return 2 * agreed > len(voters)

    def is_followed(self, since: float, without: str | None = None) -> bool:
        """Whether a majority has answered after `since`, not counting the member `without`."""
        return self.is_majority(lambda id, progress: id != without and progress.heard_at > since)

    def may_be_followed(self, since: float) -> bool:
        """The same, but a member that is busy with a large entry counts as if it had answered."""
        return self.is_majority(lambda _, progress: progress.excused_until > since)

    def advance_commit(self) -> None:
        """Commit what a majority has on disk. An older term's entry is not safe even then, because a later leader may
        still overwrite it (§5.4.2, figure 8)."""
        raft = self._raft
        voters = raft.config.voters
        matches = []
        for voter in voters:
            matches.append(raft.durable if voter == raft.id else self.progress[voter].match)
        matches.sort()
        index = matches[(len(voters) - 1) // 2]  # a majority has at least this much
        if index > raft.commit and index >= self.term_begin:
            raft.commit = index

    @property
    def needs_own_save(self) -> bool:
        """Whether the leader's own save might be all that an entry lacks to be committed."""
        for progress in self.progress.values():
            if progress.match > self._raft.commit:
                return True
        return len(self._raft.config.voters) == 1

    # --- sending ------------------------------------------------------------------------------------------------

    def send_appends(self, now: float) -> None:
        """Send every member the entries that it lacks, or a heartbeat if one is due."""
        self._now = now
        self._start_read_round()
        last_index = self._raft.log.last_index
        for peer, progress in self.progress.items():
            sent = False
            while progress.next <= last_index and self._may_send(progress) and self._send_batches(peer, progress):
                sent = True
            due = now - progress.sent_at >= self._raft.timing.heartbeat_s
            behind = self._spread_commit and progress.commit_sent < self._raft.commit
            if not sent and (due or behind or progress.round_sent < self.reads.round):
                self._send_heartbeat(peer, progress)
                sent = True
            if sent:
                progress.sent_at = now
            if now - progress.urgent_sent_at >= self._raft.timing.heartbeat_s:
                # All that was sent meanwhile may wait behind entries. Without this, the member would hold an election.
                self._send_empty(peer, progress, progress.match)
        self._spread_commit = False

    def send_last_appends(self) -> None:
        """This leader steps down. Tell every member the commit index a last time."""
        for progress in self.progress.values():
            progress.sent_at = float("-inf")
        self.send_appends(self._now)

    def _may_send(self, progress: Progress) -> bool:
        if progress.sending is Sending.REPLICATE:
            return len(progress.in_flight) < self._raft.bounds.appends_in_flight_max
        return progress.sending is Sending.PROBE and not progress.in_flight

    def _send_batches(self, peer: str, progress: Progress) -> bool:
        """Send the batches from `progress.next` on. Returns False if they are gone, so that a snapshot is needed."""
        prev = progress.next - 1
        prev_term = self._raft.log.term_at(prev)
        if prev_term is None:
            self._need_snapshot(peer, progress)
            return False
        batches = tuple(self._raft.log.after(prev, self._raft.bounds.append_bytes_max))
        self._raft.send(self._append_message(peer, progress, prev, prev_term, batches))
        progress.commit_sent = self._raft.commit
        progress.in_flight.append(batches[-1].last)
        if len(batches[-1].data) > LARGE_BYTES:
            progress.large_index = batches[-1].last
            progress.large_bytes = max(progress.large_bytes, len(batches[-1].data))
        if progress.sending is Sending.REPLICATE:
            progress.next = batches[-1].last + 1
        return True

    def _send_heartbeat(self, peer: str, progress: Progress) -> None:
        """Send an append without entries behind those that are on their way. It is rejected if one of them is lost."""
        self._send_empty(peer, progress, progress.next - 1)
        progress.commit_sent = self._raft.commit

    def _send_empty(self, peer: str, progress: Progress, prev: int) -> None:
        """Send an append without entries, which claims that the member has the log up to `prev`."""
        prev_term = None if progress.sending is Sending.SNAPSHOT else self._raft.log.term_at(prev)
        if prev_term is None:
            prev = prev_term = 0  # nothing is known of what the member has, so claim nothing
        self._raft.send(self._append_message(peer, progress, prev, prev_term, ()))

    def _append_message(
        self, peer: str, progress: Progress, prev: int, prev_term: int, batches: tuple[Batch, ...]
    ) -> Append:
        raft = self._raft
        progress.round_sent = self.reads.round
        urgent = not batches and prev <= progress.match
        if urgent:
            progress.urgent_sent_at = self._now
        digest = None
        if not batches and peer in self._digest_due:
            self._digest_due.remove(peer)
            digest = raft.digest
        # On a new connection, remind the member of what it has acknowledged. Its disk may have lost it.
        acknowledged = 0 if progress.sending is Sending.REPLICATE else progress.match
        spare = acknowledged > 0 and self.is_followed(self._now - raft.timing.election_timeout_s, without=peer)
        is_probe = progress.sending is Sending.PROBE and prev > raft.log.base_index
        prev_at_ms = raft.log.batch_at(prev).at_ms if is_probe else None
        return Append(
            raft.id,
            peer,
            raft.term,
            prev,
            prev_term,
            raft.commit,
            self.reads.round,
            batches,
            digest,
            acknowledged,
            spare,
            prev_at_ms,
            urgent,
        )

    # --- answers ------------------------------------------------------------------------------------------------

    def heard(self, peer: str, now: float) -> Progress | None:
        """Note that `peer` answered, and return what is known of it."""
        progress = self.progress.get(peer)
        if progress is not None:
            progress.heard_at = now
            progress.has_answered = True
        return progress

    def on_append_reply(self, m: AppendReply, now: float) -> None:
        """A follower answers an append. Raises BadRequest if it answers what this leader never sent."""
        if m.match > self._raft.log.last_index:
            raise BadRequest(
                f"{m.src} claims entries up to {m.match} of a log that ends at {self._raft.log.last_index}"
            )
        if m.round > self.reads.round:
            raise BadRequest(f"{m.src} answers the confirmation {m.round}, and only {self.reads.round} were asked for")
        self._now = now
        progress = self.heard(m.src, now)
        if progress is None:
            return
        if m.round > progress.round:
            progress.round = m.round
            self._finish_read_round()
        progress.has_applied |= m.digest is not None and m.digest[0] + APPLIED_ENTRIES > self._raft.commit
        if not m.ok:
            self._back_up(m, progress)
            return
        while progress.in_flight and progress.in_flight[0] <= m.match:
            progress.in_flight.popleft()
        if m.match >= progress.large_index:
            progress.large_bytes = 0
        if m.match > progress.match or m.match == self._raft.log.last_index:
            progress.saved_at = now
        if m.match > progress.match:
            progress.match = m.match
            if m.match > self._raft.commit:
                self.advance_commit()
        if progress.sending is Sending.PROBE and m.match >= progress.next - 1:
            progress.sending = Sending.REPLICATE
            progress.next = max(progress.next, m.match + 1)
            progress.in_flight.clear()  # the probe itself may be lost
        if progress.sending is not Sending.SNAPSHOT and self._raft.log.term_at(progress.next - 1) is None:
            # An answer was lost, and the log has been compacted meanwhile.
            self._need_snapshot(m.src, progress)
        if self.transfer_to == m.src:
            self._finish_transfer()

    def _back_up(self, m: AppendReply, progress: Progress) -> None:
        """The follower rejected an append, because its log differs at `m.rejected`. Go back to where the logs may meet,
        by a whole term at a time (§5.3, the last paragraphs)."""
        if progress.sending is Sending.SNAPSHOT or m.rejected <= progress.match or m.rejected >= progress.next:
            return  # the answer to an old append
        log = self._raft.log
        upto = min(m.rejected, log.last_index) - 1
        shared = log.term_end(m.hint_term, upto) if m.hint_term else None
        following = shared + 1 if shared is not None else min(m.hint_index, m.rejected)
        following = max(following, progress.match + 1)
        if following > log.base_index + 1:
            following = log.begin_at(following)  # batches are sent whole
        self._probe(progress, following)

    def _probe(self, progress: Progress, following: int) -> None:
        """Find out whether the logs meet before the index `following`."""
        progress.sending = Sending.PROBE
        progress.in_flight.clear()
        progress.next = following

    # --- read indexes (dissertation §6.4) -----------------------------------------------------------------------

    def _start_read_round(self) -> None:
        """Begin a round if anybody waits for one. A new leader must have committed an entry first, or it does not know
        how far the log is committed."""
        if not self.reads.waiting or self.reads.confirming or not self.has_committed:
            return
        self.reads.start_round(self._raft.commit)
        self._finish_read_round()  # a single voter needs nobody's answer

    def _finish_read_round(self) -> None:
        """Reply to all that wait for this round, if a majority has confirmed it."""
        reads = self.reads
        if not reads.confirming or not self.is_majority(lambda _, progress: progress.round >= reads.round):
            return
        raft = self._raft
        for member, request_id in reads.finish_round():
            if member == raft.id:
                raft.read_confirmed(request_id, reads.index)
                continue
            progress = self.progress.get(member)
            if progress is not None and progress.commit_sent < reads.index:
                self._send_heartbeat(member, progress)  # so that it applies the log up to the index now
            raft.send(ReadReply(raft.id, member, raft.term, request_id, reads.index, int(1000 * self._now)))

    # --- snapshots (§7) -----------------------------------------------------------------------------------------

    def snapshot_requested(self, peer: str) -> None:
        """`peer` asks for a snapshot, because its data is corrupt."""
        if progress := self.progress.get(peer):
            progress.has_applied = False
            self._raft.need_snapshot(peer)

    def _need_snapshot(self, peer: str, progress: Progress) -> None:
        progress.sending = Sending.SNAPSHOT
        self._raft.need_snapshot(peer)

    def snapshot_sent(self, peer: str, index: int | None) -> None:
        """`peer` has installed the snapshot of `index`, and the log goes on from there. If it did not get the snapshot
        (None), find out anew what it needs."""
        if (progress := self.progress.get(peer)) and progress.sending is Sending.SNAPSHOT:
            progress.match = max(progress.match, index or 0)
            self._probe(progress, (index or max(progress.match, self._raft.log.base_index)) + 1)

    # --- transfer of the leadership (dissertation §3.10) --------------------------------------------------------

    def transfer(self, to: str, now: float) -> None:
        """Bring the voter `to` up to date, then tell it to campaign. Each step may take an election timeout."""
        self._now = now
        self.transfer_to = to
        self._transfer_deadline = now + self._raft.timing.election_timeout_s
        self._told_to_campaign = False
        self._finish_transfer()

    def _finish_transfer(self) -> None:
        if self.transfer_to is None or self._told_to_campaign:
            return
        if self.progress[self.transfer_to].match == self._raft.log.last_index:
            self._told_to_campaign = True
            # An entry that is proposed before the votes are cast would cost the successor its election.
            self._transfer_deadline = self._now + self._raft.timing.election_timeout_s
            self._raft.send(TimeoutNow(self._raft.id, self.transfer_to, self._raft.term))

    def most_advanced(self) -> str | None:
        """The other voter that has most of the log."""
        others = [voter for voter in self._raft.config.voters if voter != self._raft.id]
        return max(others, key=lambda voter: self.progress[voter].match, default=None)
