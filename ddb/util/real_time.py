"""Replaces the module `time` in code that runs inside a user's program, where a test may have frozen that module.

freezegun replaces `time.monotonic`, and every reference to it, with a clock that stands still or jumps by years. No
timeout would then end. So `monotonic` comes from a second instance of the module, which nobody else can reach.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from importlib.machinery import BuiltinImporter, ModuleSpec

_own_time = BuiltinImporter.create_module(ModuleSpec("time", None))
assert _own_time is not None
BuiltinImporter.exec_module(_own_time)

monotonic: Callable[[], float] = _own_time.monotonic


def sleep(seconds: float) -> None:
    """Call `time.sleep`, which gevent may have replaced with its own."""
    time.sleep(seconds)
