"""A new registry notices the members of an existing cluster, even if their TLS settings keep them from registering.

Anybody could fail a handshake, so this only leads to warnings.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

# A node retries five times a second, so it makes this many attempts in this time even on a slow link.
ATTEMPTS: Final = 5
ATTEMPTS_S: Final = 5.0


class Strangers:
    """Tracks the connections that were set up for another registry."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._attempts: deque[tuple[str, float]] = deque(maxlen=100)  # the latest hosts and times
        self._reported: str | None = None  # the first host that kept trying

    def has_found(self, host: str, is_new_registry: bool) -> bool:
        """Record an attempt by `host`. Returns True only once, when a host first keeps trying at a new registry."""
        self._attempts.append((host, self._now()))
        if self._reported is not None or not is_new_registry or not self._keeps_trying(host):
            return False
        self._reported = host
        return True

    def _keeps_trying(self, host: str | None) -> bool:
        return sum(other == host and self._now() - at <= ATTEMPTS_S for other, at in self._attempts) >= ATTEMPTS

    def warning(self) -> dict[str, str]:
        """The `warning` field for a reply, for as long as that host keeps trying."""
        if not self._keeps_trying(self._reported):
            return {}
        return {
            "warning": f"This registry is new, and {self._reported} is still looking for an earlier one. If you "
            "already had a cluster, follow the registry's output before you write anything."
        }
