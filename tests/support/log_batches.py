"""Builds batches for the log tests."""

from __future__ import annotations

from ddb.protocol.codec import encode_batch
from ddb.protocol.messages import Batch


def batch(first: int, last: int, term: int = 1, value: str = "v") -> Batch:
    return encode_batch(
        first, term, 1690000000000, [b'["put","k%d","%s"]' % (i, value.encode()) for i in range(first, last + 1)]
    )
