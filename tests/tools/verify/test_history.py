"""Histories: what their operations mean."""

from __future__ import annotations

import pytest

from ddb.tools.verify.history import Operation, Outcome
from tests.support.histories import got, op

PUT = {"op": "put", "key": "a", "value": 1}


@pytest.mark.parametrize(
    ("reply", "outcome"),
    [
        ({"ok": True, "rev": 1}, Outcome.DONE),
        (None, Outcome.UNKNOWN),
        ({"ok": False, "error": "timeout"}, Outcome.UNKNOWN),
        ({"ok": False, "error": "internal"}, Outcome.UNKNOWN),
        ({"ok": False, "error": "session_expired"}, Outcome.UNKNOWN),
        ({"ok": False, "error": "of a later version"}, Outcome.UNKNOWN),
        ({"ok": False}, Outcome.UNKNOWN),
        ({"ok": False, "error": "no_leader"}, Outcome.NOT_DONE),
        ({"ok": False, "error": "unreachable"}, Outcome.NOT_DONE),
    ],
)
def test_only_a_definite_error_marks_an_operation_as_failed(reply: dict[str, object] | None, outcome: Outcome) -> None:
    assert Operation("c1", PUT, 0, 1, reply).outcome is outcome


@pytest.mark.parametrize(
    ("operation", "text"),
    [
        (op("c1", 0, 1, "put a 1", rev=3, version=1), "c1: put a=1 → ok (rev 3, version 1)"),
        (op("c1", 0, None, "put a 1"), "c1: put a=1 → unknown"),
        (Operation("c1", PUT, 0, 1, {"ok": False, "error": "no_leader"}), "c1: put a=1 → not done"),
        (got("c1", 0, 1, "a", None), "c1: get a → absent"),
        (got("c1", 0, 1, "a", "x", rev=4), 'c1: get a → "x" (rev 4)'),
        (op("c1", 0, 1, "incr a 2", value=7), "c1: incr a by 2 → 7"),
        (op("c1", 0, 1, "delete a", deleted=0), "c1: delete a → nothing to delete"),
        (op("c1", 0, 1, "cas a 1 2", applied=False), "c1: put a=2 if value=1 → not applied"),
        (
            op("c1", 0, 1, '{"op":"put","key":"a","value":1,"if":[{"rev":3},{"key":"b","exists":true,"op":"!="}]}'),
            "c1: put a=1 if rev=3 if b.exists!=true → ok",
        ),
        (
            op(
                "c1", 0, 1,
                '{"op":"txn","if":[{"key":"a","rev":1}],"then":[{"op":"get","key":"a"}],"else":[{"op":"delete","key":"b"}]}',
                succeeded=False, results=[{"ok": True, "deleted": 1}], rev=4,
            ),
            "c1: txn [get a] else [delete b] if a.rev=1 → else [deleted] (rev 4)",
        ),
        (op("c1", 0, 1, '{"op":"batch","ops":[{"op":"put","key":"a","value":1}]}'), "c1: batch [put a=1] → ok"),
        (op("c1", 0, 1, '{"op":"count","start":"a","end":"b"}', count=0), "c1: count a…b → 0"),
        (
            op("c1", 0, 1, '{"op":"scan","prefix":"k"}', items=[{"key": "k1", "value": 1}, {"key": "k2"}], more=True),
            "c1: scan k* → {k1=1, k2}…",
        ),
    ],
    ids=str,
)  # fmt: skip
def test_an_operation_is_formatted_as_a_short_summary(operation: Operation, text: str) -> None:
    assert str(operation) == text
