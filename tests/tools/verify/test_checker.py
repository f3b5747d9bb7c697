"""The linearizability checker: histories known to be good and bad, and random ones judged by brute force as well."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest

from ddb.tools.verify.checker import Verdict, check
from ddb.tools.verify.components import components
from ddb.tools.verify.history import BadHistory, Operation, Outcome
from ddb.tools.verify.search import explains
from tests.support.histories import NOT_DONE, Load, brute_force, got, op, simulate, spoil, without_revisions
from tests.support.proving import size

GOOD: dict[str, list[Operation]] = {
    "nothing at all": [],
    "a write and a read of it": [op("c1", 0, 1, "put a 1"), got("c2", 2, 3, "a", 1)],
    "a read during a write, of the old value": [
        op("c1", 0, 1, "put a 1"),
        op("c1", 2, 6, "put a 2"),
        got("c2", 3, 4, "a", 1),
        got("c2", 5, 7, "a", 2),
    ],
    "a read at the very moment of a write's return": [op("c1", 0, 1, "put a 1"), got("c2", 1, 1, "a", None)],
    "two writes that overlap, in either order": [
        op("c1", 0, 5, "put a 1"),
        op("c2", 0, 5, "put a 2"),
        got("c3", 6, 7, "a", 1),
        got("c3", 8, 9, "a", 1),
    ],
    "a write that was seen before the first of two returned": [
        op("c1", 0, 9, "put a 1"),
        op("c2", 1, 3, "put a 2"),
        got("c3", 0.5, 8, "a", 1),
        got("c4", 4, 5, "a", 2),
        got("c4", 6, 9, "a", 2),
    ],
    "a write of unknown outcome that happened": [op("c1", 0, None, "put a 1"), got("c2", 2, 3, "a", 1)],
    "one that did not happen": [op("c1", 0, None, "put a 1"), got("c2", 2, 3, "a", None)],
    "one that happened long after": [
        op("c1", 0, None, "put a 1"),
        got("c2", 2, 3, "a", None),
        op("c2", 4, 5, "put a 2"),
        got("c2", 6, 7, "a", 2),
        got("c2", 8, 9, "a", 1),
    ],
    "an unknown incr that happened, and one that did not": [
        op("c1", 0, None, "incr n 1"),
        op("c2", 1, None, "incr n 1"),
        op("c3", 2, 3, "incr n 10", value=11),
    ],
    "a failed write that nobody saw": [
        Operation("c1", {"op": "put", "key": "a", "value": 1}, 0, 1, NOT_DONE),
        got("c2", 2, 3, "a", None),
    ],
    "a timeout that took effect": [
        Operation("c1", {"op": "put", "key": "a", "value": 1}, 0, 1, {"ok": False, "error": "timeout"}),
        got("c2", 5, 6, "a", 1),
    ],
    "a condition that held for one of two": [
        op("c1", 0, 3, '{"op":"put","key":"a","value":1,"if":{"exists":false}}', applied=True, rev=1),
        op("c2", 0, 3, '{"op":"put","key":"a","value":2,"if":{"exists":false}}', applied=False, value=1, rev=1),
    ],
    "a lock that was taken, let go and taken": [
        op("c1", 0, 1, "cas a null 1", applied=False),
        op("c1", 2, 3, "put a null"),
        op("c1", 4, 9, "cas a null 1", applied=True),
        op("c2", 5, 6, "cas a 1 2", applied=True),
        got("c3", 7, 8, "a", 2),
    ],
    "values that JSON says are equal": [
        op("c1", 0, 1, 'put a {"x":1,"y":[2]}'),
        op("c1", 2, 3, '{"op":"put","key":"a","value":2,"if":{"value":{"y":[2.0],"x":1.0}}}', applied=True),
    ],
    "a stale read that is called one": [
        op("c1", 0, 1, "put a 1"),
        op("c1", 2, 3, "put a 2"),
        op("c2", 4, 5, '{"op":"get","key":"a","read":"stale"}', found=True, value=1),
    ],
    "a read of the past": [
        op("c1", 0, 1, "put a 1", rev=3),
        op("c1", 2, 3, "put a 2", rev=4),
        op("c2", 4, 5, '{"op":"get","key":"a","rev":3}', found=True, value=1, rev=3),
    ],
    "a scan and what it left out": [
        op("c1", 0, 1, "put a 1"),
        op("c1", 2, 3, "put b 1"),
        op("c2", 4, 5, '{"op":"scan","prefix":"","limit":1}', items=[{"key": "a", "value": 1}], more=True),
    ],
    "a revision of an unknown write between two known ones": [
        op("c1", 0, 1, "put a 1", rev=4),
        op("c2", 2, None, "put a 2"),
        got("c1", 3, 4, "a", 2, rev=6),
        op("c1", 5, 6, "put a 3", rev=7),
    ],
}

TXN_MOVE = (
    '{"op":"txn","if":[{"key":"a","value":1}],'
    '"then":[{"op":"put","key":"a","value":0},{"op":"put","key":"b","value":1}],"else":[]}'
)
BATCH = '{"op":"batch","ops":[{"op":"put","key":"a","value":1},{"op":"put","key":"b","value":1}]}'

BAD: dict[str, list[Operation]] = {
    "a stale read": [op("c1", 0, 1, "put a 1"), op("c1", 2, 3, "put a 2"), got("c2", 4, 5, "a", 1)],
    "reads that go back": [
        op("c1", 0, 1, "put a 1"),
        op("c1", 2, 9, "put a 2"),
        got("c2", 3, 4, "a", 2),
        got("c3", 5, 6, "a", 1),
    ],
    "a lost write": [op("c1", 0, 1, "put a 1"), got("c2", 2, 3, "a", None)],
    "a lost update": [
        op("c1", 0, 1, "put a 0"),
        op("c1", 2, 4, "cas a 0 1", applied=True),
        op("c2", 2, 4, "cas a 0 2", applied=True),
    ],
    "a lost incr": [op("c1", 0, 1, "incr n 1", value=1), op("c2", 0, 1, "incr n 1", value=1)],
    "an incr done twice": [op("c1", 0, 1, "incr n 1", value=1), op("c1", 2, 3, "incr n 1", value=3)],
    "an unknown incr done twice": [op("c1", 0, None, "incr n 1"), op("c1", 2, 3, "incr n 1", value=3)],
    "a value that nobody wrote": [op("c1", 0, 1, "put a 1"), got("c2", 2, 3, "a", 7)],
    "a dirty read of a failed write": [
        Operation("c1", {"op": "put", "key": "a", "value": 1}, 0, 3, NOT_DONE),
        got("c2", 1, 2, "a", 1),
    ],
    "a read from the future": [got("c2", 0, 1, "a", 1), op("c1", 2, 3, "put a 1")],
    "an unknown write seen before it was asked": [got("c2", 0, 1, "a", 1), op("c1", 2, None, "put a 1")],
    "an unknown write that came and went": [
        op("c1", 0, None, "put a 1"),
        got("c2", 2, 3, "a", 1),
        got("c2", 4, 5, "a", None),
    ],
    "an unknown write that came twice": [
        op("c1", 0, None, "put a 1"),
        got("c2", 2, 3, "a", 1),
        op("c2", 4, 5, "put a 2"),
        got("c2", 6, 7, "a", 1),
    ],
    "a deleted key that is still there": [
        op("c1", 0, 1, "put a 1"),
        op("c1", 2, 3, "delete a", deleted=1),
        got("c2", 4, 5, "a", 1),
    ],
    "a key deleted twice": [
        op("c1", 0, 1, "put a 1"),
        op("c1", 2, 3, "delete a", deleted=1),
        op("c2", 4, 5, "delete a", deleted=1),
    ],
    "a condition that failed for no reason": [
        op("c1", 0, 1, '{"op":"put","key":"a","value":1,"if":{"exists":false}}', applied=False)
    ],
    "a transaction half seen": [
        op("c1", 0, 1, "put a 1"),
        op("c1", 2, 9, TXN_MOVE, succeeded=True, results=[{"ok": True}, {"ok": True}]),
        got("c2", 3, 4, "b", 1),
        got("c2", 5, 6, "a", 1),
    ],
    "a transaction that saw half of another": [
        op("c1", 0, 5, BATCH),
        op(
            "c2", 1, 2, '{"op":"txn","then":[{"op":"get","key":"a"},{"op":"get","key":"b"}]}',
            succeeded=True, results=[{"ok": True, "found": True, "value": 1}, {"ok": True, "found": False}],
        ),
    ],
    "a transaction that took the wrong way": [
        op("c1", 0, 1, "put a 1"),
        op("c1", 2, 3, TXN_MOVE, succeeded=False, results=[]),
    ],
    "a scan of half a batch": [
        op("c1", 0, 5, BATCH),
        op("c2", 1, 2, '{"op":"scan","prefix":""}', items=[{"key": "b", "value": 1}], more=False),
    ],
    "a scan that leaves out": [
        op("c1", 0, 1, BATCH),
        op("c2", 2, 3, '{"op":"scan","prefix":""}', items=[{"key": "a", "value": 1}], more=False),
    ],
    "a count that is wrong": [op("c1", 0, 1, BATCH), op("c2", 2, 3, '{"op":"count","prefix":""}', count=1)],
    "the answer to another question": [op("c1", 0, 1, "get a", found=False, key="b")],
}  # fmt: skip

BAD_REVISIONS: dict[str, list[Operation]] = {
    "a version left out": [op("c1", 0, 1, "put a 1", version=1), op("c1", 2, 3, "put a 2", version=3)],
    "a version that came twice": [op("c1", 0, 5, "put a 1", version=1), op("c2", 0, 5, "put a 2", version=1)],
    "the revision of another write": [
        op("c1", 0, 5, "put a 1", rev=3),
        op("c2", 0, 5, "put a 2", rev=4),
        got("c3", 6, 7, "a", 2, rev=3),
    ],
    "a creation that never was": [op("c1", 0, 1, "put a 1", rev=3), got("c3", 6, 7, "a", 1, rev=3, created=2)],
    "revisions that go back": [op("c1", 0, 1, "put a 1", rev=4), op("c1", 2, 3, "put a 2", rev=3)],
    "an unknown write older than what was there": [
        op("c1", 0, 1, "put a 1", rev=4),
        op("c2", 2, None, "put a 2"),
        got("c1", 3, 4, "a", 2, rev=3),
    ],
    "an unknown write for which there is no revision": [
        op("c1", 0, 1, "put a 1", rev=4),
        op("c2", 2, None, "put a 2"),
        got("c1", 3, 4, "a", 2),
        op("c1", 5, 6, "put a 3", rev=5),
    ],
    "a condition on a revision": [
        op("c1", 0, 1, "put a 1", rev=4),
        op("c1", 2, 3, '{"op":"put","key":"a","value":2,"if":{"rev":3}}', applied=True, rev=5),
    ],
}

CONTRADICTIONS: dict[str, list[Operation]] = {
    "two writes have revision 7": [op("c1", 0, 1, "put a 1", rev=7), op("c2", 0, 1, "put b 1", rev=7)],
    "a later write has no higher revision": [op("c1", 0, 1, "put a 1", rev=7), op("c2", 2, 3, "put b 1", rev=6)],
    "a later read saw an older state": [
        op("c1", 0, 1, "put a 1", rev=7),
        op("c2", 2, 3, '{"op":"count","prefix":"b"}', count=0, rev=6),
    ],
    "at revision 7, a has two answers to its value": [
        op("c1", 0, 1, "put a 1", rev=7),
        op("c2", 2, 3, '{"op":"get","key":"a","read":"stale"}', found=True, value=2, rev=7),
    ],
    "a stale read is older than its `lag` says": [
        op("c1", 0, 1, "put a 1", rev=7),
        op("c1", 2, 3, "put a 2", rev=8),
        op("c2", 5, 6, '{"op":"get","key":"a","read":"stale"}', found=True, value=1, rev=7, lag=2.1),
        op("c2", 5, 6, '{"op":"get","key":"a","read":"stale"}', found=True, value=1, rev=7, lag=1.9),
    ],
}


def refuted(history: list[Operation], **options: Any) -> Verdict:
    verdict = check(history, **options)
    assert verdict.linearizable is False and not verdict.ok and verdict.counterexample is not None
    assert "Not linearizable" in str(verdict)
    return verdict


@pytest.mark.parametrize("history", GOOD.values(), ids=GOOD.keys())
def test_a_linearizable_history_is_accepted(history: list[Operation]) -> None:
    verdict = check(history)
    assert verdict.ok and str(verdict).startswith("Linearizable: ")


@pytest.mark.parametrize("history", BAD.values(), ids=BAD.keys())
def test_a_bad_history_is_refuted(history: list[Operation]) -> None:
    assert refuted(history).counterexample
    assert refuted(without_revisions(history)).counterexample


@pytest.mark.parametrize("history", BAD_REVISIONS.values(), ids=BAD_REVISIONS.keys())
def test_a_history_with_correct_values_but_wrong_revisions_is_rejected(history: list[Operation]) -> None:
    assert refuted(history).counterexample
    assert check(without_revisions(history)).ok


@pytest.mark.parametrize("history", CONTRADICTIONS.values(), ids=CONTRADICTIONS.keys())
def test_inconsistent_revisions_are_reported_even_if_each_key_is_linearizable(
    history: list[Operation], request: pytest.FixtureRequest
) -> None:
    verdict = check(history)
    assert verdict.linearizable is True and not verdict.ok
    assert [contradiction.rule for contradiction in verdict.contradictions] == [request.node.callspec.id]
    assert str(verdict).startswith("Linearizable, except for the revisions")
    assert check(without_revisions(history)).ok


@pytest.mark.parametrize("swapped", [False, True])
def test_an_order_that_violates_real_time_or_a_reply_is_not_a_valid_linearization(swapped: bool) -> None:
    (component,) = components([*BAD["a stale read"][:2], got("c2", 4, 5, "a", 2)])
    assert explains(component, [0, 1, 2]) is True
    assert explains(component, [1, 0, 2] if swapped else [0, 2, 1]) is False
    assert explains(component, [0, 1]) is False
    assert explains(component, [0, 1, 2, 2]) is False


# ------------------------------------------------------------- the prefix


def test_the_culprit_is_the_last_operation_of_the_shortest_non_linearizable_prefix() -> None:
    history = simulate(3, Load(400, 8, keys=2, unknown=0.03))
    gets = [
        o for o in history if o.outcome is Outcome.DONE and o.request["op"] == "get" and o.reply and o.reply["found"]
    ]
    late = gets[150]
    early = next(o for o in gets if o.request["key"] == late.request["key"] and o.reply != late.reply)
    lie = replace(late, reply=early.reply)
    history = [lie if o is late else o for o in history]
    counterexample = refuted(history).counterexample
    assert counterexample is not None and counterexample.culprit is lie
    returned = late.returned or 0
    before = [o if (o.returned or 0) < returned else replace(o, reply=None) for o in history if o.called < returned]
    assert check(before).linearizable is True
    assert {id(o) for o in counterexample.explained if o.outcome is Outcome.DONE} == {
        id(o)
        for o in history
        if o.outcome is Outcome.DONE and (o.returned or 0) < returned and o.request["key"] == late.request["key"]
    }


def test_the_counterexample_shows_the_key_with_the_earliest_violation() -> None:
    history = [
        op("c1", 0, 1, "put b 1"), op("c1", 0, 1, "put a 1"), op("c1", 0, 1, "put c 1"),
        got("c2", 6, 7, "a", 2), got("c3", 4, 5, "b", 2), got("c4", 6, 9, "c", 1),
    ]  # fmt: skip
    counterexample = refuted(history).counterexample
    assert counterexample is not None
    assert counterexample.keys == ("b",)
    assert counterexample.culprit is history[4]
    assert counterexample.rows == {"b": "1"} or counterexample.rows == {"b": ""}


def test_independent_keys_are_checked_separately() -> None:
    history = [op("c1", 0, 1, "put a 1"), op("c1", 2, 3, "put b 1"), op("c1", 4, 5, "put c 1")]
    assert [component.keys for component in components(history)] == [("a",), ("b",), ("c",)]
    history.append(op("c1", 6, 7, '{"op":"txn","if":{"key":"a","exists":true},"then":[{"op":"get","key":"c"}]}'))
    assert [component.keys for component in components(history)] == [("a", "c"), ("b",)]
    history.append(op("c1", 8, 9, '{"op":"count","start":"b","end":"c"}', count=1))
    assert [component.keys for component in components(history)] == [("a", "c"), ("b",)]
    history.append(op("c1", 8, 9, '{"op":"scan","prefix":""}', items=[], more=True))
    assert [component.keys for component in components(history)] == [("a", "b", "c")]


def test_the_verdict_is_undecided_if_the_search_limit_is_exceeded() -> None:
    history = simulate(1, Load(200, 10, unknown=0.1))
    verdict = check(history, configurations_max=5)
    assert verdict.linearizable is None and not verdict.ok and verdict.counterexample is None
    assert str(verdict) == f"Undecided: gave up on {verdict.judged} operations after 5 configurations."


@pytest.mark.parametrize(
    "reply",
    [{"rev": "7"}, {"version": True}, {"results": [3]}, {"items": [{}]}, {"items": 7}, {"results": [{"items": 7}]}],
)
def test_a_reply_that_makes_no_sense_is_refused(reply: dict[str, Any]) -> None:
    with pytest.raises(BadHistory):
        check([op("c1", 0, 1, "put a 1", **reply)])


# ------------------------------------------------------- by the real machine

LOADS = [
    Load(8, 3, unknown=0.3),
    Load(8, 3, unknown=0.3, bare=True),
    Load(7, 4, bare=True, values=2),
    Load(7, 3, keys=2, unknown=0.2, various=True),
    Load(7, 3, keys=2, unknown=0.4, various=True, bare=True, values=2),
]


@pytest.mark.proof
@pytest.mark.parametrize("load", LOADS, ids=map(str, LOADS))
def test_histories_from_the_real_state_machine_are_always_linearizable(load: Load) -> None:
    for seed in range(size(40, 150)):
        history = simulate(seed, replace(load, operations=20, clients=5))
        verdict = check(history)
        assert verdict.ok, (seed, verdict)


@pytest.mark.slow
@pytest.mark.parametrize("load", LOADS, ids=map(str, LOADS))
def test_the_checker_agrees_with_brute_force(load: Load) -> None:
    refuted_count = 0
    for seed in range(60):
        chance = random.Random(seed)
        history = simulate(seed, replace(load, operations=chance.randint(2, load.operations)))
        for _ in range(3):
            spoilt = spoil(chance, history if chance.random() < 0.5 else spoil(chance, history))
            expected = brute_force(spoilt)
            refuted_count += not expected
            if "'version'" not in str([o.request for o in spoilt]):  # what nobody was told can't be known
                assert check(without_revisions(spoilt)).linearizable is expected, (seed, spoilt)
                assert expected or check(spoilt).linearizable is False, (seed, spoilt)
    assert refuted_count > 3


@pytest.mark.slow
def test_the_verdict_does_not_depend_on_the_order_of_the_evidence() -> None:
    for seed in range(20):
        chance = random.Random(seed)
        history = spoil(chance, simulate(seed, Load(60, 5, keys=2, unknown=0.1)))
        verdict = check(history)
        shuffled = chance.sample(history, len(history))
        assert check(shuffled).linearizable is verdict.linearizable
        if verdict.counterexample is not None:
            found = check(shuffled).counterexample
            assert found is not None and found.culprit == verdict.counterexample.culprit


MANY = size(4000, 20_000)
LARGE = [
    Load(MANY, 10, keys=5, unknown=0.01),
    Load(MANY, 50, keys=3, unknown=0.03, late=0.2),
]


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("load", LARGE, ids=map(str, LARGE))
def test_thousands_of_operations_are_judged_with_little_search(load: Load) -> None:
    history = simulate(1, load)
    verdict = check(history)
    assert verdict.ok
    assert verdict.tried < 2 * load.operations


@pytest.mark.slow
@pytest.mark.proof
def test_one_stale_read_among_thousands_of_operations_is_detected() -> None:
    history = simulate(1, Load(MANY, 10, keys=5, unknown=0.01))
    gets = [
        n for n, o in enumerate(history) if o.request == {"op": "get", "key": "k1"} and o.reply and o.reply["found"]
    ]
    at = gets[len(gets) * 9 // 10]
    history[at] = replace(history[at], reply=history[gets[len(gets) // 2]].reply)
    counterexample = refuted(history).counterexample
    assert counterexample is not None and counterexample.culprit is history[at]
