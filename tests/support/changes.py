"""Builds put, delete and batch requests for the history and watcher tests."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from hypothesis import strategies as st

from ddb.protocol import commands
from ddb.protocol.codec import encode_batch
from ddb.protocol.messages import Batch
from tests.support import hostile_data

KEYS = ("a", "ab", 'ab"\\\n', "b", "é")


def batch_of(first: int, requests: list[dict[str, Any]], term: int = 1) -> Batch:
    prepared = [commands.prepare(request) for request in requests]
    batch = encode_batch(first, term, 1000 + first, [entry for entry, _ in prepared])
    return replace(batch, commands=[command for _, command in prepared])


def put(key: str, value: Any = 1) -> dict[str, Any]:
    return {"op": "put", "key": key, "value": value}


def delete(key: str) -> dict[str, Any]:
    return {"op": "delete", "key": key}


def both(*requests: dict[str, Any]) -> dict[str, Any]:
    return {"op": "batch", "ops": list(requests)}


requests = st.one_of(
    st.builds(put, st.sampled_from(KEYS), st.integers(0, 9) | hostile_data.VALUES),
    st.builds(delete, st.sampled_from(KEYS)),
    st.lists(
        st.one_of(st.builds(put, st.sampled_from(KEYS)), st.builds(delete, st.sampled_from(KEYS))), max_size=4
    ).map(lambda some: both(*some)),
)
