"""Every command has a size. tests/replica/test_fair_queue.py checks the sizes that depend on stored data."""

import pytest

from ddb.protocol.grammar import COMMANDS, WRAPPERS
from ddb.protocol.request_size import FIXED_ROWS, ITEM_ROWS, MANY_ROWS, rows_touched, values_in
from tests.support.replica_cluster import ReplicaCluster

PUT = ["put", "k", 1]
RANGE = {"start": "a", "end": "b"}
PARTS = {"RANGE": RANGE, "LEASE": 1, "CONDITIONS": [], "THEN": [PUT], "ELSE": []}  # any other part is a string


@pytest.fixture(scope="module")
def empty():
    return ReplicaCluster("a").replicas["a"].machine


@pytest.mark.parametrize("op", sorted(COMMANDS.keys() - WRAPPERS))
def test_each_command_declares_its_size(empty, op):
    command = [op, *(PARTS.get(part, "a") for part in COMMANDS[op].parts.split() if not part.endswith("?"))]
    is_declared = op in FIXED_ROWS or rows_touched(empty, command) < MANY_ROWS
    assert is_declared, f"Declare the size of `{op}` in ddb/protocol/request_size.py (CONTRIBUTING.md, Add a write)."


def test_a_command_without_a_size_is_large(empty):
    assert rows_touched(empty, ["undeclared", "k"]) == MANY_ROWS


@pytest.mark.parametrize(
    ("command", "rows"),
    [
        (["delete", "k", {"if": [{"key": "k", "exists": True}]}], 2),
        (["txn", [], [PUT] * 1000, [["get", "k"]]], 1001),
        (["txn", [], [["scan", RANGE]], []], MANY_ROWS),
        (["delete_range", "a", "b"], MANY_ROWS),
        (["queue_release", "q", 1], MANY_ROWS),
        (["queue_put", "q", [1, 2], 0, 0], ITEM_ROWS + 2),
    ],
)
def test_a_size_estimate_without_lookups_counts_every_branch_and_treats_ranges_as_large(command, rows):
    assert rows_touched(None, command, look_up=False) == rows


def test_nested_lists_count_as_values():
    assert values_in(b"[[[1]],2]") == 4
