"""One user can't take so much that nothing is left for others."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from ddb.config import Bounds
from ddb.errors import Overloaded
from ddb.protocol.commands import prepare
from ddb.replica.running_clock import RunningClock
from ddb.replica.writes import Writes
from ddb.state import leases, sessions
from ddb.state.kv import StateMachine
from ddb.state.leases import Leases
from ddb.state.sessions import Sessions
from ddb.state.system_records import SystemRecords
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.replica_cluster import Asked

QUEUES = [
    Bounds(writes_waiting_max=20),
    Bounds(writes_waiting_bytes_max=20 * len(prepare({"op": "incr", "key": "a"}, 1)[0])),
]


@pytest.mark.parametrize("bounds", QUEUES, ids=["many", "large"])
def test_one_user_can_fill_at_most_half_of_the_write_queue(bounds: Bounds) -> None:
    state: Any = SimpleNamespace(raft=SimpleNamespace(bounds=bounds, leader=None, hears_leader=lambda now: False))
    machine = StateMachine(MemoryTable())
    writes = Writes(
        state, machine, RunningClock(state.raft, machine.clock, lambda: 0.0), lambda now: False, lambda: 0, 0
    )

    def taken(user: int) -> int:
        asked = [Asked(1.0) for _ in range(30)]
        for one in asked:
            writes.add(*prepare({"op": "incr", "key": "a"}, user), one)
        return sum(not one.done for one in asked)

    assert taken(1) == 10
    assert taken(2) == 10
    assert taken(3) == taken(0) == 0
    writes.expire(2.0)
    assert taken(1) == 10


@pytest.mark.parametrize("kind", ["sessions", "leases"])
def test_one_user_cannot_take_more_sessions_or_leases_than_remain_for_others(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = SystemRecords()
    opened: Callable[[int, int], None]
    if kind == "sessions":
        monkeypatch.setattr(sessions, "SESSIONS_MAX", 8)
        opened = Sessions(records).open
    else:
        monkeypatch.setattr(leases, "LEASES_MAX", 8)
        granted = Leases(records)
        opened = lambda rev, owner: granted.grant(rev, 1000, owner)  # noqa: E731
    revs = iter(range(1, 100))
    for user, most in ((7, 5), (8, 2), (9, 1)):
        for _ in range(most):
            opened(next(revs), user)
        with pytest.raises(Overloaded, match="fewer are left for all others"):
            opened(next(revs), user)
