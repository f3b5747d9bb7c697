"""The expiry clock runs on between the readings in the log, and never gets ahead of the leader's."""

from types import SimpleNamespace

import pytest

from ddb.protocol.messages import Role
from ddb.replica.running_clock import RunningClock
from ddb.state.expiry import LoggedClock
from ddb.tools.sim.memory_table import MemoryTable

TERM = 2


def logged_at(clock_ms):
    logged = LoggedClock(MemoryTable().system_records)
    logged.set(1, clock_ms)
    return logged


class Member:
    """A member that starts from the logged reading 5,000."""

    def __init__(self, role=Role.FOLLOWER):
        self.now = 100.0
        self.raft = SimpleNamespace(term=TERM, role=role)
        self.logged = logged_at(5000)
        self.clock = RunningClock(self.raft, self.logged, lambda: self.now)

    def apply_reading(self, clock_ms, term=TERM):
        self.logged.set(self.logged.logged_rev + 1, clock_ms)
        self.clock.applied(term)


def test_entries_without_a_timestamp_do_not_set_the_expiry_clock_back():
    member = Member()
    member.now += 2
    member.clock.applied(TERM)
    assert member.clock.read_ms() == 7000


def test_a_followers_expiry_clock_continues_from_each_logged_timestamp():
    member = Member()
    for clock_ms in (9000, 6000):
        member.apply_reading(clock_ms)
        member.now += 1
        assert member.clock.read_ms() == clock_ms + 1000


def test_a_new_leader_applies_earlier_timestamps_before_it_may_log_its_own():
    member = Member(Role.LEADER)
    member.apply_reading(3000, TERM - 1)
    assert member.clock.read_ms() == 3000 and not member.clock.may_log
    member.clock.applied(TERM)
    assert member.clock.may_log


def test_a_leaders_own_timestamps_do_not_set_its_clock_back_even_after_it_steps_down():
    member = Member(Role.LEADER)
    member.clock.applied(TERM)
    member.now += 2
    member.apply_reading(6000)
    member.raft.role = Role.FOLLOWER
    member.clock.applied(TERM + 1)
    assert member.clock.read_ms() == 7000


@pytest.mark.parametrize(
    ("told", "expected_ms"),
    [([(TERM, 8000), (TERM, 7000)], 8000), ([(TERM, 4000)], 5000), ([(TERM - 1, 8000)], 5000)],
    ids=["ahead", "behind", "from a former leader"],
)
def test_a_follower_advances_its_clock_to_timestamps_sent_by_the_current_leader(told, expected_ms):
    member = Member()
    for term, clock_ms in told:
        member.clock.tell(term, clock_ms)
    assert member.clock.leaders_ms() == expected_ms
    member.apply_reading(5000)
    assert member.clock.read_ms() == expected_ms


def test_the_clock_starts_over_from_a_snapshot():
    member = Member(Role.LEADER)
    member.clock.applied(TERM)
    member.now += 2
    member.clock.follow(logged_at(1000))
    assert member.clock.read_ms() == 1000 and not member.clock.may_log
