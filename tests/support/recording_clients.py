"""Clients that contend for a few keys and record a history, which must be linearizable (ddb/tools/verify/checker.py).

Invariants:

* Every attempt is recorded as a separate operation, with the times of its call and its reply. An operation is never
  retried.
* A request that got no reply is recorded with an unknown outcome. A request that was never sent isn't recorded.

Like the harness, these clients implement the frame protocol themselves. tests/support/load.py checks that no
acknowledged write is lost, whereas these clients check that all replies are consistent with a single order of events.
"""

from __future__ import annotations

import json
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any

from ddb.tools.verify.checker import check
from ddb.tools.verify.history import Operation
from tests.support.harness import NodeServer
from tests.support.load import LONG, Talker

REPLY_TIMEOUT_S = 2.0
PAUSE_S = 0.004 if LONG else 0.03  # pause between operations; a longer history would be slow to check
# How often to switch to fresh keys, so that each key's history stays short even if many outcomes are unknown.
AGE_S = 2.0

Request = dict[str, Any]


class RecordingClients:
    """Runs `count` clients that send random requests, generated from `seed`, to `nodes`.

    Use it as a context manager, and call `check` after the block.
    """

    def __init__(self, nodes: list[NodeServer], seed: int, count: int = 5, keys: int = 2) -> None:
        self.history: list[Operation] = []
        self._nodes = nodes
        self._keys = keys
        self._stopping = threading.Event()
        self._began_s = time.monotonic()
        self._prefix = f"witness{time.monotonic_ns()}"  # unique, because a history must start with no existing keys
        lots = [random.Random(f"{seed}/{number}") for number in range(count)]
        self._threads = [threading.Thread(target=self._run, args=(n, lot), daemon=True) for n, lot in enumerate(lots)]

    def __enter__(self) -> RecordingClients:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def check(self, evidence: Path) -> None:
        """Assert that the history is linearizable. If it isn't, save it to the file `evidence`."""
        verdict = check(self.history)
        if not verdict.ok:
            evidence.write_text("".join(json.dumps(operation.to_json()) + "\n" for operation in self.history))
        assert verdict.ok, f"{verdict} The history is in {evidence}."
        assert any(operation.reply for operation in self.history), "somebody was told something"

    def _run(self, number: int, lot: random.Random) -> None:
        talker = Talker(self._nodes, number)
        count = 0
        while not self._stopping.is_set():
            count += 1
            request = self._draw(lot, f"{number}/{count}")
            called = time.monotonic()
            reply, sent, _ = talker.ask(REPLY_TIMEOUT_S, **request)
            returned = time.monotonic()
            if reply is not None:
                self.history.append(Operation(f"c{number}", request, called, returned, reply))
                if reply["ok"] is not True:
                    talker.move_on()
            elif sent:
                self.history.append(Operation(f"c{number}", request, called))
            time.sleep(PAUSE_S)
        talker.close()

    def _draw(self, lot: random.Random, value: str) -> Request:
        """Return a random request for one of the current keys, or a transaction on two keys.

        Each `value` is unique to its request.
        """
        age = int((time.monotonic() - self._began_s) / AGE_S)
        one = f"{self._prefix}/{age}/{lot.randrange(self._keys)}"
        pair = [f"{self._prefix}/{age}/pair{n}" for n in range(2)]
        kinds: dict[Callable[[], Request], int] = {
            lambda: {"op": "get", "key": one}: 8,
            lambda: {"op": "put", "key": one, "value": value}: 4,
            lambda: {"op": "put", "key": one, "value": value, "if": {"exists": lot.random() < 0.5}}: 1,
            lambda: {"op": "delete", "key": one}: 1,
            lambda: {"op": "incr", "key": f"{self._prefix}/{age}/count"}: 1,
            lambda: {"op": "txn", "then": [{"op": "put", "key": key, "value": value} for key in pair]}: 1,
            lambda: {"op": "txn", "then": [{"op": "get", "key": key} for key in pair]}: 1,
        }
        (kind,) = lot.choices(list(kinds), list(kinds.values()))
        return kind()
