"""Tells a forked child which of its objects belong to its parent.

After a fork, the child has copies of the parent's connections, leases and sessions. It must not use or close them. For
example, a child that revoked an inherited lease at its exit would release a lock that the parent still relies on.
"""

from __future__ import annotations

import os
import weakref
from typing import Any, Final


class Owner:
    """The process that created an object."""

    __slots__ = ("_pid",)

    def __init__(self) -> None:
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the object came to this process through a fork."""
        return self._pid != os.getpid()


renewed_after_fork: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The objects that must be reset after a fork, such as monitors and connections. The child calls `_renew` on each."""


def _renew_all() -> None:
    for one in list(renewed_after_fork):
        one._renew()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew_all)
