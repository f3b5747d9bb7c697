"""A full-screen terminal: single keys in, wrapped text out."""

import os
import re
import signal
import sys
import termios
import textwrap
import tty
import unicodedata
from contextlib import suppress
from typing import Self

from course.interpreter import python

ENTER_SCREEN, LEAVE_SCREEN = (
    "\x1b[?1049h\x1b[?25l",
    "\x1b[0m\x1b[?25h\x1b[?1049l",
)  # these also hide and show the cursor
HOME, ERASE_LINE, REVERSE, PLAIN = "\x1b[H", "\x1b[K", "\x1b[7m", "\x1b[0m"
COLORS = {"✓": "\x1b[32m", "✗": "\x1b[31m"}
KEY = re.compile(r"\x1b[\[O][\d;]*.|.", re.DOTALL)
KEY_NAMES = {"\r": "enter", "\n": "enter", "\x1b": "escape", "\x04": "q", "\x1b[5~": "page up", "\x1b[6~": " "}
KEY_NAMES |= {"\x1b[A": "up", "\x1bOA": "up", "k": "up", "\x1b[B": "down", "\x1bOB": "down", "j": "down"}
MARGIN = re.compile(r"^ *(?:[-✓✗] |\w+:?  +)?")  # indentation, then a bullet or the first column of a table
DIFFERENT_KEYS_MAX = 3  # in one read. More than that is pasted text
PADDING = "\0"  # follows a character that is two columns wide, so that a row's length is its width


def is_available() -> bool:
    """Whether a person can see the screen and press keys."""
    return os.isatty(0) and os.isatty(1) and os.environ.get("TERM") != "dumb"


class Terminal:
    """Takes over the screen during a `with` block, and restores it afterwards and on Ctrl-Z."""

    def __enter__(self) -> Self:
        self._settings = termios.tcgetattr(0)
        self._shown = ""
        signal.signal(signal.SIGTSTP, self._suspend)
        tty.setcbreak(0, termios.TCSANOW)
        os.write(1, ENTER_SCREEN.encode())
        return self

    def __exit__(self, *_: object) -> None:
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        with suppress(OSError, termios.error):  # the window was closed
            termios.tcsetattr(0, termios.TCSAFLUSH, self._settings)
            os.write(1, LEAVE_SCREEN.encode())

    def _suspend(self, *_: object) -> None:
        self.__exit__()
        os.kill(os.getpid(), signal.SIGTSTP)
        self.__enter__()

    def is_blank(self) -> bool:
        """Whether nothing has been drawn since the start, or since Ctrl-Z."""
        return not self._shown

    def size(self) -> tuple[int, int]:
        """Columns and rows. Some terminals report zero."""
        columns, rows = os.get_terminal_size(1)
        return max(columns or 80, 20), max(rows or 24, 8)

    def read_keys(self) -> list[str]:
        """Wait for keys. A command pasted into the wrong window counts as the one key "paste"."""
        typed = os.read(0, 2**16).decode(errors="replace") or "q"
        keys = [KEY_NAMES.get(key, key.lower()) for key in KEY.findall(typed)]
        return keys if len(set(keys)) <= DIFFERENT_KEYS_MAX else ["paste"]

    def draw(self, title: str, rows: list[str]) -> None:
        """Replace the screen. An unchanged screen is left alone, so that text can be selected."""
        width = self.size()[0]
        # The terminal itself wraps a full row, so a long command can be copied in one piece.
        text = "".join(row if len(row) == width else f"{row or ' '}{ERASE_LINE}\n" for row in rows).removesuffix("\n")
        if not os.environ.get("NO_COLOR"):
            text = re.sub("[✓✗]", lambda mark: COLORS[mark[0]] + mark[0] + PLAIN, text)
        screen = f"{HOME}{REVERSE}{title[:width]:{width}}{PLAIN}\n{text}".replace(PADDING, "")
        if screen != self._shown:
            self._shown = screen
            sys.stdout.write(screen)
            sys.stdout.flush()


def wrap(text: str, width: int) -> list[str]:
    """Rows that fit the screen. Control characters in a program's output become visible and harmless."""
    rows = []
    command = f"{python()} "
    for line in text.expandtabs().replace(f": {command}", f":\n  {command}").split("\n"):
        is_command = line.lstrip().startswith((command, "echo ", "cp "))
        line = "".join(map(_printable, line))
        if is_command:
            rows += [line[start : start + width] for start in range(0, len(line) + 1, width)]
        else:
            indent = " " * min(len(line) - len(MARGIN.sub("", line)), width // 2)
            rows += textwrap.wrap(line, width - 1, subsequent_indent=indent, break_on_hyphens=False) or [""]
    return rows


def _printable(character: str) -> str:
    if not character.isprintable():
        return ascii(character)[1:-1]
    return character + PADDING * (unicodedata.east_asian_width(character) in "WF")
