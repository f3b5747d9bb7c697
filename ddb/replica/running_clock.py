"""The expiry clock as one member reads it between two entries of the log (state/expiry.py).

When a member applies a logged reading, that reading is already a little old. So the member can add the time that has
passed on its own monotonic clock since then, and is still never ahead. A follower tells clients with this how long a
key has left. A new leader goes on from it, so a change of leader does not stop the clock. Only a restart loses time:
the member begins again at the last logged reading.

Invariants:
- The time of day plays no part, because somebody may set it forward.
- A leader logs readings only after it has applied all entries of earlier terms. Say A has restarted, logged the reading
  5,000 for a put, and died. If B logged its own 9,000 without having seen that entry, the key would lose four seconds.
"""

from __future__ import annotations

from collections.abc import Callable

from ddb.protocol.messages import Role
from ddb.raft import Raft
from ddb.state.expiry import LoggedClock


class RunningClock:
    """Continues the clock `logged` with the monotonic clock `now`, for the member that runs `raft`."""

    def __init__(self, raft: Raft, logged: LoggedClock, now: Callable[[], float]) -> None:
        self._raft = raft
        self._now = now
        self._base_rev = 0  # the revision of the newest logged reading that this clock has seen
        self._base_ms = 0
        self._told = (0, 0)  # a term, and the latest reading that its leader has sent with a read index
        self.follow(logged)

    def read_ms(self) -> int:
        """The current reading, rounded down."""
        return self._base_ms + int(1000 * (self._now() - self._base_at))

    def leaders_ms(self) -> int:
        """A reading that is not behind the one that the leader had when it last confirmed a read. This member's own
        reading may be, by as long as the last logged one took to be applied here."""
        term, told_ms = self._told
        return max(self.read_ms(), told_ms) if term == self._raft.term else self.read_ms()

    def tell(self, term: int, clock_ms: int) -> None:
        """The leader of `term` has confirmed a read while its clock showed `clock_ms`."""
        self._told = max(self._told, (term, clock_ms))

    @property
    def may_log(self) -> bool:
        """Whether this member leads, and has applied an entry of its own term."""
        return self._applied_term == self._raft.term and self._raft.role is Role.LEADER

    def follow(self, logged: LoggedClock) -> None:
        """Start over with the clock of a new state machine."""
        self._logged = logged
        self._applied_term = 0
        self._take_reading()

    def applied(self, term: int) -> None:
        """Take the newest logged reading, after a batch of `term` was applied."""
        # A leader skips its own readings. Otherwise its clock would lose the time that each of them took to commit.
        if self._logged.logged_rev != self._base_rev and not self.may_log:
            self._take_reading()
            told_term, told_ms = self._told
            if told_term == term:  # a busy follower applies a reading late, and would lose that time if it led next
                self._base_ms = max(self._base_ms, told_ms)
        self._base_rev = self._logged.logged_rev
        self._applied_term = term

    def _take_reading(self) -> None:
        self._base_rev = self._logged.logged_rev
        self._base_ms = self._logged.read_ms()
        self._base_at = self._now()
