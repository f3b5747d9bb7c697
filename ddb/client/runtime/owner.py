"""Tells a forked child which of its objects belong to its parent.

After a fork, the child has copies of the parent's connections, leases and sessions. It must not use or close them. For
example, a child that revoked an inherited lease at its exit would release a lock that the parent still relies on.
"""

from __future__ import annotations

import os


class Owner:
    """The process that created an object."""

    __slots__ = ("_pid",)

    def __init__(self) -> None:
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the object came to this process through a fork."""
        return self._pid != os.getpid()
