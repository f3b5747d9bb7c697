"""The checker works out a snapshot's counter from the entries that the snapshot covers."""

import pytest

from course.checker.clients import COUNTER
from course.checker.cluster import incr
from course.schedules import guarantees
from course.schedules.entries import Entries
from course.schedules.trace import Call, Trace

RETRIED = incr(COUNTER, client=1, seq=1)
COMMANDS = [incr(COUNTER), RETRIED, RETRIED, incr("recoveries", client=2, seq=1)]


@pytest.mark.parametrize(("count", "broken"), [(1, guarantees.SNAPSHOT_FITS), (2, None), (3, guarantees.SNAPSHOT_FITS)])
def test_the_expected_snapshot_counter_ignores_retries_and_increments_of_other_keys(count, broken):
    trace = Trace()
    entries = Entries(trace)

    def send(**request):
        entries.note_sent(Call("n1", "n2", {"term": 1, "leader": "n1", **request}, 0.0))

    send(op="append", start=0, term_before=0, committed=0, entries=[{"term": 1, "command": one} for one in COMMANDS])
    entries.allow_commit(len(COMMANDS), 1)
    send(op="install", snapshot={"base": len(COMMANDS), "base_term": 1, "data": {COUNTER: count}, "sessions": []})
    assert (trace.violation and trace.violation.guarantee) == broken
