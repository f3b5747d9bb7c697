"""Helpers for testing the client's timeouts reliably, even on a slow machine.

No test measures how long a call takes. Instead, a test sets every irrelevant timeout to an hour. A call that waits for
the wrong timeout then hangs, and tests/client/conftest.py fails the test. Alternatively, a test freezes the clock and
counts requests.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from ddb.client.transport import connections, failover, timeouts
from ddb.client.transport.steps import Answer, Exchange, Steps
from ddb.util import real_time
from tests.support.fake_server import FakeServer

if TYPE_CHECKING:
    import pytest

HOUR_S = 3600.0
HANG_S = 60.0  # only a hung call takes this long


def each_request_takes(seconds: float, server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeze the client's clock, and advance it by `seconds` for each request that `server` receives.

    The clock advances only after the client has stopped waiting for the reply. Otherwise, the timeout would race with
    the reply.
    """
    began_at, answered, exchange = time.monotonic(), 0, failover.Call.exchange

    def counting(call: failover.Call, step: Exchange) -> Steps[list[Answer]]:
        nonlocal answered
        try:
            return (yield from exchange(call, step))
        finally:
            answered = len(server.requests)

    monkeypatch.setattr(failover.Call, "exchange", counting)
    monkeypatch.setattr(timeouts, "READ_ATTEMPT_S", HOUR_S)
    monkeypatch.setattr(timeouts, "PROBE_TIMEOUT_S", HOUR_S)
    monkeypatch.setattr(real_time, "monotonic", lambda: began_at + seconds * answered)


def bytes_take(byte_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the blocking client receive ten bytes at a time, and advance its clock by `byte_s` per byte."""
    ahead_s, monotonic, receive = 0.0, time.monotonic, connections.Link._receive

    def slowly(link: connections.Link) -> list[bytes]:
        nonlocal ahead_s
        ahead_s += 10 * byte_s
        return receive(link)

    monkeypatch.setattr(connections, "RECEIVE_BYTES", 10)
    monkeypatch.setattr(connections.Link, "_receive", slowly)
    monkeypatch.setattr(real_time, "monotonic", lambda: monotonic() + ahead_s)
