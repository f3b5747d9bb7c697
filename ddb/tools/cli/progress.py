"""Helpers for long-running commands: a progress display, retries that outlast elections and restarts, and an estimate
of how much fits into one request."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any, Final, TextIO

from ddb.client.bare import Sender
from ddb.client.retrying import is_transient
from ddb.errors import DdbError, SessionExpired, SessionLost
from ddb.util.terminal import safe_for

LINES_S: Final = 10.0  # the least time between two progress lines in a file or a pipe
CHANGES_S: Final = 0.1  # the least time between two updates of the progress line on a terminal
COLUMNS: Final = 80  # the width to assume if the terminal reports none
CALL_S: Final = 5.0  # `insist` gives up one attempt after this long, and tries again
PAUSE_S: Final = 0.2
# A request may have at most VALUES_MAX JSON values, counted by commas, colons and opening brackets. The stored
# values may use this many, and the rest is left for the operations around them.
SEPARATORS: Final = 200_000
_CLEAR: Final = "\r\x1b[K"

Show = Callable[[str], None]


class Progress:
    """Shows progress on `stream`: one changing line on a terminal, or a line now and then. It is never part of the
    result. Use it in a `with` statement, which clears a changing line at the end.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._changing = stream.isatty() and os.environ.get("TERM") != "dumb"
        self._due_at = time.monotonic() + (0.0 if self._changing else LINES_S)

    def show(self, text: str) -> None:
        """Show `text`, unless an update is not due yet (CHANGES_S on a terminal, and otherwise LINES_S)."""
        if time.monotonic() < self._due_at:
            return
        self._due_at = time.monotonic() + (CHANGES_S if self._changing else LINES_S)
        text = safe_for(self._stream, text)
        if self._changing:
            self._write(_CLEAR + text[: self._width() - 1])
        else:
            self._write(f"{text}\n")

    def clear(self) -> None:
        """On a terminal, erase the progress line, so that something else can be printed."""
        if self._changing:
            self._write(_CLEAR)

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    def _width(self) -> int:
        try:
            return os.get_terminal_size(self._stream.fileno()).columns or COLUMNS
        except OSError:
            return COLUMNS

    def _write(self, text: str) -> None:
        self._stream.write(text)
        self._stream.flush()


def insist(
    client: Sender, request: dict[str, Any], patience_s: float, show: Show, at: str | None = None
) -> dict[str, Any]:
    """Send `request`, and retry after temporary errors for up to `patience_s` in all. Then raise the last DdbError.

    The request must be idempotent, because it is also retried if its outcome is unknown.
    """
    deadline = time.monotonic() + patience_s
    may_be_applied = False
    while True:
        try:
            return client.call(request, at=at, timeout_s=min(CALL_S, max(deadline - time.monotonic(), 0.001)))
        except DdbError as error:
            if may_be_applied and isinstance(error, SessionExpired):
                raise SessionLost(error.message) from None
            may_be_applied |= not error.definite
            if not is_transient(error) or time.monotonic() + PAUSE_S > deadline:
                raise
            show(f"waiting for the cluster: {error.message}")
            time.sleep(PAUSE_S)


def weight(text: bytes, request_bytes: int) -> int:
    """How many bytes to count for the JSON `text` when filling a request of up to `request_bytes`.

    That is usually its length. But a request is also limited in its number of JSON values, so a text with many small
    values counts as correspondingly longer.
    """
    separators = len(text) - len(text.translate(None, b",:[{"))
    return max(len(text), separators * request_bytes // SEPARATORS)
