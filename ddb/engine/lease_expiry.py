"""Lease expiry: the leader keeps a deadline for each lease, moves it on a keepalive, and proposes the lease's end.

If the owner of a lease dies, the keepalives stop. When the ttl is over, the leader proposes `lease_expire`, and each
node that applies that entry deletes the lease with its keys (state/leases.py). Sessions that nobody uses end in the
same way.

Keepalives are normally not logged, so a new leader gives each lease its full ttl again. That alone is not enough: if
the leader changed every 8 s, a dead owner's lease of 15 s would never end. So a lease counts as *overdue* after two
fifths of its ttl without a keepalive. The leader then logs when the lease will end, as a reading of the replicated
*lease clock*, and regularly logs how far that clock has advanced (`lease_time`, from feature level 2 on). The next
leader continues from there. If the previous leader did not last long enough to find a lease overdue, the new leader may
not either, so it treats that lease as overdue at once.

Time in which the leader's process is paused counts against no lease, because nobody could renew one. A long pause is
like a restart: a lease that is not overdue gets its full ttl again, but only once between two keepalives.

Invariants:
- Only a log entry ends a lease. A leader A that was cut off may propose one while the new leader B renews the lease,
  but no majority accepts A's entry.
- A lease lives for its full ttl after the client sent the last keepalive that was answered. So the leader answers only
  after a majority has confirmed that it still leads (ReadIndex, Raft dissertation §6.4). Otherwise a deposed A could
  renew a lock's lease while B ends it, and two clients would hold the lock.
- The keepalive of an overdue lease is answered only after a log entry has withdrawn the logged end. Otherwise the next
  leader would end the lease at that old time. Any other keepalive writes nothing to the log.
- The lease clock never runs ahead: a leader logs only time that has passed, and the next one begins at that reading.
- A lease without keepalives ends after about twice its ttl, counting only time in which a leader runs. At most two
  leaders waste two fifths of the ttl each before it is overdue. Each later leader wastes only the time since it last
  logged the clock.
- Only the leader's monotonic clock counts. With the time of day, setting the clock forward would end leases early.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Any, Final

from ddb.errors import BadRequest, DdbError, Forbidden, NoLeader, Overloaded
from ddb.protocol.commands import SCAN_LIMIT, SCAN_LIMIT_MAX, whole
from ddb.protocol.grammar import Command, timed
from ddb.protocol.messages import FreeSpace
from ddb.protocol.request_size import SMALL_ROWS
from ddb.protocol.waiter import Waiter
from ddb.replica.reads import LEASES, LEASES_LARGE
from ddb.replica.replica import Replica
from ddb.state.leases import KEYS_MAX, seconds, unknown_lease
from ddb.strict_json import encode, splice
from ddb.util.plural import plural

log = logging.getLogger(__name__)

SESSION_UNUSED_S: Final = 3600.0
# If the cluster or a user has nearly reached its limit of open sessions, its sessions expire after being idle for only
# this long.
SESSION_UNUSED_CROWDED_S: Final = 60.0
SESSIONS_EVERY_S: Final = 10.0  # how often the leader looks for idle sessions
EXPIRED_AT_ONCE_MAX: Final = 1000  # the most leases or sessions that one entry ends
# Each check for expired leases goes through all leases. So the leader waits this long per lease before the next check:
# 2 s for 100,000 leases.
CHECK_PAUSE_PER_LEASE_S: Final = 2e-5

# A lease is *overdue* after this share of its ttl without a keepalive. The leader then logs when it will end, so that
# the next leader does not give it a full ttl again. A live owner renews sooner, after a third of the ttl.
OVERDUE_SHARE: Final = 0.4
OVERDUE_MIN_S: Final = 1.0  # no lease is overdue sooner, because a busy owner's keepalive may be a little late
NOTICE_S: Final = 1.0  # the time that a leader may need to take office, find an overdue lease, and commit that fact
OVERDUE_AT_ONCE_MAX: Final = 10_000  # the most overdue leases that one `lease_time` entry lists
# While leases are overdue, the leader regularly logs how much time has passed for them (the *lease clock*). The
# interval is STEP_SHARE of the time for which it has led, but at least STEP_MIN_S. So a stable leader seldom writes
# such an entry.
STEP_MIN_S: Final = 0.25
STEP_SHARE: Final = 1 / 8

LATE_S: Final = 0.25
"""If two ticks are further apart than this, the process was busy or paused. If long work has not reported progress
either, it was paused. This much of each pause still counts, so that a leader that keeps stalling ends leases, too."""
GRACE_S: Final = 0.25
"""No lease ends for this long after a late tick, so that the leader first reads the keepalives in its sockets."""
GRACE_EVERY_S: Final = 1.0
"""A new grace period (GRACE_S) begins only after a tick that came this long after the previous one began. Otherwise an
overloaded leader, whose ticks are always late, would never end a lease."""


@dataclass(slots=True)
class _Renewal:
    """The keepalive of an overdue `lease`. `reader` gets `reply` when the entry that renews it is applied."""

    lease: int
    reader: Waiter
    reply: bytes
    is_proposed: bool = False


class LeaseExpiry:
    """Ends leases and idle sessions while this member is the leader. The deadlines are only in its memory.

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
        self._term = 0  # the last term in which this member was leader and kept deadlines
        self._ticked_at = float("inf")
        self._late_at = float("-inf")
        self._ran_at = now()  # the last tick, or the last progress of long work
        self._restarted: set[int] = set()  # leases that a pause has given their full ttl since their last keepalive
        self._deadlines: dict[int, float] = {}  # when each lease ends; a lease is removed once its end is proposed
        self._newest_lease = 0  # the id of the newest lease that has been given a deadline
        self._expiry_check_at = 0.0  # when to check the deadlines again
        # The term of the latest leader, and when this member first and last heard it.
        self._leader_heard = (0, 0.0, 0.0)
        self._previous_leader_s = 0.0  # for how long this member heard the previous leader
        self._began_at = 0.0  # when this member began to keep deadlines in its current term
        self._began_ms = 0  # the reading of the lease clock at `_began_at`
        # Leases that count as overdue because the previous leader's time in office was short.
        self._overdue_at_once: set[int] = set()
        self._overdue_check_at = 0.0  # when to look for overdue leases again
        self._log_clock_at = 0.0  # when to log the lease clock again
        self._lease_time_index = 0  # the log index of the latest `lease_time` entry; only one is in flight at a time
        self._proposed_ends: dict[int, int] = {}  # by lease id: the end time in that entry, until it is applied
        self._renewals: list[_Renewal] = []
        # For each session: the revision of its last use, and when this leader first saw that revision.
        self._last_uses: dict[int, tuple[int, float]] = {}
        self._session_check_at = 0.0
        replica.on_long_work.append(self._skip_pause)

    # --- requests -----------------------------------------------------------------------------------------------

    def answer_keepalive(self, request: dict[str, Any], reader: Waiter, user: int = 0) -> None:
        """Handle a `lease_keepalive` request at the leader. The reply waits until a majority has confirmed that this
        member still leads. Raises BadRequest if the field `lease` is malformed."""
        lease = whole(request, "lease")

        def renew() -> int:
            now = self._now()
            if not self.leads(now):
                raise NoLeader("The leader has just changed. Retry the request.")
            machine = self._replica.machine
            machine.leases.require(lease, machine.lease_owner(user))
            return self.keep_alive(lease, now)

        def confirmed() -> bytes | None:
            reply = b'{"ok":true,"lease":%d,"ttl":%b}' % (lease, encode(seconds(renew())))
            if lease in self._replica.machine.leases.overdue or lease in self._proposed_ends:
                # The log says when this overdue lease will end, or soon will. If this leader replied now and then
                # crashed, the next leader would end the lease at that time. So the reply waits for an entry that
                # withdraws it.
                self._renewals.append(_Renewal(lease, reader, reply))
                return None
            return reply

        # The lease must not end or become overdue while its keepalive waits at a busy leader. Moving the deadline is
        # always safe. Only the reply is a promise, and so is an error: both wait for the confirmation.
        with contextlib.suppress(DdbError):
            renew()
        self._replica.reads.confirm(reader, confirmed)

    def answer_list(self, request: dict[str, Any], reader: Waiter, user: int = 0) -> None:
        """Handle a `lease_list` request at any node. It asks for one `lease` with its keys, for the lease of one `key`,
        for a page of all leases, or for the leased keys `among` some. Raises BadRequest if a field is malformed."""
        if (among := request.get("among")) is not None:
            if type(among) is not list or len(among) > SCAN_LIMIT_MAX or any(type(key) is not str for key in among):
                raise BadRequest(f"`among` must be a list of at most {SCAN_LIMIT_MAX:,} keys.")
            command = LEASES_LARGE if len(among) > SMALL_ROWS else LEASES
            self._replica.reads.confirm(reader, lambda: self._leased_among(among, user), command)
            return
        lease = None if request.get("lease") is None else whole(request, "lease")
        key = request.get("key")
        if key is not None and type(key) is not str:
            raise BadRequest("`key` must be a string.")
        limit = whole(request, "limit", 1, SCAN_LIMIT_MAX, SCAN_LIMIT)
        start = whole(request, "from", 0, default=0)
        leases = self._replica.machine.leases
        rows = min(limit, len(leases.ttl_ms)) if lease is None and key is None else leases.key_count(lease or 0)
        command = LEASES_LARGE if rows > SMALL_ROWS else LEASES
        self._replica.reads.confirm(reader, lambda: self._listed(lease, key, start, limit, user), command)

    def _leased_among(self, keys: list[str], user: int) -> bytes:
        machine = self._replica.machine
        if machine.lease_owner(user) is not None:
            rights = machine.users.require(user).rights
            for key in keys:
                rights.check(["get", key])
        return encode({"ok": True, "leased": [key for key in keys if key in machine.leases.of], "rev": machine.applied})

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
                    raise Forbidden("This key is attached to another user's lease. Ask that user to change it.")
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
        """Propose the end of expired leases and idle sessions. Every member calls this often, but only the leader
        proposes anything."""
        self._skip_pause(now)
        if now - self._ticked_at > LATE_S and self._ticked_at - self._late_at > GRACE_EVERY_S:
            self._late_at = now
        self._ticked_at = now
        self._measure_leader(now)
        if not self.leads(now):
            self._give_up_renewals(math.inf)
            return
        self._track_new_leases(now)
        is_time_applied = self._replica.machine.applied >= self._lease_time_index
        if is_time_applied:
            self._proposed_ends = {}
            self._answer_renewals()
        self._give_up_renewals(now)
        if not self.may_propose(now):
            if self._renewals and is_time_applied and self._may_append:
                self._log_time(now, {})
            return
        if now >= self._expiry_check_at:
            self._expire_leases(now)
        if is_time_applied:
            self._log_time(now, self._newly_overdue(now) if now >= self._overdue_check_at else {})
        if now >= self._session_check_at:
            self._session_check_at = now + min(SESSIONS_EVERY_S, self._session_unused_s / 10)
            self._expire_sessions(now)

    def leads(self, now: float) -> bool:
        """Whether this member leads and has applied an entry of its own term. The first time, this starts the
        deadlines.

        Before that entry, a new leader may not have applied everything that is committed (Raft §8). For example, it
        could miss that a lease was renewed, and end the lease at a time that has been withdrawn.
        """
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
        """Whether this leader may propose an entry against a lease now. It may not for GRACE_S after a late tick."""
        return self._may_append and now >= self._late_at + GRACE_S

    @property
    def _may_append(self) -> bool:
        """False while there is no disk space, and while this leader hands over the leadership."""
        return self._replica.state.space_for_writes is not FreeSpace.NOTHING and self._replica.raft.transfer_to is None

    def _skip_pause(self, now: float) -> None:
        """Note that this process runs. If it was paused until now, give the leases that time back."""
        paused_s = now - self._ran_at
        self._ran_at = now
        if paused_s <= LATE_S or not self._replica.state.is_leader:
            return
        leases = self._replica.machine.leases
        self._began_at += paused_s - LATE_S  # the lease clock stood still, so the logged ends move, too
        # A leader that has followers loses its office after such a pause, and the next one starts the leases again.
        is_restart = paused_s >= self._replica.raft.timing.election_timeout_s
        for lease, due in self._deadlines.items():
            full_at = now + leases.ttl_ms.get(lease, 0) / 1000
            if is_restart and not (lease in self._restarted or lease in leases.overdue or lease in self._proposed_ends):
                self._restarted.add(lease)
                self._deadlines[lease] = full_at
            else:
                self._deadlines[lease] = min(due + paused_s - LATE_S, full_at)
        self._restarted.intersection_update(self._deadlines)

    def keep_alive(self, lease: int, now: float) -> int:
        """Give `lease` its full ttl again, and return that in milliseconds. Raises BadRequest if the lease does not
        exist, or if its end has been proposed."""
        self._track_new_leases(now)
        ttl_ms = self._replica.machine.leases.ttl_ms.get(lease)
        # A lease without a deadline still exists, but its end has been proposed. If the keepalive succeeded, the client
        # would trust a lease that ends a moment later.
        if ttl_ms is None or lease not in self._deadlines:
            raise unknown_lease(lease)
        self._deadlines[lease] = now + ttl_ms / 1000
        self._overdue_at_once.discard(lease)
        self._restarted.discard(lease)
        return ttl_ms

    def remaining_s(self, lease: int, now: float) -> float | None:
        """How many seconds `lease` has left; None if this member is not the leader."""
        if not self.leads(now):
            return None
        self._track_new_leases(now)
        return max(0.0, self._deadlines.get(lease, now) - now)

    def _begin(self, term: int, now: float) -> None:
        """Start over as the leader of `term`. Deadlines from an earlier term are void, because other leaders may have
        answered keepalives in between."""
        self._term = term
        self._deadlines = {}
        self._newest_lease = 0
        self._last_uses.clear()
        self._expiry_check_at = self._session_check_at = self._overdue_check_at = now
        leases = self._replica.machine.leases
        self._began_at = self._ran_at = now
        self._began_ms = leases.clock_ms
        self._log_clock_at = now + STEP_MIN_S
        self._lease_time_index = 0
        self._proposed_ends = {}
        self._give_up_renewals(math.inf)
        self._measure_leader(now)
        # Say a lease becomes overdue after 6 s without a keepalive, and the previous leader lasted only 3 s. That
        # leader could not notice a dead owner, and this one may not last longer. Such leases count as overdue at once,
        # unless they were granted in this term. (A lease's id is the index of the entry that granted it.)
        stayed_s = self._previous_leader_s - NOTICE_S
        unchecked = (lease for lease, ttl_ms in leases.ttl_ms.items() if _overdue_after_s(ttl_ms) > stayed_s)
        self._overdue_at_once = {lease for lease in unchecked if self._replica.raft.log.term_at(lease) != term}

    def _track_new_leases(self, now: float) -> None:
        """Set a deadline for each lease that was granted since the last call, or for all leases in a new term.

        A lease that an earlier leader logged as overdue keeps its logged end time. Any other lease gets its full ttl
        from now, because the previous leader may have answered a keepalive just before it failed.
        """
        leases = self._replica.machine.leases
        ttl_ms = leases.ttl_ms
        for lease in takewhile(lambda lease: lease > self._newest_lease, reversed(ttl_ms)):
            if lease in leases.overdue:
                self._deadlines[lease] = self._began_at + (leases.overdue[lease] - self._began_ms) / 1000
            else:
                self._deadlines[lease] = now + ttl_ms[lease] / 1000
        self._newest_lease = next(reversed(ttl_ms), 0)

    def _expire_leases(self, now: float) -> None:
        """Propose one entry that ends the leases whose deadlines have passed, or as many as one entry may end."""
        leases = self._replica.machine.leases
        self._deadlines = {lease: due for lease, due in self._deadlines.items() if lease in leases.ttl_ms}
        self._expiry_check_at = now + CHECK_PAUSE_PER_LEASE_S * len(self._deadlines)
        ending: list[int] = []
        keys = 0
        for lease in [lease for lease, due in self._deadlines.items() if due <= now]:
            keys += leases.key_count(lease)
            if len(ending) == EXPIRED_AT_ONCE_MAX or (ending and keys > KEYS_MAX):
                self._expiry_check_at = now  # the next tick ends the remaining leases
                break
            del self._deadlines[lease]
            ending.append(lease)
        if ending:
            log.info("%r: expiring leases: %s", self._replica, ", ".join(map(str, ending[:10])))
            self._propose(["lease_expire", sorted(ending)])

    def _expire_sessions(self, now: float) -> None:
        """Propose the end of idle sessions. Going through the log makes all members end a session at the same point, so
        that they agree on which retries they still recognize (Raft dissertation §6.3)."""
        sessions = self._replica.machine.sessions
        used: dict[int, tuple[int, float]] = {}
        for client, rev in sessions.last_uses():
            known_rev, since = self._last_uses.get(client, (None, now))
            used[client] = (rev, since if known_rev == rev else now)
        self._last_uses = used
        crowded_s = min(self._session_unused_s, SESSION_UNUSED_CROWDED_S)
        unused = (
            (client, rev)
            for client, (rev, since) in used.items()
            if now - since >= self._session_unused_s or (now - since >= crowded_s and sessions.is_crowded(client))
        )
        ending = sorted(islice(unused, EXPIRED_AT_ONCE_MAX))
        if ending:
            log.info("%r: expiring %s", self._replica, plural(len(ending), "idle session"))
            self._propose(["session_expire", [[client, rev] for client, rev in ending]])

    def end_sessions(self, clients: list[int]) -> None:
        """As the leader, end the sessions `clients`, even if they are in use."""
        self._propose(["session_expire", [[client, self._replica.raft.log.last_index] for client in clients]])

    # --- what the next leader must know -------------------------------------------------------------------------

    def _measure_leader(self, now: float) -> None:
        """Measure how long each leader lasts. After a restart, the previous leader counts as having lasted 0 s."""
        raft = self._replica.raft
        if raft.hears_leader(now):
            term, first, last = self._leader_heard
            if term != raft.term:
                self._previous_leader_s = last - first
                first = now
            self._leader_heard = (raft.term, first, now)

    def _log_time(self, now: float, ends: dict[int, int]) -> None:
        """Propose a `lease_time` entry if there are `ends` of newly overdue leases, if overdue leases were renewed, or
        if it is time to log the lease clock again."""
        if ends or self._renewals or (self._replica.machine.leases.overdue and now >= self._log_clock_at):
            renewed = sorted({renewal.lease for renewal in self._renewals})
            # The clock is rounded down, and the ends are rounded up, so that rounding never shortens a lease.
            self._propose(["lease_time", math.floor(self._clock_ms(now)), [*map(list, ends.items())], renewed])
            self._lease_time_index = self._replica.raft.log.last_index
            self._proposed_ends = ends
            self._log_clock_at = now + max(STEP_MIN_S, STEP_SHARE * (now - self._began_at))
            for renewal in self._renewals:
                renewal.is_proposed = True

    def _newly_overdue(self, now: float) -> dict[int, int]:
        """Find the overdue leases that are not yet logged as overdue. Returns the end of each, on the lease clock."""
        leases = self._replica.machine.leases
        ends: dict[int, int] = {}
        for lease, due in self._deadlines.items():
            ttl_ms = leases.ttl_ms.get(lease)
            if ttl_ms is None or lease in leases.overdue:
                continue
            if lease in self._overdue_at_once or now >= due - ttl_ms / 1000 + _overdue_after_s(ttl_ms):
                ends[lease] = math.ceil(self._clock_ms(due))
                if len(ends) == OVERDUE_AT_ONCE_MAX:
                    return ends  # the entry is full; the search continues as soon as it is applied
        self._overdue_check_at = now + max(STEP_MIN_S, CHECK_PAUSE_PER_LEASE_S * len(self._deadlines))
        return ends

    def _clock_ms(self, at: float) -> float:
        """Convert the monotonic time `at` to the *lease clock*, which each leader continues from the last logged
        reading."""
        return self._began_ms + 1000 * (at - self._began_at)

    def _answer_renewals(self) -> None:
        """Answer the keepalives of overdue leases whose `lease_time` entry has been applied."""
        for renewal in self._renewals:
            if renewal.is_proposed and renewal.lease in self._deadlines:
                renewal.reader.reply(renewal.reply)
            elif renewal.is_proposed:  # the lease expired while the entry was being committed
                renewal.reader.fail(unknown_lease(renewal.lease))

    def _give_up_renewals(self, until: float) -> None:
        """Fail the waiting keepalives that time out at or before `until`, and forget all that have been answered."""
        for renewal in self._renewals:
            if renewal.reader.reply_by <= until and not renewal.reader.done:
                error = Overloaded if self._replica.state.is_busy(self._now()) else NoLeader
                renewal.reader.fail(error("A majority has not confirmed the keep-alive yet. Retry the request."))
        self._renewals = [renewal for renewal in self._renewals if not renewal.reader.done]

    def _propose(self, command: Command) -> None:
        """Append `command` directly to this leader's log, bypassing the queue of client writes.

        A write in that queue may be passed on to the next leader. An expiry must not be: the next leader may have
        renewed the lease by then.
        """
        entry = encode(command)
        if self._replica.machine.queues.needs_clock(command):
            entry, command = timed(self._replica.clock.read_ms(), entry, command)
        self._replica.raft.propose([entry], [command], self._wall_ms())


def _overdue_after_s(ttl_ms: int) -> float:
    """After how long without a keepalive a lease is overdue."""
    return max(OVERDUE_MIN_S, OVERDUE_SHARE * ttl_ms / 1000)
