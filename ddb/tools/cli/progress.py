"""Helpers for long commands. They show how far a command is, wait for the cluster through elections and restarts, and
tell how much fits into a request."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any, Final, TextIO

from ddb.client.generated.client import Client
from ddb.errors import DdbError

LINES_S: Final = 10.0  # between two lines where they stay
CHANGES_S: Final = 0.1  # between two changes of a line that doesn't stay
COLUMNS: Final = 80  # where the terminal doesn't say
CALL_S: Final = 5.0  # for one attempt
PAUSE_S: Final = 0.2
SEPARATORS: Final = 200_000  # of the values in one request; the rest of wire.VALUES_MAX is for what is around them
_CLEAR: Final = "\r\x1b[K"

Show = Callable[[str], None]


class Progress:
    """Shows progress on `stream`: one changing line on a terminal, or a line now and then. It is never part of the
    result. Use it in a `with` statement, which clears a changing line at the end.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._changing = stream.isatty() and os.environ.get("TERM") != "dumb"
        self._due_s = time.monotonic() + (0.0 if self._changing else LINES_S)

    def show(self, text: str) -> None:
        """Show `text`, unless the last line was shown a moment ago."""
        if time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + (CHANGES_S if self._changing else LINES_S)
        if self._changing:
            self._write(_CLEAR + text[: self._width() - 1])
        else:
            self._write(f"{text}\n")

    def clear(self) -> None:
        """Clear the changing line, so that something else can be printed."""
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
    client: Client, request: dict[str, Any], patience_s: float, show: Show, at: str | None = None
) -> dict[str, Any]:
    """Send `request` until it is answered, for `patience_s` in all. Only for what may be sent twice. Raises the last
    DdbError.
    """
    deadline_s = time.monotonic() + patience_s
    while True:
        try:
            return client.call(request, at=at, timeout_s=min(CALL_S, max(deadline_s - time.monotonic(), 0.001)))
        except DdbError as error:
            if (error.definite and not error.retry) or time.monotonic() + PAUSE_S > deadline_s:
                raise
            show(f"waiting for the cluster: {error.message}")
            time.sleep(PAUSE_S)


def weight(text: bytes, request_bytes: int) -> int:
    """How much of a request of `request_bytes` the JSON `text` takes: its length, or more if it has many values."""
    return max(len(text), sum(map(text.count, (b",", b":", b"[", b"{"))) * request_bytes // SEPARATORS)
