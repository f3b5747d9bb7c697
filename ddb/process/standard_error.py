"""Standard error for servers: writing to it never waits, even if nobody reads the pipe, the journal or the terminal.

A thread writes the lines. O_NONBLOCK would be simpler, but it changes the pipe or terminal for all who share it.

Invariants:
- At most WAITING_BYTES_MAX are buffered. Beyond that, the oldest lines are dropped, because the last ones say why a
  server ended. Lines are written whole and in order, and a warning at each gap says how many lines are missing.
- At exit, the process writes the buffered lines, but waits for a slow reader for at most ENDING_S.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import stat
import sys
import threading
import time
from collections import deque
from typing import Final

from ddb.util.plural import plural
from ddb.util.terminal import escaped

WAITING_BYTES_MAX: Final = 1 << 20
PIECE_BYTES: Final = 4096  # on Linux, a write of up to this size to a pipe is never mixed with those of others
ENDING_S: Final = 3.0


class LineWriter(io.TextIOBase):
    """A text stream to the descriptor `handle` that drops lines rather than wait. `dropped` counts them.

    For a terminal, it escapes control characters. It has no `fileno`, because Python would then colour tracebacks.
    """

    def __init__(self, handle: int, encoding: str = "utf-8") -> None:
        self.dropped = 0
        self._handle = handle
        self._encoding = encoding
        self._is_terminal = os.isatty(handle)
        self._changed = threading.Condition()
        self._partial_line = ""  # the text written since the last newline
        self._lines: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._unreported_drops = 0  # dropped lines that no warning in the output has reported yet
        self._is_writing = False
        threading.Thread(target=self._work, name="stderr", daemon=True).start()

    def write(self, text: str) -> int:
        with self._changed:
            *lines, self._partial_line = (self._partial_line + text).split("\n")
            for line in map(escaped, lines) if self._is_terminal else lines:
                self._lines.append(f"{line}\n".encode(self._encoding, "backslashreplace"))
                self._waiting_bytes += len(self._lines[-1])
            self._keep_last(WAITING_BYTES_MAX)
            self._changed.notify_all()
        return len(text)

    def finish(self, timeout_s: float = ENDING_S) -> None:
        """Wait for at most `timeout_s` until all lines are written. After half of that time, drop all but the last few
        lines, so that a slow reader still gets those."""
        with self._changed:
            self.write("\n" if self._partial_line else "")
            for _ in range(2):
                self._changed.wait_for(lambda: not self._lines and not self._is_writing, timeout_s / 2)
                self._keep_last(PIECE_BYTES)

    def _keep_last(self, bytes_max: int) -> None:
        while self._waiting_bytes > bytes_max and len(self._lines) > 1:
            self._waiting_bytes -= len(self._lines.popleft())
            self.dropped += 1
            self._unreported_drops += 1

    def _work(self) -> None:
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._lines)
                self._is_writing = True
                piece = self._next_piece()
            while piece:
                try:
                    piece = piece[os.write(self._handle, piece) :]
                except BlockingIOError:  # another process has set O_NONBLOCK
                    select.select([], [self._handle], [])
                except OSError:  # the reader has gone
                    with self._changed:
                        self.dropped += piece.count(b"\n")
                    break

    def _next_piece(self) -> bytes:
        piece = b""
        while self._lines and (not piece or len(piece) + len(self._lines[0]) <= PIECE_BYTES):
            piece += self._lines.popleft()
        self._waiting_bytes -= len(piece)
        drops, self._unreported_drops = self._unreported_drops, 0
        if not drops:
            return piece
        lines = plural(drops, "line", commas=False)
        gap = f"dropped {lines} from this log because standard error was not being read fast enough"
        return f"{time.strftime('%Y-%m-%d %H:%M:%S')},000 WARNING {gap}\n".encode() + piece


def never_wait() -> None:
    """Replace `sys.stderr` with a LineWriter, for the log and for tracebacks. If standard error is a regular file,
    leave it alone: a file has no reader to wait for, and direct writes lose no line even on SIGKILL."""
    try:
        handle = sys.stderr.fileno()
        is_file = stat.S_ISREG(os.fstat(handle).st_mode)
    except AttributeError, OSError:  # standard error is closed, or has no file descriptor, like a LineWriter
        return
    if not is_file:
        sys.stderr = writer = LineWriter(handle, sys.stderr.encoding)
        atexit.register(writer.finish)


def dropped_lines() -> int:
    """How many lines of standard error were dropped since the start."""
    return sys.stderr.dropped if isinstance(sys.stderr, LineWriter) else 0
