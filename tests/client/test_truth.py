"""A result that wraps a value refuses to be tested or compared in place of that value."""

from __future__ import annotations

import dataclasses
import operator
from collections.abc import AsyncIterator, Iterator
from decimal import Decimal
from typing import Any
from unittest import mock

import pytest

import ddb
from tests.support.either_client import Program
from tests.support.harness import Cluster

ITEM = ddb.Item("k", "banned", 3, 1, 2)
ADVICE = r"db\.get\(key, False\).*is not None"


@pytest.mark.parametrize("value", [False, True, None, "text"])
def test_an_item_has_no_truth_value(do: Program, alone: Cluster, client: ddb.Client, value: Any) -> None:
    db = do.connect(alone.addresses)
    client.put("k", value)
    with pytest.raises(TypeError, match=ADVICE):
        bool(do(db.get("k")))
    assert do(db.get("k")).value == do(db.get("k", False)) == value and not do(db.get("missing"))


@pytest.mark.parametrize("value", ["banned", "", 1, 0.5, Decimal(1), False, b"", bytearray(), [], {}])
def test_an_item_cannot_be_compared_with_a_value(value: Any) -> None:
    for compare in (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge):
        for pair in ((ITEM, value), (value, ITEM)):
            with pytest.raises(TypeError, match=ADVICE):
                compare(*pair)


def test_an_item_can_be_compared_with_anything_else() -> None:
    same, other = dataclasses.replace(ITEM), dataclasses.replace(ITEM, rev=4)
    assert same == ITEM and other != ITEM and ITEM == mock.ANY and ITEM not in (None, object(), other)
    assert len({ITEM, same, other}) == 2


def test_listings_and_pipelined_calls_have_no_truth_value(do: Program, alone: Cluster, client: ddb.Client) -> None:
    db = do.connect(alone.addresses)
    later = db.pipeline().get("k")
    for result, advice in ((do(db.scan()), "items"), (do(db.history(key="k")), "changes"), (later, "result")):
        for test in (bool, lambda result: result == []):
            with pytest.raises(TypeError, match=f"Use its `{advice}`"):
                test(result)
    assert {later: "k"}[later] == "k" and later in [None, later]


@pytest.mark.parametrize("method", ["keys", "values", "items", "scan_all", "children"])
def test_an_iterator_over_a_range_has_no_truth_value(do: Program, client: ddb.Client, method: str) -> None:
    client.update({"a/1": 1, "a/2": 2})
    found = getattr(do.connect(client.servers), method)("a/")
    with pytest.raises(TypeError, match=r"db\.count\(prefix\)"):
        bool(found)
    assert isinstance(found, Iterator if do.module is ddb else AsyncIterator)
    first = next(found) if do.module is ddb else do(anext(found))
    assert first == next(getattr(client, method)("a/"))
    do(found.close() if do.module is ddb else found.aclose())


def test_a_range_in_a_transaction_has_no_truth_value(client: ddb.Client) -> None:
    with pytest.raises(TypeError, match="no truth value"):
        client.transact(lambda tx: bool(tx.items("a/")))


def test_keys_refuses_only_the_usual_patterns(client: ddb.Client) -> None:
    client.update({"a/*b": 1, "2*3": 6})
    for pattern in ("*", "a/*", "a:*"):
        with pytest.raises(ddb.BadRequest, match=rf"Write `keys\('{pattern[:-1]}'\)`"):
            list(client.keys(pattern))
    assert list(client.keys("2*")) == ["2*3"] and [item.key for item in client.scan("a/*")] == ["a/*b"]
