"""Addresses at which nobody listens. Their ports are held, so no other program can begin to."""

from __future__ import annotations

import sys

from tests.support.harness import hold_port

NOBODY, NOBODY_2, NOBODY_3 = (f"127.0.0.1:{hold_port(sys.modules[__name__], '127.0.0.1')}" for _ in range(3))
