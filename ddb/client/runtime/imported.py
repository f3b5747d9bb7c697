"""Finds the modules that the program uses, such as asyncio, without importing them."""

from __future__ import annotations

import sys
from typing import Any


def imported(name: str) -> Any:
    """The module `name`, or None unless the program has finished importing it.

    Python adds a module to `sys.modules` before it runs the module's code, so another thread may find it half empty.
    """
    module = sys.modules.get(name)
    is_unfinished = getattr(getattr(module, "__spec__", None), "_initializing", False)
    return None if is_unfinished else module
