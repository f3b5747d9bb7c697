"""Follows the changes of a state machine, and answers questions about ages, queues and jobs.

The times and the counts are saved with each checkpoint (storage/sqlite_times.py), and the log has what came later. So
they survive a restart, and travel with snapshots and backups.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from ddb.activity.census import Census
from ddb.activity.revision_times import UNKNOWN, RevisionTimes
from ddb.activity.turns import Turns
from ddb.errors import BadRequest
from ddb.protocol.job_records import is_running, overdue_at, record_of
from ddb.protocol.messages import Batch
from ddb.protocol.queue_keys import DEAD, ITEM, LATER, QUEUES
from ddb.protocol.recipe_lines import RECORD, ROOT
from ddb.state.kv import Change, StateMachine
from ddb.state.table import CREATED, VALUE, Row
from ddb.store import Store
from ddb.strict_json import decode_trusted
from ddb.util.age import ABSENT, Age

STALLED_S: Final = 60.0  # a queue is *stalled* if an item has waited this long, and none has begun or ended meanwhile
RECORD_BYTES_MAX: Final = 1 << 20  # a longer value is no job's record


class Work(NamedTuple):
    """The state of a queue or a job, or of several together. docs/protocol-queues.md explains the fields."""

    waiting: int = 0
    running: int = 0
    delayed: int = 0
    failed: int = 0
    failing: int = 0
    stalled: int = 0
    failed_jobs: int = 0
    overdue_jobs: int = 0
    oldest: Age = ABSENT
    oldest_waiting: Age = ABSENT
    longest_running: Age = ABSENT

    def plus(self, other: Work) -> Work:
        """The sums of the counts, and the higher ages."""
        return Work._make(map(_combined, self, other))


def _combined(one: Any, other: Any) -> Any:
    if isinstance(one, int):
        return one + other
    return other if one is ABSENT else one if other is ABSENT else max(one, other)


class Activity:
    """The activity in `machine`, which has just been loaded from `store`. All methods may raise CorruptStore."""

    def __init__(self, machine: StateMachine, store: Store, wall_ms: Callable[[], int]) -> None:
        saved_rev, saved = store.saved_times()
        self._table = machine.table
        self._wall_ms = wall_ms
        self.times = RevisionTimes(saved.get("spans", ()), wall_ms())
        if saved_rev < machine.applied:  # an older version has written the snapshot, or the disk was full
            self.times.note(saved_rev + 1, UNKNOWN)
            for rev, at_ms in store.times_in_history(saved_rev):
                self.times.note(rev, at_ms)
        self._turns = Turns(machine.table, machine.leases.of, saved.get("turns", {}))
        self.census = Census(machine.table, self.times, saved.get("served", {}))
        if saved_rev == machine.applied and saved.get("census"):
            self.census.load(saved["census"])

    def take(self, batch: Batch, changes: list[Change]) -> None:
        """Follow the `changes` that applying `batch` has made."""
        self.times.note(batch.first, batch.at_ms)
        if of_recipes := [change for change in changes if ROOT in change[1]]:
            self.census.take(of_recipes, batch.at_ms)
            if of_others := [change for change in of_recipes if QUEUES not in change[1]]:
                self._turns.take(of_others, batch.at_ms)

    def to_save(self) -> dict[str, Any]:
        """A copy of the times and the counts, for a checkpoint."""
        return {
            "spans": [*self.times.spans],
            "turns": {**self._turns.began_ms},
            "served": {**self.census.served_ms},
            "census": self.census.to_save(),
        }

    def age(self, key: str, row: Row) -> Age:
        """How long `key` has existed, or has held its lock."""
        began_ms = self._turns.began_ms.get(key)
        return self._age(row[CREATED]) if began_ms is None else Age.between(began_ms, self._wall_ms())

    def idle_s(self, prefix: str) -> float | None:
        """How long ago a queue was last served, if that is known."""
        served_ms = self.census.served_ms.get(prefix)
        return None if served_ms is None else Age.between(served_ms, self._wall_ms()).seconds

    def work(self, prefix: str) -> Work:
        """The state of the queue or the job at `prefix`. The census must be complete."""
        if prefix in self.census.jobs:
            return self._job(prefix)
        tally = self.census.queues.get(prefix)
        if tally is None:
            return Work()
        claimed = {place: row[CREATED] for place in tally.claims if (row := self._table.header(prefix + ITEM + place))}
        waiting = self._age(tally.arrivals.oldest(without=claimed.values()))
        running = self._age(min((tally.claims[place] for place in claimed), default=None))
        signs_s = (waiting.seconds or 0, running.seconds, self.idle_s(prefix))
        return Work(
            waiting=tally.folders[ITEM] - len(claimed),
            running=len(claimed),
            delayed=tally.folders[LATER],
            failed=tally.folders[DEAD],
            failing=min(tally.failing, tally.folders[ITEM] + tally.folders[LATER]),  # an info may outlast its item
            oldest=self._age(tally.arrivals.oldest()),
            oldest_waiting=waiting,
            longest_running=running,
            stalled=int(all(ago_s is None or ago_s >= STALLED_S for ago_s in signs_s)),
        )

    def _job(self, prefix: str) -> Work:
        row = self._table.row(prefix + RECORD)
        value = decode_trusted(row[VALUE]) if row and len(row[VALUE]) <= RECORD_BYTES_MAX else None
        try:
            record = record_of(prefix + RECORD, value)
            is_overdue = self._wall_ms() / 1000 > overdue_at(record)
        except BadRequest, TypeError, OverflowError:  # a job with a damaged record can't run
            return Work(failed_jobs=1)
        is_well = record["runs"][-1]["result"] == "ok" or is_running(record, self._turns.token(prefix))
        return Work(failed_jobs=int(not is_well), overdue_jobs=int(is_overdue))

    def _age(self, rev: int | None) -> Age:
        return ABSENT if rev is None else self.times.age(rev, self._wall_ms())
