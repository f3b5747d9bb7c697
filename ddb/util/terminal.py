"""Output for a terminal: colours, and text that can't command it."""

from __future__ import annotations

import os
import re
from typing import Final, TextIO

# Matches a control character, or one that ends a line or reorders it. `str.isprintable` would also reject parts of
# ordinary text, such as the joiners in emoji. The pattern is compiled on first use, because few commands need it.
CONTROL: Final = r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]"

# For the `extra` argument of a server's log calls (process/logs.py).
DETAIL: Final = {"plain": ""}  # a terminal doesn't show this line
AWAITED: Final = {"awaited": True}  # scripts wait for this line, so no log level hides it

_DIM: Final = "\x1b[2m"
_PLAIN: Final = "\x1b[0m"


def plainly(sentence: str) -> dict[str, str]:
    """The `extra` argument for a server's log line that a terminal shows as `sentence`."""
    return {"plain": sentence}


def runnable(stream: TextIO, message: str) -> str:
    """`message`, in which a person at a terminal can run each `ddb …` command, however ddb was installed. Scripts get
    it unchanged, because they may match its words. So does Windows, whose shells quote differently."""
    if os.name == "nt" or not stream.isatty():
        return message
    from ddb.util.launcher import spelled_out  # slow to load

    return spelled_out(message, same_shell=True)


def escaped(text: str) -> str:
    r"""`text` with each control character written like `\u001b`. So a line of JSON keeps its meaning."""
    return text if text.isprintable() else re.sub(CONTROL, lambda found: f"\\u{ord(found[0]):04x}", text)


def safe_for(stream: TextIO, text: str) -> str:
    """`text`, `escaped` if `stream` is a terminal. A program that reads a pipe or a file needs it unchanged."""
    return text if text.isprintable() or not stream.isatty() else escaped(text)


def safe_command(stream: TextIO, text: str) -> str:
    r"""Like `safe_for`, for text whose names `shlex.quote` has quoted. They can still be pasted into a shell, because
    they look like `'a'$'\x1b''b'`."""

    def quoted(found: re.Match[str]) -> str:
        return "'$'" + "".join(f"\\x{byte:02x}" for byte in found[0].encode()) + "''"

    return re.sub(f"{CONTROL}+", quoted, text) if stream.isatty() else text


def paint(text: str, style: str, colour: bool) -> str:
    """Wrap `text` in the terminal escape sequence `style`, if `colour` is true."""
    return f"{style}{text}{_PLAIN}" if colour and style else text


def dimmed(text: str, colour: bool) -> str:
    """Make `text` faint, as headings are shown, if `colour` is true."""
    return paint(text, _DIM, colour)


def wants_colour(stream: TextIO) -> bool:
    """Whether `stream` is a terminal, and NO_COLOR is not set (no-color.org)."""
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
