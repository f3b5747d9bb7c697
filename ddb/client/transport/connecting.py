"""What both clients decide while they open a connection: which of a name's addresses to try, and when a new connection
is the better choice. They do the I/O themselves.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from typing import Final

from ddb.client.transport.dns import Target
from ddb.client.transport.failover import LATE, Failed, unconnected
from ddb.client.transport.servers import Knowledge

FIRST_LOOK: Final = 0.75
"""A client looks for input after this share of its patience, and then waits for the rest. If it was paused itself, for
however long, the node still gets that rest."""


class Tries:
    """One attempt to connect to `address` before `deadline_s`, at one of its `targets` after the other."""

    def __init__(self, known: Knowledge, address: str, targets: Sequence[Target], deadline_s: float) -> None:
        self._known = known
        self._address = address
        self._targets = sorted(targets, key=lambda target: known.failed_s.get(str(target), 0.0))
        self._deadline_s = deadline_s
        self._reasons: dict[Target, str] = {}

    def __iter__(self) -> Iterator[tuple[Target, float]]:
        """Each target, and how long it may take to accept: half of the time that is left, or all of it if it is the
        last. Those that failed lately come last."""
        for target in self._targets:
            left_s = self._deadline_s - time.monotonic()
            if left_s <= 0 and self._reasons:
                return
            if len(self._targets) > 1:
                self._known.dialed[self._address] = str(target)
            yield target, max(left_s if target is self._targets[-1] else left_s / 2, 0.001)

    def failed(self, target: Target, error: OSError) -> None:
        """Note why there is no connection to `target`."""
        self._reasons[target] = reason_of(error)
        self._known.failed_s[str(target)] = time.monotonic()

    def failure(self) -> Failed:
        """Why there is no connection to any target."""
        reasons = set(self._reasons.values())
        each = ", ".join(f"at {target.address[0]} {reason}" for target, reason in self._reasons.items())
        return unconnected(reasons.pop() if len(reasons) == 1 else each)


class Choice:
    """The server that a connection has got. A name or a balancer may lead to several."""

    def __init__(self, known: Knowledge, address: str) -> None:
        self._known = known
        self._address = address
        self._target = known.dialed.get(address)
        self._made_s = time.monotonic()

    @property
    def has_failed(self) -> bool:
        """Whether that server may have failed since, so that a new connection is the better choice."""
        if self._known.late_s.get(self._address, 0.0) > self._made_s:
            return True
        return self._target is not None and self._known.failed_s.get(self._target, 0.0) > self._made_s


def reason_of(error: OSError | UnicodeError) -> str:
    """Describe an error in a few words, without its number."""
    if isinstance(error, TimeoutError):
        return LATE
    if hasattr(error, "library"):  # it is an ssl.SSLError
        from ddb.security.tls import reason_of as reason_of_tls

        return reason_of_tls(error)  # type: ignore[arg-type]
    if isinstance(error, OSError):
        text = error.strerror or str(error) or type(error).__name__
        if text.startswith("Connect call failed") and error.errno:  # asyncio's words for every cause
            text = os.strerror(error.errno)
        return text[0].lower() + text[1:]
    return "no host has such a name"
