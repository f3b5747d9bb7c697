"""How the client's tests show that a call ends in time, though the machine may be slow.

No test measures a call. Each time-out that must not count is an hour, so a call that waits for the wrong one hangs, and
tests/client/conftest.py fails the test. Or the clock stands still, and the test counts requests.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from ddb.client.transport import connections, failover, timeouts
from ddb.client.transport.steps import Answer, Exchange, Steps
from tests.support.fake_server import FakeServer

if TYPE_CHECKING:
    import pytest

HOUR_S = 3600.0
HANG_S = 60.0  # only a call that hangs takes so long


def each_request_takes(seconds: float, server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the clock of the client's calls. It moves on by `seconds` with each request that `server` gets, but only
    when the client has stopped waiting for the reply. Otherwise the two would race."""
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
    monkeypatch.setattr(time, "monotonic", lambda: began_at + seconds * answered)


def bytes_take(byte_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """The blocking client receives ten bytes at a time, and its clock jumps ahead by `byte_s` for each of them."""
    ahead_s, monotonic, receive = 0.0, time.monotonic, connections.Link._receive

    def slowly(link: connections.Link) -> list[bytes]:
        nonlocal ahead_s
        ahead_s += 10 * byte_s
        return receive(link)

    monkeypatch.setattr(connections, "RECEIVE_BYTES", 10)
    monkeypatch.setattr(connections.Link, "_receive", slowly)
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + ahead_s)
