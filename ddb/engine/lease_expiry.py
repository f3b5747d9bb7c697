"""When leases end: the leader counts their time, renews it on a keepalive, and proposes their end.

If the owner of a lease dies, the keepalives stop. When the ttl is over, the leader proposes `lease_expire`, and each
node that applies that entry deletes the lease with its keys (state/leases.py). Sessions that nobody uses end in the
same way.

A new leader can't know of the last keepalive, so it gives a lease its full ttl again. If that were all, a lease would
live as long as the leader keeps changing. So a leader logs the end of each *overdue* lease, and from then on how its
clock advances (`lease_time`, from feature level 2 on). The next leader goes on counting from there. A lease is overdue
after two fifths of its ttl without a keepalive. If the last leader did not stay long enough to notice that, this one
may not either, so it calls the lease overdue at once.

Invariants:
- Only an entry of the log ends a lease. A leader that was paused or cut off may propose one, but no majority accepts
  it.
- A lease lives for its ttl after the client sent the last keepalive that was answered. To be sure of that, the leader
  answers only after a majority has confirmed it (ReadIndex, Raft dissertation §6.4). Any new leader was elected later
  than that, and gives the lease its full ttl again, unless the log calls it overdue.
- A keepalive is answered only when no entry, applied or proposed, holds an end from before it. So the keepalive of an
  overdue lease waits for an entry that takes this back. Any other keepalive writes nothing.
- The lease clock never runs ahead: a leader logs only time that has passed, and the next one begins at that reading.
- A lease without keepalives ends after about twice its ttl with a leader. At most two leaders lose two fifths each
  before it is overdue, and each later one loses one step of the clock.
- Only the leader's monotonic clock counts, never the time of day.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Any, Final

from ddb.cluster.upgrades import LEASE_TIME_LEVEL
from ddb.errors import BadRequest, Forbidden, NoLeader
from ddb.protocol.messages import Command, FreeSpace
from ddb.protocol.waiter import Waiter
from ddb.replica.replica import Replica
from ddb.state.commands import SCAN_LIMIT, SCAN_LIMIT_MAX, whole
from ddb.state.leases import KEYS_MAX, seconds, unknown_lease
from ddb.wire import encode, splice

log = logging.getLogger(__name__)

SESSION_UNUSED_S: Final = 3600.0
SESSION_UNUSED_CROWDED_S: Final = 60.0  # the same when the cluster, or the session's user, is running out of sessions
SESSIONS_EVERY_S: Final = 10.0  # between two searches for unused sessions
EXPIRED_AT_ONCE_MAX: Final = 1000  # leases or sessions in one entry
LOOK_EVERY_S: Final = 2e-5  # for each lease: so much time is between two looks at all deadlines

OVERDUE_SHARE: Final = 0.4  # of the ttl; a holder renews after a third
OVERDUE_MIN_S: Final = 1.0  # less is within the jitter of a busy holder
NOTICE_S: Final = 1.0  # that a leader may need to begin, to notice an overdue lease, and to commit that
NOTED_AT_ONCE_MAX: Final = 10_000  # overdue leases in one entry
STEP_MIN_S: Final = 0.25  # of the lease clock
STEP_SHARE: Final = 1 / 8  # of the time that the leader has led, so that one that stays seldom logs the clock

LATE_S: Final = 0.25
"""A tick that comes so much later than the one before followed a pause of the process."""
GRACE_S: Final = 0.25
"""For so long after a pause no lease ends: first the leader reads the keepalives that waited in its sockets."""
GRACE_EVERY_S: Final = 1.0
"""A process that is always late must end leases all the same, so it gets no second grace period before this."""


@dataclass(slots=True)
class _Renewal:
    """The keepalive of an overdue `lease`. `reader` gets `reply` when the entry that renews it is applied."""

    lease: int
    reader: Waiter
    reply: bytes
    is_proposed: bool = False


class LeaseExpiry:
    """The deadlines that one member keeps while it leads.

    `now` is the monotonic clock. `wall_ms` is the time that a leader stamps into entries.
    """

    def __init__(
        self,
        replica: Replica,
        now: Callable[[], float],
        wall_ms: Callable[[], int],
        session_unused_s: float = SESSION_UNUSED_S,
    ) -> None:
        self._replica = replica
        self._now = now
        self._session_unused_s = session_unused_s
        self._wall_ms = wall_ms
        self._term = 0  # in which this member has last led and counted
        self._ticked_at = float("inf")
        self._paused_at = float("-inf")
        self._deadlines: dict[int, float] = {}  # by lease, without those whose end was proposed
        self._newest = 0  # the last lease that is in them
        self._look_at = 0.0  # when to look at them again
        self._heard = (0, 0.0, 0.0)  # the term of the latest leader, and when this member first and last heard it
        self._last_led_s = 0.0  # for how long it heard the leader before that one
        self._began_at = 0.0
        self._began_ms = 0  # the lease clock at that moment
        self._doubted: set[int] = set()  # leases that are overdue because the last leader did not stay
        self._search_at = 0.0  # when to look for overdue leases again
        self._step_at = 0.0  # when to log the lease clock again
        self._noting_index = 0  # of the latest `lease_time`; only one is under way at a time
        self._noting: dict[int, int] = {}  # the ends in it, until it is applied
        self._renewals: list[_Renewal] = []
        self._used: dict[int, tuple[int, float]] = {}  # by session: its last revision, and when that was noticed
        self._sessions_at = 0.0

    # --- requests -----------------------------------------------------------------------------------------------

    def answer_keepalive(self, request: dict[str, Any], reader: Waiter, user: int = 0) -> None:
        """The op `lease_keepalive`, at the leader. Raises BadRequest."""
        lease = whole(request, "lease")

        def confirmed() -> bytes | None:
            now = self._now()
            if not self.leads(now):
                raise NoLeader("The leader has changed meanwhile; ask again.")
            machine = self._replica.machine
            machine.leases.require(lease, machine.lease_owner(user))
            reply = b'{"ok":true,"lease":%d,"ttl":%b}' % (lease, encode(seconds(self.keep_alive(lease, now))))
            if lease in machine.leases.overdue or lease in self._noting:
                self._renewals.append(_Renewal(lease, reader, reply))
                return None
            return reply

        self._replica.reads.confirm(reader, confirmed)

    def answer_list(self, request: dict[str, Any], reader: Waiter, user: int = 0) -> None:
        """The op `lease_list`, at any node: one lease with its keys, that of a key, or a page of leases. Raises
        BadRequest."""
        lease = None if request.get("lease") is None else whole(request, "lease")
        key = request.get("key")
        if key is not None and type(key) is not str:
            raise BadRequest("`key` must be a string.")
        limit = whole(request, "limit", 1, SCAN_LIMIT_MAX, SCAN_LIMIT)
        start = whole(request, "from", 0, default=0)
        self._replica.reads.confirm(reader, lambda: self._listed(lease, key, start, limit, user))

    def _listed(self, lease: int | None, key: str | None, start: int, limit: int, user: int) -> bytes:
        state = self._replica.state
        machine = self._replica.machine
        leases = machine.leases
        owner = machine.lease_owner(user)
        more = False
        if lease is not None:
            leases.require(lease, owner)
            items = [{**self._item(lease), "attached": leases.keys(lease)}]
        else:
            there = leases.ttl_ms if key is None else [leases.of[key]] if key in leases.of else []
            if key is not None and owner is not None:
                machine.users.require(user).rights.check(["get", key])
                if there and leases.owner[leases.of[key]] != owner:
                    raise Forbidden("This key ends with a lease of somebody else, who has to change it.")
            later = (lease for lease in there if lease >= start and owner in (None, leases.owner[lease]))
            items = [self._item(lease) for lease in islice(later, limit)]
            more = next(later, None) is not None
        body = encode({"ok": True, "leases": items, "more": more, "rev": machine.applied})
        return splice(body, state.leader_field) if state.leader_field and not state.is_leader else body

    def _item(self, lease: int) -> dict[str, Any]:
        leases = self._replica.machine.leases
        item = {"lease": lease, "ttl": seconds(leases.ttl_ms[lease]), "keys": leases.key_count(lease)}
        remaining_s = self.remaining_s(lease, self._now())
        if remaining_s is not None:
            item["remaining"] = round(remaining_s, 3)
        return item

    # --- time ---------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Propose the end of what is due. Every member calls this often; only the leader does anything."""
        if now - self._ticked_at > LATE_S and now - self._paused_at > GRACE_EVERY_S:
            self._paused_at = now
        self._ticked_at = now
        self._note_leader(now)
        if not self.leads(now):
            self._give_up_renewals(math.inf)
            return
        self._note_granted(now)
        is_noted = self._replica.machine.applied >= self._noting_index
        if is_noted:
            self._noting = {}
            self._answer_renewals()
        self._give_up_renewals(now)
        if not self.may_propose(now):
            return
        if now >= self._look_at:
            self._expire_leases(now)
        if is_noted and self._replica.raft.config.level >= LEASE_TIME_LEVEL:
            self._log_time(now)
        if now >= self._sessions_at:
            self._sessions_at = now + min(SESSIONS_EVERY_S, self._session_unused_s / 10)
            self._expire_sessions(now)

    def leads(self, now: float) -> bool:
        """Whether this member leads and has applied an entry of its own term. It counts from then on."""
        raft = self._replica.raft
        machine = self._replica.machine
        if not raft.has_committed_in_term or self._replica.state.corrupt:
            return False
        if self._term != raft.term:
            if raft.log.term_at(machine.applied) != raft.term:
                return False
            self._begin(raft.term, now)
        return True

    def may_propose(self, now: float) -> bool:
        """Whether this leader may propose an entry now."""
        has_space = self._replica.state.space_for_writes is not FreeSpace.NOTHING
        return has_space and self._replica.raft.transfer_to is None and now >= self._paused_at + GRACE_S

    def keep_alive(self, lease: int, now: float) -> int:
        """Give `lease` its full ttl again, and return that in milliseconds. Raises BadRequest.

        A majority must have confirmed this leader after the client asked.
        """
        self._note_granted(now)
        ttl_ms = self._replica.machine.leases.ttl_ms.get(lease)
        if ttl_ms is None or lease not in self._deadlines:  # an end that was proposed may still be committed
            raise unknown_lease(lease)
        self._deadlines[lease] = now + ttl_ms / 1000
        self._doubted.discard(lease)
        return ttl_ms

    def remaining_s(self, lease: int, now: float) -> float | None:
        """How many seconds `lease` has left; None if this member doesn't count them."""
        if not self.leads(now):
            return None
        self._note_granted(now)
        return max(0.0, self._deadlines.get(lease, now) - now)

    def _begin(self, term: int, now: float) -> None:
        self._term = term
        self._deadlines = {}
        self._newest = 0
        self._used.clear()
        self._look_at = self._sessions_at = self._search_at = now
        leases = self._replica.machine.leases
        self._began_at = now
        self._began_ms = leases.clock_ms
        self._step_at = now + STEP_MIN_S
        self._noting_index = 0
        self._noting = {}
        self._give_up_renewals(math.inf)
        self._note_leader(now)
        stayed_s = self._last_led_s - NOTICE_S
        doubted = (lease for lease, ttl_ms in leases.ttl_ms.items() if _overdue_after_s(ttl_ms) > stayed_s)
        self._doubted = {lease for lease in doubted if self._replica.raft.log.term_at(lease) != term}  # not its own

    def _note_granted(self, now: float) -> None:
        """Begin to count the leases that were granted since the last call, or all of them in a new term."""
        leases = self._replica.machine.leases
        ttl_ms = leases.ttl_ms
        for lease in takewhile(lambda lease: lease > self._newest, reversed(ttl_ms)):
            if lease in leases.overdue:
                self._deadlines[lease] = self._began_at + (leases.overdue[lease] - self._began_ms) / 1000
            else:
                self._deadlines[lease] = now + ttl_ms[lease] / 1000
        self._newest = next(reversed(ttl_ms), 0)

    def _expire_leases(self, now: float) -> None:
        leases = self._replica.machine.leases
        self._deadlines = {lease: due for lease, due in self._deadlines.items() if lease in leases.ttl_ms}
        self._look_at = now + LOOK_EVERY_S * len(self._deadlines)
        ending: list[int] = []
        keys = 0
        for lease in [lease for lease, due in self._deadlines.items() if due <= now]:
            keys += leases.key_count(lease)
            if len(ending) == EXPIRED_AT_ONCE_MAX or (ending and keys > KEYS_MAX):
                self._look_at = now  # again at once
                break
            del self._deadlines[lease]
            ending.append(lease)
        if ending:
            log.info("%r: the leases %s run out", self._replica, ", ".join(map(str, ending[:10])))
            self._propose(["lease_expire", sorted(ending)])

    def _expire_sessions(self, now: float) -> None:
        sessions = self._replica.machine.sessions
        used: dict[int, tuple[int, float]] = {}
        for client, rev in sessions.last_uses():
            known = self._used.get(client)
            used[client] = known if known is not None and known[0] == rev else (rev, now)
        self._used = used
        crowded_s = min(self._session_unused_s, SESSION_UNUSED_CROWDED_S)
        unused = (
            (client, rev)
            for client, (rev, since) in used.items()
            if now - since >= self._session_unused_s or (now - since >= crowded_s and sessions.is_crowded(client))
        )
        ending = sorted(islice(unused, EXPIRED_AT_ONCE_MAX))
        if ending:
            log.info("%r: %d sessions were not used for long", self._replica, len(ending))
            self._propose(["session_expire", [[client, rev] for client, rev in ending]])

    # --- what the next leader must know -------------------------------------------------------------------------

    def _note_leader(self, now: float) -> None:
        """Measure how long each leader stays. A member that has just started knows of none that stayed."""
        raft = self._replica.raft
        if raft.hears_leader(now):
            term, first, last = self._heard
            if term != raft.term:
                self._last_led_s = last - first
                first = now
            self._heard = (raft.term, first, now)

    def _log_time(self, now: float) -> None:
        """Propose an entry if leases have become overdue, if overdue ones were renewed, or if the clock is due."""
        ends = self._newly_overdue(now) if now >= self._search_at else {}
        if ends or self._renewals or (self._replica.machine.leases.overdue and now >= self._step_at):
            renewed = sorted({renewal.lease for renewal in self._renewals})
            self._propose(["lease_time", math.floor(self._clock_ms(now)), [*map(list, ends.items())], renewed])
            self._noting_index = self._replica.raft.log.last_index
            self._noting = ends
            self._step_at = now + max(STEP_MIN_S, STEP_SHARE * (now - self._began_at))
            for renewal in self._renewals:
                renewal.is_proposed = True

    def _newly_overdue(self, now: float) -> dict[int, int]:
        """The ends of overdue leases that the log does not have yet, by the lease clock."""
        leases = self._replica.machine.leases
        ends: dict[int, int] = {}
        for lease, due in self._deadlines.items():
            ttl_ms = leases.ttl_ms.get(lease)
            if ttl_ms is None or lease in leases.overdue:
                continue
            if lease in self._doubted or now >= due - ttl_ms / 1000 + _overdue_after_s(ttl_ms):
                ends[lease] = math.ceil(self._clock_ms(due))
                if len(ends) == NOTED_AT_ONCE_MAX:
                    return ends  # and search again at once
        self._search_at = now + max(STEP_MIN_S, LOOK_EVERY_S * len(self._deadlines))
        return ends

    def _clock_ms(self, at: float) -> float:
        """The reading of the lease clock when the monotonic clock reads `at`."""
        return self._began_ms + 1000 * (at - self._began_at)

    def _answer_renewals(self) -> None:
        """Answer the keepalives whose entry is applied."""
        for renewal in self._renewals:
            if renewal.is_proposed and renewal.lease in self._deadlines:
                renewal.reader.reply(renewal.reply)
            elif renewal.is_proposed:  # the entry took longer than the ttl
                renewal.reader.fail(unknown_lease(renewal.lease))

    def _give_up_renewals(self, until: float) -> None:
        """Fail the keepalives whose deadlines are not after `until`, and forget all that have their answer."""
        for renewal in self._renewals:
            if renewal.reader.deadline <= until and not renewal.reader.done:
                renewal.reader.fail(NoLeader("No majority has noted the keepalive yet; ask again."))
        self._renewals = [renewal for renewal in self._renewals if not renewal.reader.done]

    def _propose(self, command: Command) -> None:
        """Propose `command` without the queue of the clients' writes. Writes in that queue are proposed again by the
        next leader, which must not happen here: the next leader counts for itself."""
        self._replica.raft.propose([encode(command)], [command], self._wall_ms())


def _overdue_after_s(ttl_ms: int) -> float:
    """After how long without a keepalive a lease is overdue."""
    return max(OVERDUE_MIN_S, OVERDUE_SHARE * ttl_ms / 1000)
