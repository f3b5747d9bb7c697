"""Overload: many clients that send nothing but large requests.

Ordinary work takes no simulated time. Each row of these requests does, and far more than a real one, so that a few
hundred rows stand for the 10,000 of a real request.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from ddb import strict_json, wire
from ddb.protocol.request_size import SMALL_ROWS
from ddb.state.table import Row
from ddb.store import Store
from ddb.tools.sim.clients import Request
from ddb.tools.sim.host import PORT, Host, SimLoop
from ddb.tracing.observer import hook

BULK: Final = "~bulk."  # the prefix of their keys
ROWS: Final = 300
WRITE_ROW_S: Final = 0.0009
READ_ROW_S: Final = 0.0005
CLIENTS: Final = 20
TIMEOUT_S: Final = 20.0
BACKOFF_S: Final = 2.0

_PUTS: Final = [{"op": "put", "key": f'{BULK}"{number}\\🌊', "value": "x" * 450} for number in range(ROWS)]
REQUESTS: Final[dict[str, Request]] = {
    "batch": {"op": "batch", "ops": _PUTS},
    "batch with ttl": {"op": "batch", "ops": [{**put, "ttl": 0.2} for put in _PUTS]},
    "txn": {"op": "txn", "then": _PUTS},
    "scan": {"op": "scan", "prefix": BULK, "reverse": True},  # the listing cache would make an ascending one cheap
    "stale scan": {"op": "scan", "prefix": BULK, "reverse": True, "read": "stale"},
}


def charge_for_rows(host: Host, store: Store) -> None:
    """Let each row under BULK that `store` writes or scans take time on `host`."""
    rows = store.rows

    def charged_rows(*args: Any, **options: Any) -> Iterator[tuple[str, Row]]:
        for number, (key, row) in enumerate(rows(*args, **options)):
            if number > SMALL_ROWS:  # the rows before are only a hundredth of a real request
                charge(key, READ_ROW_S)
            yield key, row

    def charge(key: str, for_s: float) -> None:
        if key.startswith(BULK):
            host.work(for_s)

    store.rows = charged_rows  # type: ignore[method-assign]
    hook(store, "put", before=lambda key, *_: charge(key, WRITE_ROW_S))


class Flood:
    """CLIENTS connections from `host` to the node `at`. One writes the keys, and then all repeat `request` until they
    break. `served` counts the successes of each."""

    def __init__(self, host: Host, at: str, request: Request) -> None:
        self.served = [0] * CLIENTS
        self._loop = SimLoop(host)
        self._frame = _frame(request)
        self._connections = [self._loop.connect((at, PORT)) for _ in range(CLIENTS)]
        self._connections[0].on_payload = self._begin
        self._connections[0].send(_frame(REQUESTS["batch"]))

    def stop(self) -> None:
        """Close the connections. The node may still apply the writes that it has received."""
        for connection in self._connections:
            connection.close()

    @property
    def is_over(self) -> bool:
        """Whether all connections have ended."""
        return all(connection.closed for connection in self._connections)

    def _begin(self, _: bytes) -> None:
        for number, connection in enumerate(self._connections):
            connection.on_payload = partial(self._answered, number)
            connection.send(self._frame)

    def _answered(self, number: int, reply: bytes) -> None:
        is_served = reply.startswith(b'{"ok":true')
        self.served[number] += is_served
        self._loop.call_later(0.0 if is_served else BACKOFF_S, partial(self._connections[number].send, self._frame))


def _frame(request: Request) -> bytes:
    return wire.frame(strict_json.encode({**request, "timeout": TIMEOUT_S}))
