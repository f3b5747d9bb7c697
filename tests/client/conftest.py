"""Fixtures of the client's tests."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from tests.client.timing import HANG_S, HOUR_S
from tests.support.proving import size


@pytest.fixture(autouse=True)
def hang_guard() -> Iterator[None]:
    """Fail a test that hangs. The alarm comes again, because cleaning up may hang, too."""
    before = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("The test hangs."))
    signal.setitimer(signal.ITIMER_REAL, size(3 * HANG_S, HOUR_S / 4), HANG_S)
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)
