"""One turn of the part `interfaces`: it times the operations of one interface, and prints their medians in ms.

interfaces.py runs this file as a script. It imports nothing from bench/, so its ddb can be that of any checkout. The
operations are written once for both clients: `done`, `listed` and `entered` accept what either of them returns.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import inspect
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

import ddb
import ddb.aio

INTERFACES = ("blocking", "asyncio", "command", "HTTP")
CALLS_MIN = 3
PAGE = 1000  # the most changes in one page of the history

Operations = dict[str, Callable[[], Any]]


@dataclass
class Basket:
    """A replicated class."""

    lines: list[Any] = field(default_factory=list)

    @ddb.command
    def set(self, lines: list[Any]) -> None:
        self.lines = lines


def record(number: int) -> dict[str, Any]:
    return {"id": number, "name": f'Zoë "{number}" \U0001f600', "tags": ["a", "b\\"], "size": {"w": 1.5, "h": None}}


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def listed(items: Any) -> list[Any]:
    return [item async for item in items] if hasattr(items, "__aiter__") else list(items)


@contextlib.asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    async with contextlib.AsyncExitStack() as stack:
        is_async = hasattr(manager, "__aenter__")
        yield await stack.enter_async_context(manager) if is_async else stack.enter_context(manager)


async def timed(operations: Operations, seconds: float) -> dict[str, float]:
    """The median time of each operation in ms, after one call to warm up."""
    medians = {}
    for name, operation in operations.items():
        await done(operation())
        times: list[float] = []
        while len(times) < CALLS_MIN or sum(times) < seconds:
            began_at = time.perf_counter()
            await done(operation())
            times.append(time.perf_counter() - began_at)
        medians[name] = 1000 * median(times)
    return medians


async def python(db: Any, prefix: str, records: list[Any], seconds: float) -> dict[str, float]:
    keys, whole, size = f"{prefix}/", f"{prefix}-whole", len(records)
    basket, queue = db.replicated(prefix, Basket), db.queue(prefix)

    def transaction(tx: Any) -> None:
        tx.put(whole, tx.get(whole)[::-1])

    async def async_transaction(tx: Any) -> None:
        tx.put(whole, (await tx.get(whole))[::-1])

    async def load_view() -> None:
        async with entered(db.view(keys)):
            pass

    async def locked_put() -> None:
        async with entered(db.lock(prefix)):
            await done(db.put(whole, records))

    async def put_and_take() -> None:
        await done(queue.put(records))
        async with entered(queue.take()):
            pass

    reads: Operations = {
        "scan": lambda: db.scan(keys, limit=size),
        "items": lambda: listed(db.items(keys)),
        "scan_all": lambda: listed(db.scan_all(keys)),
        "history": lambda: db.history(prefix=keys, limit=min(size, PAGE)),
        "load a view": load_view,
    }
    writes: Operations = {
        "transact": lambda: db.transact(async_transaction if isinstance(db, ddb.aio.Client) else transaction),
        "put in a lock": locked_put,
        "queue put and take": put_and_take,
        "replicated call": lambda: basket.call(Basket.set, records),
    }
    async with entered(db):
        async with entered(db.view(keys)) as view:
            medians = await timed({"read a whole view": lambda: list(view.values())}, seconds)
        return medians | await timed(reads | writes, seconds)


def command(server: str, prefix: str, records: list[Any]) -> Operations:
    def run(*words: str) -> Callable[[], object]:
        return lambda: subprocess.check_output([sys.executable, "-m", "ddb", "--server", server, *words])

    keys, whole = f"{prefix}/", f"{prefix}-whole"
    Path("keys.jsonl").write_text(
        "".join(json.dumps({"key": f"{keys}{one['id']}", "value": one}) + "\n" for one in records)
    )
    return {
        "get": run("get", whole),
        "put": run("put", f"{prefix}-text", "x" * len(records)),
        "scan": run("scan", keys),
        "scan as CSV": run("scan", keys, "-o", "csv"),
        "history": run("history", "--prefix", keys, "--json", "--limit", str(min(len(records), PAGE))),
        "export": run("export", "-", "--prefix", keys),
        "import": run("import", "keys.jsonl"),
    }


def over_http(server: str, prefix: str, records: list[Any]) -> Operations:
    connection = http.client.HTTPConnection(server)

    def ask(method: str, path: str, body: bytes | None = None) -> None:
        connection.request(method, path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise RuntimeError(text)

    body = json.dumps(records).encode()
    return {
        "get": lambda: ask("GET", f"/kv/{prefix}-whole"),
        "scan": lambda: ask("GET", f"/kv?prefix={prefix}/&limit={len(records)}"),
        "history": lambda: ask("GET", f"/history?prefix={prefix}/&limit={min(len(records), PAGE)}"),
        "put": lambda: ask("PUT", f"/kv/{prefix}-whole", body),
    }


def main(interface: str, server: str, size: int, seconds: float) -> dict[str, float]:
    prefix = f"turn{os.getpid()}"
    records = [record(number) for number in range(size)]
    with ddb.connect(server) as db:
        db.put(f"{prefix}-whole", records)
        for first in range(0, size, 100):
            db.update({f"{prefix}/{one['id']}": one for one in records[first : first + 100]})
    if interface == "asyncio":
        return asyncio.run(python(ddb.aio.connect(server), prefix, records, seconds))
    if interface == "blocking":
        work = python(ddb.connect(server), prefix, records, seconds)
    else:
        work = timed((command if interface == "command" else over_http)(server, prefix, records), seconds)
    try:
        work.send(None)  # nothing in it waits, so it needs no event loop
    except StopIteration as stop:
        return dict(stop.value)
    raise RuntimeError("a blocking operation has awaited something")


if __name__ == "__main__":
    print(json.dumps(main(sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))))
