"""The simulated watchers notice every change that is left out, repeated or made up, and nothing else."""

from __future__ import annotations

import json
import random
from typing import Any
from unittest import mock

import pytest

from ddb.tools.sim.invariants import History, Violation
from ddb.tools.sim.watchers import BEGINS, MORE, ONCE, PROGRESS, Changes, Watcher
from tests.support.changes import batch_of, both, delete, put


@pytest.fixture
def changes() -> Changes:
    """Revisions 1 to 4: a put of a, one of b, an entry that changes a and b, a deletion of a."""
    history = History()
    history.committed = 4
    first = 1
    for request in (put("a", 1), put("b", 2), both(put("a", 3), put("b", 4)), delete("a")):
        batch = batch_of(first, [request])
        history.applied[first] = (batch.last, batch.term, batch.data)
        first = batch.last + 1
    return Changes(history)


EVENTS: list[dict[str, Any]] = [
    {"event": "put", "key": "a", "value": 1, "rev": 1, "version": 1},
    {"event": "put", "key": "b", "value": 2, "rev": 2, "version": 1},
    {"event": "put", "key": "a", "value": 3, "rev": 3, "version": 2, "more": True},
    {"event": "put", "key": "b", "value": 4, "rev": 3, "version": 2},
    {"event": "delete", "key": "a", "rev": 4},
]


def watcher(changes: Changes, prefix: str = "") -> Watcher:
    host = mock.MagicMock()
    host.name = "w1"
    one = Watcher(host, ["n1:1"], random.Random(1), changes, lambda event: None, None)
    one.prefix = prefix
    one._channel = mock.MagicMock()
    one._loop = mock.MagicMock()
    one.received_rev = 0
    one._awaits_reply = True
    return one


def tell(one: Watcher, *said: dict[str, Any]) -> None:
    for each in said:
        one._received(json.dumps(each).encode())


BEGUN = {"ok": True, "watch": True, "rev": 0}


def test_a_correct_event_stream_is_not_a_violation(changes: Changes) -> None:
    one = watcher(changes)
    tell(one, BEGUN, *EVENTS[:2], {"event": "progress", "rev": 2}, *EVENTS[2:], {"event": "progress", "rev": 4})
    assert one.received_rev == 4
    other = watcher(changes, "b")
    tell(other, BEGUN, EVENTS[1], EVENTS[3], {"event": "progress", "rev": 4})
    assert other.received_rev == 4


@pytest.mark.parametrize(
    "said",
    [
        [EVENTS[1]],
        [EVENTS[0], EVENTS[0]],
        [EVENTS[0], EVENTS[2]],
        [EVENTS[0], {**EVENTS[1], "value": 3}],
        [EVENTS[0], EVENTS[1], EVENTS[3]],
        [EVENTS[0], EVENTS[1], EVENTS[2], EVENTS[4]],
        [*EVENTS, EVENTS[4]],
        [*EVENTS, {**EVENTS[0], "rev": 9}],
    ],
)
def test_a_change_that_is_left_out_repeated_or_made_up_is_noticed(changes: Changes, said: list[dict[str, Any]]) -> None:
    with pytest.raises(Violation) as caught:
        tell(watcher(changes), BEGUN, *said)
    assert caught.value.invariant == ONCE


@pytest.mark.parametrize("said", [[{**EVENTS[0], "more": True}], [*EVENTS[:2], {**EVENTS[2], "more": False}]])
def test_a_wrong_end_of_revision_flag_is_detected(changes: Changes, said: list[dict[str, Any]]) -> None:
    with pytest.raises(Violation) as caught:
        tell(watcher(changes), BEGUN, *said)
    assert caught.value.invariant == MORE


def test_progress_ahead_of_the_changes_is_noticed(changes: Changes) -> None:
    with pytest.raises(Violation) as caught:
        tell(watcher(changes), BEGUN, *EVENTS[:3], {"event": "progress", "rev": 3})
    assert caught.value.invariant == PROGRESS


def test_a_watch_that_starts_at_a_stale_revision_is_detected(changes: Changes) -> None:
    one = watcher(changes)
    one.received_rev = -1
    one._asked_committed = 4
    with pytest.raises(Violation) as caught:
        tell(one, {"ok": True, "watch": True, "rev": 3})
    assert caught.value.invariant == BEGINS


def test_a_watcher_resumes_within_a_revision_and_skips_what_it_knows(changes: Changes) -> None:
    one = watcher(changes)
    tell(one, BEGUN, *EVENTS[:3])
    one._awaits_reply = True
    one._ask()
    asked = json.loads(one._channel.send.call_args.args[0].partition(b"\n")[2])  # type: ignore[union-attr, attr-defined]
    assert asked == {"op": "watch", "prefix": "", "from": 3}
    tell(one, {"ok": True, "watch": True, "rev": 2}, EVENTS[2], EVENTS[3], EVENTS[4])
    assert one.received_rev == 4
    with pytest.raises(Violation):
        tell(one, EVENTS[4])


def test_a_change_skipped_after_resuming_is_detected(changes: Changes) -> None:
    one = watcher(changes)
    tell(one, BEGUN, *EVENTS[:3])
    one._awaits_reply = True
    one._ask()
    with pytest.raises(Violation) as caught:
        tell(one, {"ok": True, "watch": True, "rev": 2}, EVENTS[4])
    assert caught.value.invariant == ONCE
