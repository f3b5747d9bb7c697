"""How the client's tests show that a call ends in time, though the machine may be slow.

No test measures a call. Each time-out that must not count is an hour, so a call that waits for the wrong one hangs, and
conftest.py fails the test. Or the clock is simulated, and the test counts requests.
"""

from __future__ import annotations

import time

import pytest

from tests.support.fake_server import FakeServer

HOUR_S = 3600.0
HANG_S = 60.0  # only a call that hangs takes so long


def each_request_takes(seconds: float, server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the clock of the client's calls. It moves on by `seconds` with each request that `server` gets."""
    began_s = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: began_s + seconds * len(server.requests))
