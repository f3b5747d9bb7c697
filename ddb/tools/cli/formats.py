"""The formats of `--output`: a table for people, CSV for spreadsheets, and raw values for programs.

Invariants:
- A table shows printable strings as they are, and all other values as JSON. CSV shows a string as it is, unless
  a spreadsheet would run it as a formula. Then it gets a leading apostrophe, which `restored` can remove again.
- At a terminal, a table quotes a stored value that is text but reads as JSON, and says when a key expires.
- The raw format has only the value: a string as UTF-8, bytes unchanged, and anything else as JSON.
- At a terminal, CSV and the raw format escape control characters, except in stored values.
- Only one page of rows is in memory. So a table's column is as wide as its widest cell so far, and may widen later.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from ddb import strict_json
from ddb.client.values import from_wire
from ddb.tools.cli.console import OK, one_key, one_line, printable_json, say, say_verbatim, show, write
from ddb.util.durations import duration
from ddb.util.table import Table
from ddb.util.terminal import escaped, wants_colour

VARIABLE_BYTES_MAX: Final = 100_000
ALL_FORMATS: Final = ("table", "json", "csv", "raw")
_STORED: Final = ("value", "old", "new")  # the columns that hold the value of a key
# Spreadsheets skip blanks and NUL, and run what starts with = + - or @. But -5, +1.5% and --- are no formulas.
_FORMULA: Final = re.compile(r"(?s)'*[\s\0]*(?![-+]+\s*\Z|[-+][0-9.,]+(?:[eE][-+]?[0-9]+)?%?\s*\Z)[-+=@].")
# A spreadsheet may also split at semicolons and tabs. Without quotes, it would then find a formula in a;=1.
_NEEDS_QUOTES: Final = re.compile(r'[",;\t\r\n]')

Row = Mapping[str, Any]
"""One row of output, by column name. A missing column means an empty cell, while None means the JSON value null."""


class Sheet:
    """Prints rows page by page, under one heading. `form` is "table", "csv" or "raw". The raw format prints only one
    column, which the argument `raw` names. The columns in `stored` hold users' values, whose type matters."""

    def __init__(self, form: str, columns: Sequence[str], raw: str, stored: Sequence[str] = ()) -> None:
        self._is_for_person = sys.stdout.isatty()
        self._stored = stored
        self._form = form
        self._columns = columns
        self._raw = raw
        self._table = Table([name.upper() for name in columns], wants_colour(sys.stdout))
        self._has_heading = False

    def show(self, rows: Sequence[Row]) -> None:
        """Print the next `rows`, and the heading before the first ones."""
        if self._is_for_person and self._form != "table":
            rows = [_with_names_escaped(row) for row in rows]
        if self._form == "table":
            self._show_table(rows)
        elif self._form == "csv":
            self._show_csv(rows)
        else:
            write(b"".join(raw_bytes(row.get(self._raw, "")) + b"\n" for row in rows))
        self._has_heading = True

    def _show_table(self, rows: Sequence[Row]) -> None:
        lines = self._table.lines([[self._cell(name, row) for name in self._columns] for row in rows])
        if not self._has_heading:
            say_verbatim(lines.pop(0))
        for row, line in zip(rows, lines, strict=True):
            # This is no column, because the first key that expires may come long after the heading.
            note = time_left(row) if self._is_for_person and "key" in row and "event" not in row else ""
            say(f"{line}  {note}".rstrip())

    def _cell(self, column: str, row: Row) -> str:
        if column not in row:
            return "-"
        value = row[column]
        if self._is_for_person and column in self._stored:
            return one_line(value)
        if self._is_for_person and column in ("key", "name", "queue") and value:
            return one_key(value)
        return value if isinstance(value, str) and value.isprintable() else printable_json(value)

    def _show_csv(self, rows: Sequence[Row]) -> None:
        lines = [] if self._has_heading else [self._columns]
        lines += [[_text(row.get(name, "")) for name in self._columns] for row in rows]
        sys.stdout.writelines(",".join(map(_csv_cell, line)) + "\r\n" for line in lines)


def _csv_cell(text: str) -> str:
    """Encode a cell as in RFC 4180, so that a spreadsheet finds no formula in it."""
    if _FORMULA.match(text):  # '=1 gets another apostrophe too, or it would be restored as =1
        text = f"'{text}"
    return '"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text


def restored(cell: str) -> str:
    """The text that `--output csv` has written as `cell`."""
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell


def _with_names_escaped(row: Row) -> Row:
    return {column: cell if column in _STORED else escaped(_text(cell)) for column, cell in row.items()}


def sheet_for(args: argparse.Namespace, columns: Sequence[str], raw: str) -> Sheet | None:
    """Create a Sheet for the format in `--output`. Returns None if the option is missing or asks for JSON."""
    return None if args.output in (None, "json") else Sheet(args.output, columns, raw, _STORED)


def time_left(item: Row) -> str:
    """A note such as "(expires in 4m59s)", or "" if the key has no `ttl`."""
    return f"(expires in {duration(math.ceil(item['ttl']))})" if "ttl" in item else ""


def show_row(args: argparse.Namespace, reply: dict[str, Any], plain: object, raw: str, **row: Any) -> int:
    """Print a single result: the `reply` as JSON, the `row` in another format, or else the line `plain`. `raw` names
    the column that `--output raw` prints. Returns OK."""
    sheet = sheet_for(args, list(row), raw)
    if sheet is None:
        return show(args, reply, plain)
    sheet.show([row])
    return OK


def raw_bytes(value: Any) -> bytes:
    """Encode `value` for `--output raw`: bytes unchanged, a string as UTF-8, and anything else as JSON."""
    held = from_wire(value) if isinstance(value, dict) and "$b64" in value else None
    return held if isinstance(held, bytes) else _text(value).encode()


def as_variables(values: dict[str, Any]) -> dict[str, str]:
    """Environment variables for `values`: strings as they are, and the rest as JSON. Leaves out what does not fit."""
    fitting = {}
    for name, value in values.items():
        text = _text(value)
        with contextlib.suppress(UnicodeEncodeError):  # skip a value that this locale can't encode
            if "\0" not in text and len(os.fsencode(text)) <= VARIABLE_BYTES_MAX:
                fitting[name] = text
    return fitting


def _text(value: Any) -> str:
    return value if isinstance(value, str) else strict_json.encode(value).decode()
