"""One turn of the part `reads`: it reads keys with a database's Python client, and prints its figures as JSON.

reads.py runs this file as a script. It imports nothing from bench/, so its ddb can be that of any checkout.
"""

from __future__ import annotations

import importlib
import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

ETCD_CLIENT = "tests.bench.etcd_client"
TIMEOUT_S = 60.0
BATCH_KEYS = 100  # etcd allows 128 operations in a transaction

Data = dict[str, Any]


class Reader(Protocol):
    """A database's client. Each way to read a `prefix` returns its keys and their Python values."""

    def write(self, data: Data) -> int:
        """Write `data` at one revision, and return that."""

    def items(self, prefix: str) -> Data:
        """List the keys."""

    def view(self, prefix: str) -> Data:
        """Load a local copy of the keys."""

    def watch(self, prefix: str, from_rev: int, count: int) -> Data:
        """Receive the first `count` changes from `from_rev` on."""

    def close(self) -> None:
        """Disconnect."""


class DdbReader:
    """The `Reader` for ddb."""

    def __init__(self, address: str) -> None:
        import ddb  # imported here, so that it doesn't count towards the memory of etcd's client

        self._db = ddb.connect(address, timeout_s=TIMEOUT_S)

    def write(self, data: Data) -> int:
        return self._db.batch([{"op": "put", "key": key, "value": value} for key, value in data.items()])

    def items(self, prefix: str) -> Data:
        return dict(self._db.items(prefix))

    def view(self, prefix: str) -> Data:
        with self._db.view(prefix) as view:
            return view.copy()

    def watch(self, prefix: str, from_rev: int, count: int) -> Data:
        with self._db.watch(prefix=prefix, from_rev=from_rev) as watch:
            return {event.key: event.value for event in itertools.islice(watch, count)}

    def close(self) -> None:
        self._db.close()


@dataclass(frozen=True, slots=True)
class Keys:
    """`count` keys under `prefix`. Each value is `text`, or a small record if that is None."""

    prefix: str
    count: int
    text: str | None

    def pairs(self) -> Iterator[tuple[str, Any]]:
        """Each key with its value."""
        for number in range(self.count):
            yield f"{self.prefix}{number:07}", _record(number) if self.text is None else self.text


def _record(number: int) -> Data:
    limits = {"rate": 100, "burst": 20}
    return {"id": number, "name": f"user {number}", "active": number % 2 == 0, "tags": ["a", "beta"], "limits": limits}


@dataclass(frozen=True, slots=True)
class Turn:
    """A client of the `database` at `address`, and the keys that it uses."""

    database: str
    address: str
    keys: Keys

    def write(self) -> int:
        """Write the keys, and return the first revision."""
        pairs = self.keys.pairs()
        batches = iter(lambda: dict(itertools.islice(pairs, BATCH_KEYS)), {})
        with self._connect() as reader:
            return min(map(reader.write, batches))

    def read(self, way: str, from_rev: int, seconds: float) -> dict[str, float]:
        """Repeat one `way` to read for `seconds`. Raises RuntimeError if it returns other data than was written."""
        arguments = (self.keys.prefix, from_rev, self.keys.count) if way == "watch" else (self.keys.prefix,)
        with self._connect() as reader:
            read: Callable[..., Data] = getattr(reader, way)
            self._check(read(*arguments))  # this is also the warm-up
            keys = 0
            began_at, began_cpu_s = time.perf_counter(), time.process_time()
            while not keys or time.perf_counter() < began_at + seconds:
                keys += len(read(*arguments))
            took_s, cpu_s = time.perf_counter() - began_at, time.process_time() - began_cpu_s
        return {"ops_per_s": keys / took_s, "cpu_ns": 1e9 * cpu_s / keys, "peak_kib": _peak_kib()}

    def _check(self, found: Data) -> None:
        if len(found) != self.keys.count or any(found.get(key) != value for key, value in self.keys.pairs()):
            raise RuntimeError(f"the client of {self.database} didn't return the keys under {self.keys.prefix}")

    def _connect(self) -> AbstractContextManager[Reader]:
        if self.database == "etcd":
            return closing(importlib.import_module(ETCD_CLIENT).EtcdReader(self.address, self.keys.text is None))
        return closing(DdbReader(self.address))


def _peak_kib() -> int:
    """The most resident memory that this process has had. Only Linux tells it; elsewhere this is 0."""
    status = Path("/proc/self/status")
    return int(status.read_text().partition("VmHWM:")[2].split()[0]) if status.exists() else 0


if __name__ == "__main__":
    database, address, keys, method, *arguments = json.loads(Path(sys.argv[1]).read_text())
    print(json.dumps(getattr(Turn(database, address, Keys(*keys)), method)(*arguments)))
