"""The layout of every table that ddb prints."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from ddb.util.terminal import dimmed

# A column is padded to at most this width, so that one very wide cell does not push the other rows off the screen.
CELL_COLUMNS_MAX: Final = 60

_COLOURS = re.compile(r"\x1b\[[0-9;]*m")
# Matches a cell that is aligned to the right: a number like 1,024.5, or the dash that stands for a missing value.
_NUMBER = re.compile(r"-?[\d,]*(\.\d+)?")


class Table:
    """Aligns rows in columns under an optional `heading`. The rows may come in pages, so a column is as wide as its
    widest cell so far."""

    def __init__(self, heading: Sequence[str] = (), colour: bool = False) -> None:
        self._unprinted = [heading] if heading else []
        self._colour = colour
        self._widths: dict[int, int] = {}

    def lines(self, rows: Sequence[Sequence[str]]) -> list[str]:
        """The lines for the next `rows`. The first call begins with the heading."""
        heading, self._unprinted = self._unprinted, []
        padded = []
        for number, column in enumerate(zip(*heading, *rows, strict=True)):
            widths = list(map(_width_of, column))
            width = self._widths[number] = min(max(self._widths.get(number, 0), *widths), CELL_COLUMNS_MAX)
            to_right = all(_NUMBER.fullmatch(_COLOURS.sub("", cell)) for cell in column[len(heading) :])
            pad = str.rjust if to_right else str.ljust
            padded.append([pad(cell, len(cell) + width - its) for cell, its in zip(column, widths, strict=True)])
        lines = ["  ".join(cells).rstrip() for cells in zip(*padded, strict=True)]
        return [dimmed(lines[0], self._colour), *lines[1:]] if heading else lines


def _width_of(cell: str) -> int:
    """The width on a terminal. East Asian wide characters take two columns, and combining ones none."""
    text = _COLOURS.sub("", cell)
    if text.isascii():
        return len(text)
    return sum(0 if unicodedata.combining(c) else 1 + (unicodedata.east_asian_width(c) in "WF") for c in text)
