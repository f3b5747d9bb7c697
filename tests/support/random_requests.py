"""Hypothesis strategies for every kind of write request, using a small set of hard-to-escape keys."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hypothesis import strategies as st

from tests.support import hostile_data

KEYS = st.sampled_from(["a", "b", "c", "é", "\U0001f600", 'quote"', "back\\slash", "line\n", "nul\0"])
VALUES = st.integers(-2, 2) | hostile_data.VALUES
CONDITIONS = st.builds(
    lambda key, op, subject: {"key": key, "op": op, **subject},
    KEYS,
    st.sampled_from(["=", "!=", "<", ">"]),
    st.one_of(
        st.builds(lambda n: {"rev": n}, st.integers(0, 20)),
        st.builds(lambda n: {"version": n}, st.integers(0, 3)),
        st.builds(lambda v: {"value": v}, VALUES),
    ),
) | st.builds(lambda prefix, subject: {"prefix": prefix, subject: 1}, KEYS, st.sampled_from(["rev", "count"]))
PUTS = st.builds(lambda k, v: {"op": "put", "key": k, "value": v}, KEYS, VALUES)
DELETES = st.builds(lambda k: {"op": "delete", "key": k}, KEYS)
INCRS = st.builds(lambda k, n: {"op": "incr", "key": k, "by": n}, KEYS, st.integers(-3, 3) | st.integers())
RANGES = st.builds(
    lambda op, p, r: {"op": op, "prefix": p, "reverse": r},
    st.sampled_from(["scan", "count", "delete_range"]),
    KEYS,
    st.booleans(),
)
GETS = st.builds(lambda k: {"op": "get", "key": k}, KEYS)
REQUESTS = st.one_of(
    PUTS,
    PUTS,
    DELETES,
    INCRS,
    st.builds(lambda r, c: {**r, "if": c}, PUTS | DELETES, st.lists(CONDITIONS, max_size=2)),
    st.builds(lambda ops: {"op": "batch", "ops": ops}, st.lists(PUTS | DELETES, max_size=4)),
    st.builds(
        lambda c, t, e: {"op": "txn", "if": c, "then": t, "else": e},
        st.lists(CONDITIONS, max_size=2),
        st.lists(PUTS | DELETES | INCRS | RANGES | GETS, max_size=5),
        st.lists(PUTS | DELETES | INCRS | RANGES | GETS, max_size=5),
    ),
)


def cut(requests: list[dict[str, Any]], size: int) -> Iterator[list[dict[str, Any]]]:
    for first in range(0, len(requests), size):
        yield requests[first : first + size]
