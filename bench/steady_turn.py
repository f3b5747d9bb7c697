"""One turn of steady.py: it repeats each use of the client, and prints its processor time and log entries as JSON.

It imports nothing from bench/, so its ddb can be that of any checkout.
"""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import ddb

SIZES = (50, 250, 1000, 4000, 16_000, 64_000)  # of a replicated object, in bytes
ROW = {"name": "Ada", "tags": ["a", "b"], "visits": 12}
ROW_BYTES = 50


@dataclass
class Table:
    """The state of the replicated objects."""

    rows: dict[str, Any] = field(default_factory=dict)

    @ddb.command
    def visit(self) -> None:
        self.rows["0"]["visits"] += 1


def uses(db: ddb.Client) -> Iterator[tuple[str, Callable[[], object]]]:
    """The title and the function of each use."""
    for size in SIZES:
        table = db.replicated(f"table {size}", Table)
        table.reset(Table({str(number): _row() for number in range(size // ROW_BYTES)}))
        yield f"call on {size:,} bytes", partial(table.call, Table.visit)
        yield f"read of {size:,} bytes", partial(table.read, lambda state: len(state.rows))
    rows = [_row() for _ in range(100)]

    def put_rows(writer: Any) -> None:
        for number, row in enumerate(rows):
            writer.put(f"row/{number}", row)

    def append_rows(tx: Any) -> None:
        tx["rows"] = []
        for row in rows[:30]:
            tx["rows"] += [row]

    def pipeline() -> None:
        with db.pipeline() as pipe:
            put_rows(pipe)

    def task() -> None:
        db.queue("busy").put(ROW)
        with db.queue("busy").take(0) as task:
            put_rows(task)

    def poll(take: Callable[[], object]) -> None:
        with contextlib.suppress(ddb.NotInTime):
            take()

    yield "transaction, 1 dictionary", partial(db.transact, lambda tx: tx.put("row", tx.get("row", ROW)))
    yield "transaction, 100 dictionaries", partial(db.transact, put_rows)
    yield "transaction, 30 puts of a growing list", partial(db.transact, append_rows)
    yield "pipeline, 100 dictionaries", pipeline
    yield "task, 100 dictionaries", task
    yield "empty `get`", partial(poll, lambda: db.queue("empty").get(0))
    yield "empty `take`", partial(poll, lambda: db.queue("empty").take(0).__enter__())


def _row() -> Any:
    return json.loads(json.dumps(ROW))


def main(servers: str, seconds: float) -> None:
    """Measure each use for `seconds`, after a warm-up of the same length."""
    costs = {}
    with ddb.connect(servers, timeout_s=60) as db:
        for title, use in uses(db):
            for _ in range(2):
                rev, began_at = db.scan("none").rev, time.process_time()
                count, end_at = 0, time.monotonic() + seconds
                while not count or time.monotonic() < end_at:
                    use()
                    count += 1
                costs[title] = (time.process_time() - began_at) / count, (db.scan("none").rev - rev) / count
    print(json.dumps(costs))


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
