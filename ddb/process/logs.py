"""A server's log: full lines for files and journals, and plain sentences for a person at a terminal.

Many lines begin with Raft's state, such as `n1@6 leader last=224@6 commit=223: `. A terminal shows only the rest, with
names in place of ids. A line can also supply its own text for a terminal (`plainly` and `DETAIL` in util/terminal.py).

Invariants:
- The phrases that scripts wait for (protocol/phrases.py) appear in both forms, and at every level.
- At the level `debug`, a terminal shows the same lines as a file.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable

from ddb.process import standard_error
from ddb.process.commands import at_terminal
from ddb.util.launcher import spelled_out


def begin(level: int, layout: str, name_of: Callable[[str], str] = str) -> None:
    """Log to standard error. `layout` is the format of a full line. `name_of` turns a member's id into its name, and
    returns any other text unchanged."""
    standard_error.never_wait()
    handler = logging.StreamHandler(sys.stderr)
    handler.addFilter(lambda record: record.levelno >= level or hasattr(record, "awaited"))
    if at_terminal() and level > logging.DEBUG:
        handler.addFilter(lambda record: getattr(record, "plain", None) != "")
        handler.setFormatter(Sentences(name_of))
    logging.basicConfig(level=min(level, logging.INFO), format=layout, handlers=[handler])


class Sentences(logging.Formatter):
    """Formats a line for a terminal. It shows the date only when that has changed, and the level only for problems."""

    def __init__(self, name_of: Callable[[str], str]) -> None:
        super().__init__()
        self._name_of = name_of
        self._date = time.strftime("%Y-%m-%d")

    def formatMessage(self, record: logging.LogRecord) -> str:
        words = [self.formatTime(record, "%H:%M:%S")]
        if (date := self.formatTime(record, "%Y-%m-%d")) != self._date:
            self._date = date
            words.insert(0, date)
        if record.levelno > logging.INFO:
            words.append(record.levelname)
        return " ".join([*words, spelled_out(getattr(record, "plain", None) or self._sentence(record))])

    def _sentence(self, record: logging.LogRecord) -> str:
        template = str(record.msg)
        values = [self._name_of(one) if isinstance(one, str) else one for one in record.args or ()]
        state, _, rest = template.partition(": ")
        has_state = state.startswith("%r") and bool(rest)
        if has_state:
            template = rest
            del values[: state.count("%")]
        text = template % tuple(values) if record.args else template
        if template[:1].islower():  # not a name, which must keep its case
            text = text[0].upper() + text[1:]
        elif not has_state:
            return text  # it is a sentence already, and may end with a command
        return f"{text.removesuffix('.')}."
