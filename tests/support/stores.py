"""Helpers that modify a `Store` directly, as a state machine and its checkpoints would."""

from __future__ import annotations

from ddb.protocol.messages import Configuration, Member
from ddb.state.table import Row, checksum
from ddb.store import Store

CONFIGURATION = Configuration("c1", members=(Member("i1", "n1", "127.0.0.1:1", True),), removed=("i0",))


def row_of(key: str, value: bytes, rev: int, old: Row | None = None) -> Row:
    created, version = (rev, 1) if old is None else (old[2], old[3] + 1)
    return (value, rev, created, version, checksum(key, value, rev, created, version), 0)


def put(target: Store, key: str, value: bytes, rev: int) -> Row:
    old = target.row(key)
    row = row_of(key, value, rev, old)
    target.put(key, row, old)
    target.digest = (target.digest + row[4] ** 2 - (0 if old is None else old[4] ** 2)) % 2**64
    return row


def remove(target: Store, key: str) -> None:
    old = target.row(key)
    assert old is not None
    target.remove(key, old)
    target.digest = (target.digest - old[4] ** 2) % 2**64


def checkpoint(target: Store, applied: int, configuration: Configuration | None = None) -> None:
    begun = target.begin_checkpoint(applied, 1, configuration)
    begun.write()
    target.finish_checkpoint(begun)


def fill(target: Store, count: int, rev: int = 1) -> dict[str, Row]:
    return {key: put(target, key, b'"%d %d"' % (rev, i), rev) for i in range(count) for key in [f"key{i:05d}"]}
