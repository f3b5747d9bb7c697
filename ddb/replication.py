"""Replication: what a leader knows and does for as long as it leads.

The leader sends its log to every other member and counts how far each has it on disk. An entry of the leader's own term
is committed when a majority has it, and so are all entries before it. This is the leader's half, and `Raft._on_append`
in `raft.py` is the follower's. Read `send_appends` first, then `on_append_reply` and `advance_commit`.

For each member the leader keeps a `Progress`, as etcd does. First it *probes*, with one append at a time, until it
knows up to which index the two logs are equal. Then it *replicates*: several appends are under way at once. If the log
no longer reaches back to what the member needs, the member must install a *snapshot* first.

Appends also confirm that the leader still leads, which linearizable reads wait for (read_index.py).

On a slow link, entries can take minutes to arrive. So each member regularly gets an *urgent* heartbeat, which overtakes
them (net/peers.py). Its previous index is one that the member has acknowledged, so it passes the consistency check
whichever entries are still on their way.

Invariants:
- The leader counts replicas only for entries of its own term. Older entries are committed along with them (§5.4.2).
- A replica counts only if it is on the disk of a voter. That holds for the leader's own copy, too.

None of this state is saved. Each new leader rebuilds it by probing (Figure 2).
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
from ddb.read_index import ReadIndex

LARGE_BYTES: Final = 1 << 20  # a follower may miss heartbeats while it decodes a batch larger than this
DECODED_BYTES_PER_S: Final = 8 << 20
"""The slowest rate at which a follower is expected to decode a large batch. It answers no heartbeat meanwhile, so the
leader tolerates that much more silence: one second for 8 MiB."""

APPLIED_ENTRIES: Final = 10_000
"""A member counts as having applied the log if it is fewer entries than this behind the commit index."""


class Sending(enum.Enum):
    """How the leader currently sends its log to a member."""

    PROBE = "probe"  # one append at a time, until the member accepts one
    REPLICATE = "replicate"  # several appends at once, without waiting for replies (pipelining, diss. §10.2.2)
    SNAPSHOT = "snapshot"  # no entries, until the member has installed a snapshot


@dataclass(slots=True)
class Progress:
    """The leader's record of one other member. All times are by the leader's clock."""

    next: int  # the index to send next (nextIndex in Figure 2)
    match: int = 0  # the member has the leader's log on its disk up to this index (matchIndex in Figure 2)
    sending: Sending = Sending.PROBE
    in_flight: deque[int] = field(default_factory=deque)  # the last index of each append that is not acknowledged yet
    commit_sent: int = 0  # the commit index that was last sent with entries or with a regular heartbeat
    round: int = 0  # the latest round of read confirmations that the member has answered (read_index.py)
    round_sent: int = 0  # the latest such round that it was sent
    sent_at: float = float("-inf")  # when it was last sent entries or a regular heartbeat

    # The fields below are about the member's health. They tell a slow member from a dead one, and a healthy one from a
    # sick one.
    urgent_sent_at: float = 0.0  # when the member was last sent an urgent heartbeat, or when this record was made
    heard_at: float = 0.0  # when it last answered, or when this record was made
    saved_at: float = 0.0  # when it last acknowledged new entries or the whole log, which shows that its disk works
    has_answered: bool = False  # whether it has ever answered this leader
    has_applied: bool = False  # whether it has shown, since it last connected, that it has applied nearly all the log
    receiving_at: float = 0.0  # when a part of a long message last came from it
    large_index: int = 0  # the last index of the latest large batch that it was sent
    large_bytes: int = 0  # the size of the largest such batch, until it has acknowledged them all

    @property
    def excused_until(self) -> float:
        """The moment from which the member's silence counts. That is later than its last answer if it is busy sending
        a long message, or decoding a large batch."""
        return max(self.heard_at, self.receiving_at) + self.large_bytes / DECODED_BYTES_PER_S

    def note_health(self, m: AppendReply, commit: int, last_index: int, now: float) -> None:
        """Record what the reply `m` shows about the member's health. Call this before `match` is updated. `commit` and
        `last_index` are the leader's."""
        self.heard_at = now
        self.has_answered = True
        if m.digest is not None:
            applied_index, _, _ = m.digest
            self.has_applied |= applied_index + APPLIED_ENTRIES > commit
        if not m.ok:
            return
        if m.match >= self.large_index:
            self.large_bytes = 0
        if m.match > self.match or m.match == last_index:
            self.saved_at = now


class Leadership:
    """The state and the work of the member `raft` while it leads one term. It was elected at `now`."""

    def __init__(self, raft: RaftState, now: float) -> None:
        self.progress: dict[str, Progress] = {}
        self.reads = ReadIndex(raft.bounds.reads_waiting_max)
        self.transfer_to: str | None = None
        self.term_begin = raft.log.last_index + 1  # the index of the first entry of this leader's own term
        self._raft = raft
        # The latest time that a caller passed in. It must never be ahead of the real clock: it is sent in `ReadReply`,
        # and followers compute the deadlines of forwarded writes from it.
        self._now = now
        self._transfer_deadline = 0.0
        self._told_to_campaign = False
        self._announce_commit = False  # set by each tick: tell the commit index to the members that don't know it yet
        self._digest_due: set[str] = set()  # members whose next heartbeat asks for their digest
        self.follow_config(now)

    @property
    def has_committed(self) -> bool:
        """Whether an entry of the leader's own term is committed. Only then is its commit index sure to cover all
        that earlier leaders committed (§8)."""
        return self._raft.commit >= self.term_begin

    def follow_config(self, now: float) -> None:
        """Keep a Progress for every other member of the newest configuration, and for nobody else."""
        members = {m.id for m in self._raft.config.members} - {self._raft.id}
        for gone in self.progress.keys() - members:
            del self.progress[gone]
        for new in members - self.progress.keys():
            # Assume at first that the member has the whole log (§5.3). If not, it rejects an append, and `next` drops.
            self.progress[new] = Progress(self._raft.log.last_index + 1, urgent_sent_at=now, heard_at=now)
        self.progress = dict(sorted(self.progress.items()))  # a set's order varies by process, and a seed must replay
        self._finish_read_round()  # the round may have been waiting for a member that is now removed

    def tick(self, now: float) -> None:
        """Schedule the periodic work for the next `send_appends`, and call off a transfer that takes too long."""
        self._announce_commit = True
        self._digest_due = set(self.progress)
        if self.transfer_to and now >= self._transfer_deadline:
            self.transfer_to = None  # otherwise a dead successor would block all writes for ever (diss. §3.10)

    def connected(self, peer: str) -> None:
        """There is a new connection to `peer`. Appends on the old one may be lost, so probe the member again."""
        if progress := self.progress.get(peer):
            progress.sent_at = float("-inf")
            progress.has_applied = False
            if progress.sending is not Sending.SNAPSHOT:
                self._probe(progress, progress.match + 1 if progress.match else progress.next)

    # --- majorities ---------------------------------------------------------------------------------------------

    def is_majority(self, agrees: Callable[[str, Progress], bool]) -> bool:
        """Whether `agrees(id, progress)` holds for a majority of the voters. The leader itself always agrees."""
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
        """Like `is_followed`, but a member that is busy with a large message counts as if it had answered."""
        return self.is_majority(lambda _, progress: progress.excused_until > since)

    def advance_commit(self) -> None:
        """Commit up to the latest entry of this term that a majority of the voters has on disk (§5.3).

        Every later leader needs the vote of one member of that majority. That member refuses a candidate that lacks the
        entry, so the entry is never overwritten (§5.4.1).
        """
        raft = self._raft
        voters = raft.config.voters
        matches = []
        for voter in voters:
            # The leader writes to its disk while it replicates, so its own copy may not count yet (diss. §10.2.1).
            matches.append(raft.durable if voter == raft.id else self.progress[voter].match)
        matches.sort()
        index = matches[(len(voters) - 1) // 2]  # the highest index that a majority has: 7 for [4, 7, 9]
        # Count replicas only for entries of this term (§5.4.2, Figure 8). Say A alone has x at index 2 from term 1, and
        # C alone has y there from term 2. A is elected for term 3 and copies x to B, so a majority has x. But if A now
        # crashes, C can win B's vote, because its last term is higher, and overwrite x. Once B also has an entry of
        # term 3, it refuses C, and x is safe.
        if index > raft.commit and index >= self.term_begin:
            raft.commit = index

    @property
    def needs_own_save(self) -> bool:
        """Whether the end of the leader's own save might commit an entry: a follower has already acknowledged an
        uncommitted one, or the leader is the only voter."""
        for progress in self.progress.values():
            if progress.match > self._raft.commit:
                return True
        return len(self._raft.config.voters) == 1

    # --- sending ------------------------------------------------------------------------------------------------

    def send_appends(self, now: float) -> None:
        """Send every member the entries that it lacks, or a heartbeat if one is due."""
        self._now = now
        if self.reads.waiting:
            self._start_read_round()
        last_index = self._raft.log.last_index
        for peer, progress in self.progress.items():
            sent = False
            while progress.next <= last_index and self._may_send(progress) and self._send_batches(peer, progress):
                sent = True
            # Without heartbeats, the followers of an idle leader would time out and elect another (§5.2). A heartbeat
            # also goes out early to deliver a new commit index, or a new round of read confirmations.
            is_due = now - progress.sent_at >= self._raft.timing.heartbeat_s
            lacks_commit = self._announce_commit and progress.commit_sent < self._raft.commit
            if not sent and (is_due or lacks_commit or progress.round_sent < self.reads.round):
                self._send_heartbeat(peer, progress)
                sent = True
            if sent:
                progress.sent_at = now
            # Beyond the paper: on a slow link, all of the above may queue behind earlier entries for longer than the
            # election timeout. An urgent heartbeat overtakes them, so that the member does not start an election.
            if now - progress.urgent_sent_at >= self._raft.timing.heartbeat_s:
                self._raft.send(self._empty_append(peer, progress, progress.match))
        self._announce_commit = False

    def urgent_heartbeats(self) -> list[Append]:
        """A heartbeat for every member, which may overtake all other messages."""
        return [self._empty_append(peer, progress, progress.match) for peer, progress in self.progress.items()]

    def send_last_appends(self) -> None:
        """Send every member one more append before this leader steps down, so that all learn the commit index."""
        for progress in self.progress.values():
            progress.sent_at = float("-inf")
        self.send_appends(self._now)

    def _may_send(self, progress: Progress) -> bool:
        """Whether the member may be sent more entries before it has answered the earlier ones (flow control)."""
        if progress.sending is Sending.REPLICATE:
            return len(progress.in_flight) < self._raft.bounds.appends_in_flight_max
        return progress.sending is Sending.PROBE and not progress.in_flight

    def _send_batches(self, peer: str, progress: Progress) -> bool:
        """Send one append with the batches from `progress.next` on. If the log has compacted them, ask for a snapshot
        instead (§7), and return False."""
        prev = progress.next - 1
        prev_term = self._raft.log.term_at(prev)
        if prev_term is None:
            self._need_snapshot(peer, progress)
            return False
        batches = tuple(self._raft.log.after(prev, self._raft.bounds.append_bytes_max))
        self._raft.send(self._append_message(peer, progress, prev, prev_term, batches))
        progress.commit_sent = self._raft.commit
        progress.in_flight.append(batches[-1].last)
        if len(batches[-1].data) > LARGE_BYTES:  # beyond the paper: see `Progress.excused_until`
            progress.large_index = batches[-1].last
            progress.large_bytes = max(progress.large_bytes, len(batches[-1].data))
        if progress.sending is Sending.REPLICATE:
            progress.next = batches[-1].last + 1  # assume that they arrive; if not, the next append is rejected
        return True

    def _send_heartbeat(self, peer: str, progress: Progress) -> None:
        """Send an append without entries, whose previous index is `progress.next - 1`. If an earlier append was lost,
        the member rejects this one, and so the leader learns that it must send the entries again."""
        self._raft.send(self._empty_append(peer, progress, progress.next - 1))
        progress.commit_sent = self._raft.commit

    def _empty_append(self, peer: str, progress: Progress, prev: int) -> Append:
        """An append without entries. The member accepts it if it has the leader's log up to the index `prev`."""
        prev_term = None if progress.sending is Sending.SNAPSHOT else self._raft.log.term_at(prev)
        if prev_term is None:
            prev = prev_term = 0  # every log matches at index 0, so this heartbeat only says who leads
        return self._append_message(peer, progress, prev, prev_term, ())

    def _append_message(
        self, peer: str, progress: Progress, prev: int, prev_term: int, batches: tuple[Batch, ...]
    ) -> Append:
        """Build AppendEntries (Figure 2) for `peer`, with the fields that ddb adds to it."""
        raft = self._raft
        progress.round_sent = self.reads.round
        # If the member has acknowledged the entry `prev`, this heartbeat passes its consistency check whenever it
        # arrives. So it may overtake the entries that are still on their way.
        urgent = not batches and prev <= progress.match
        if urgent:
            progress.urgent_sent_at = self._now
        digest = None
        if not batches and peer in self._digest_due:
            self._digest_due.remove(peer)
            digest = raft.digest
        acknowledged, dispensable, prev_at_ms = (
            (0, False, None) if progress.sending is Sending.REPLICATE else self._loss_evidence(peer, progress, prev)
        )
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
            dispensable,
            prev_at_ms,
            urgent,
        )

    def _loss_evidence(self, peer: str, progress: Progress, prev: int) -> tuple[int, bool, int | None]:
        """Beyond the paper: the fields `acknowledged`, `dispensable` and `prev_at_ms` of an append, with which `peer`
        can notice that a disk has lost entries (raft_losses.py). Entries get lost across a restart, and a new
        connection begins with a probe. So appends need not carry these fields during normal replication.

        `dispensable` says that this leader has a majority without `peer`, which may therefore give up its data.
        """
        raft = self._raft
        dispensable = progress.match > 0 and self.is_followed(self._now - raft.timing.election_timeout_s, without=peer)
        is_probe = progress.sending is Sending.PROBE and prev > raft.log.base_index
        return progress.match, dispensable, raft.log.batch_at(prev).at_ms if is_probe else None

    # --- answers ------------------------------------------------------------------------------------------------

    def heard(self, peer: str, now: float) -> None:
        """Note that `peer` has answered a chunk of a snapshot, so it still follows this leader."""
        if progress := self.progress.get(peer):
            progress.heard_at = now
            progress.has_answered = True

    def on_append_reply(self, m: AppendReply, now: float) -> None:
        """Handle a follower's reply to an append: go back in the log if it was rejected, and otherwise commit what a
        majority now has (Figure 2, rules for leaders). Raises BadRequest if it answers something that was never sent.
        """
        raft = self._raft
        if m.match > raft.log.last_index or m.round > self.reads.round:
            raise self._impossible_reply(m)
        self._now = now
        progress = self.progress.get(m.src)
        if progress is None:  # the sender is no longer a member
            return
        progress.note_health(m, raft.commit, raft.log.last_index, now)  # beyond the paper
        if m.round > progress.round:  # even a rejection shows that the member still follows this leader (diss. §6.4)
            progress.round = m.round
            self._finish_read_round()

        if not m.ok:
            self._back_up(m, progress)
            return
        while progress.in_flight and progress.in_flight[0] <= m.match:
            progress.in_flight.popleft()
        if m.match > progress.match:  # replies can arrive out of order, and an older one must not lower `match`
            progress.match = m.match
            if m.match > raft.commit:
                self.advance_commit()
        if progress.sending is Sending.PROBE and m.match >= progress.next - 1:
            # The logs are equal up to where the leader would go on, so the rest can be sent without waiting.
            progress.sending = Sending.REPLICATE
            progress.next = max(progress.next, m.match + 1)
            progress.in_flight.clear()  # this reply may be a heartbeat's, and the probe's own may never come
        if progress.next <= raft.log.base_index and progress.sending is not Sending.SNAPSHOT:
            # The entries that the member needs next were compacted while its replies were getting lost (§7).
            self._need_snapshot(m.src, progress)
        if self.transfer_to == m.src:
            self._finish_transfer()

    def _impossible_reply(self, m: AppendReply) -> BadRequest:
        """The error for a reply to entries, or to a round of read confirmations, that this leader never sent."""
        last_index = self._raft.log.last_index
        if m.match > last_index:
            return BadRequest(f"{m.src} acknowledged entries up to {m.match}, but the log ends at {last_index}")
        return BadRequest(f"{m.src} confirmed read round {m.round}, but the latest round is {self.reads.round}")

    def _back_up(self, m: AppendReply, progress: Progress) -> None:
        """The follower rejected an append, because its log differs at `m.rejected`. Probe again at an earlier index,
        and skip a whole term at a time (§5.3, the last paragraphs).

        Say the terms of the leader's entries are 1 1 2 2 4 4, and those of the follower's are 1 1 2 2 2 2. The follower
        rejects index 6 and hints at term 2. The leader's own term 2 ends at index 4, so it goes on with index 5.
        """
        if progress.sending is Sending.SNAPSHOT or m.rejected <= progress.match or m.rejected >= progress.next:
            return  # a late reply to an old append: the leader has moved on since
        log = self._raft.log
        upto = min(m.rejected, log.last_index) - 1
        last_shared = log.term_end(m.hint_term, upto) if m.hint_term else None
        # If the leader has no entry of the hinted term, go on at the index that the follower suggests.
        next_index = last_shared + 1 if last_shared is not None else min(m.hint_index, m.rejected)
        next_index = max(next_index, progress.match + 1)  # acknowledged entries need not be sent again
        if next_index > log.base_index + 1:
            next_index = log.begin_at(next_index)  # batches are sent whole
        self._probe(progress, next_index)

    def _probe(self, progress: Progress, next_index: int) -> None:
        """Start probing at `next_index`. The next append tests whether the member has the entry before that index."""
        progress.sending = Sending.PROBE
        progress.in_flight.clear()
        progress.next = next_index

    # --- read indexes (diss. §6.4) ------------------------------------------------------------------------------

    def _start_read_round(self) -> None:
        """Begin a round of confirmations for the reads that wait, unless another round is under way."""
        # A new leader must first commit an entry of its own term (§8). Say A commits entry 5, answers the client, and
        # crashes. B is elected with entry 5 in its log, but with commit index 4. A read at 4 would miss the write.
        if self.reads.confirming or not self.has_committed:
            return
        self.reads.start_round(self._raft.commit)
        if len(self._raft.config.voters) == 1:  # a single voter needs nobody's answer
            self._finish_read_round()

    def _finish_read_round(self) -> None:
        """If a majority has confirmed the round that is under way, send the read index to all who asked for it."""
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
                # The member can't answer its reads before it knows that the read index is committed. Tell it now.
                self._send_heartbeat(member, progress)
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
        """Resume replication to `peer`, which has installed the snapshot of `index`. If `index` is None, sending the
        snapshot has failed, and a new probe finds out what the member needs."""
        if (progress := self.progress.get(peer)) and progress.sending is Sending.SNAPSHOT:
            progress.match = max(progress.match, index or 0)
            self._probe(progress, (index or max(progress.match, self._raft.log.base_index)) + 1)

    # --- transfer of the leadership (diss. §3.10) ---------------------------------------------------------------

    def transfer(self, to: str, now: float) -> None:
        """Bring the voter `to` up to date, then tell it to campaign. Each step may take an election timeout."""
        self._now = now
        self.transfer_to = to
        self._transfer_deadline = now + self._raft.timing.election_timeout_s
        self._told_to_campaign = False
        self._finish_transfer()

    def _finish_transfer(self) -> None:
        """Tell the successor to campaign once it has the whole log. Any earlier, voters with a longer log would refuse
        it (§5.4.1), and its higher term would have unseated this leader for nothing."""
        if self.transfer_to is None or self._told_to_campaign:
            return
        if self.progress[self.transfer_to].match == self._raft.log.last_index:
            self._told_to_campaign = True
            # Block writes for another timeout. A new entry would put the voters' logs ahead of the successor's.
            self._transfer_deadline = self._now + self._raft.timing.election_timeout_s
            self._raft.send(TimeoutNow(self._raft.id, self.transfer_to, self._raft.term))

    def most_advanced(self) -> str | None:
        """The id of the other voter that has acknowledged most of the log. None if there is no other voter."""
        others = [voter for voter in self._raft.config.voters if voter != self._raft.id]
        return max(others, key=lambda voter: self.progress[voter].match, default=None)
