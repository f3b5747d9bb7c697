"""When the event loop decodes the next long request.

Decoding and checking a request of megabytes can take as long as applying it. A small request needs several iterations
of the loop, for example one to ask the followers and one to read their replies. If each of those decoded a long
request, the small one would wait for all of them. So after long work, the loop first finishes the small requests that
have arrived meanwhile.

Invariant: long requests don't starve. The next one waits at most WAIT_FACTOR times as long as the previous one took.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ddb.protocol.waiter import Waiter

LONG_S: Final = 0.02  # shorter work needs no break after it
BREAK_SHARE: Final = 1 / 16  # of the work's duration: time for a client to connect, or to resend a late write
WAIT_FACTOR: Final = 4
WAIT_MAX_S: Final = 2.0  # the previous one may only seem slow, because the process was paused


class LongRequests:
    """Decides how long the next long request waits. `goes_first` returns the requests to finish before it."""

    def __init__(self) -> None:
        self.goes_first: Callable[[], list[Waiter]] = list
        self._awaited: list[Waiter] | None = []  # those that were in flight when the break ended; None until then
        self._break_ends_at = 0.0
        self._due_at = 0.0

    def worked(self, began_at: float, now: float) -> None:
        """The loop has been busy since `began_at`."""
        if now - began_at > LONG_S:
            self._break_ends_at = now + BREAK_SHARE * (now - began_at)
            self._awaited = None

    def decoded(self, began_at: float, now: float) -> None:
        """The loop has decoded long requests since `began_at`."""
        self.worked(began_at, now)
        self._due_at = now + min(WAIT_FACTOR * (now - began_at), WAIT_MAX_S)

    def wait_s(self, now: float) -> float:
        """0 if the next long request may be decoded now. Otherwise, after how long to ask again at the latest."""
        if now >= self._due_at:
            self._awaited = []
        elif now < self._break_ends_at:
            return min(self._break_ends_at, self._due_at) - now
        elif self._awaited is None:
            self._awaited = self.goes_first()
        while self._awaited and self._awaited[-1].done:
            self._awaited.pop()
        return self._due_at - now if self._awaited else 0.0
