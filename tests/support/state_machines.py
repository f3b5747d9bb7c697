"""In-memory state machines that accept requests, and helpers that compute the expected digests of their tables."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare, prepare_read
from ddb.protocol.grammar import READS
from ddb.protocol.messages import Batch
from ddb.state.kv import StateMachine
from ddb.state.queries import answer
from ddb.state.system_records import SystemRecords, record_checksum
from ddb.state.table import DIGEST_MASK, Row
from ddb.store import Store
from ddb.strict_json import decode, encode
from ddb.tools.sim.memory_table import MemoryTable


def digest_of(rows: Iterable[tuple[str, Row]]) -> int:
    """Return the expected digest of a table that contains `rows`."""
    return sum(row[4] * row[4] for _, row in rows) & DIGEST_MASK


def batch_of(first: int, *requests: dict[str, Any]) -> Batch:
    prepared = [prepare(request) for request in requests]
    batch = encode_batch(first, 1, 0, [entry for entry, _ in prepared])
    return replace(batch, commands=[command for _, command in prepared])


class Database:
    """An in-memory state machine. Call it with a request to get the decoded reply."""

    def __init__(self) -> None:
        self.table = MemoryTable()
        self.machine = StateMachine(self.table)

    def __call__(self, op: str, key: str | None = None, **fields: Any) -> dict[str, Any]:
        request = {"op": op, **fields} if key is None else {"op": op, "key": key, **fields}
        if op in READS:
            return decode(answer(self.table, prepare_read(request), self.machine.applied, self.machine.clock.read_ms))
        (reply,) = self.machine.apply_batch(batch_of(self.machine.applied + 1, request))
        return decode(reply)

    def state(self) -> dict[str, Row]:
        return dict(self.table.rows())


class Machine:
    """A state machine that accepts requests. `raw` returns the reply as bytes, and `ask` returns it decoded."""

    machine: StateMachine

    def raw(self, op: str, **fields: Any) -> bytes:
        (reply,) = self.machine.apply_batch(batch_of(self.machine.applied + 1, {"op": op, **fields}))
        return reply

    def ask(self, op: str, **fields: Any) -> dict[str, Any]:
        reply: dict[str, Any] = decode(self.raw(op, **fields))
        return reply


class MemoryMachine(Machine):
    """A `Machine` backed by an in-memory table."""

    def __init__(self) -> None:
        self.table = MemoryTable()
        self.machine = StateMachine(self.table)

    def open(self) -> int:
        return int(self.ask("session_open")["client"])

    def restore(self) -> None:
        """Rebuild the state machine from its table alone, as if it had been restored from a snapshot."""
        table = MemoryTable()
        for key, row in self.table.rows():
            table.put(key, row, None)
        table.digest = self.table.digest
        table.system_records = SystemRecords(dict(sorted(self.table.system_records.by_name.items(), reverse=True)))
        self.table = table
        self.machine = StateMachine(table, self.machine.applied)

    def expire(self, *unused: tuple[int, int]) -> dict[str, Any]:
        command = ["session_expire", [list(pair) for pair in unused]]
        return self.apply(command)

    def apply(self, command: list[Any]) -> dict[str, Any]:
        """Apply an internal `command`, of the kind that only the leader proposes."""
        batch = encode_batch(self.machine.applied + 1, 1, 0, [encode(command)])
        (reply,) = self.machine.apply_batch(batch)
        decoded: dict[str, Any] = decode(reply)
        return decoded


def whole_digest(table: MemoryTable | Store) -> int:
    """Compute the digest of all rows and system records from scratch."""
    records = sum(record_checksum(name, value) ** 2 for name, value in table.system_records.by_name.items())
    return (digest_of(table.rows()) + records) & DIGEST_MASK
