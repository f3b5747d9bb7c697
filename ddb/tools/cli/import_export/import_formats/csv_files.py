"""CSV as spreadsheets save it (RFC 4180, with any separator).

The header is the first row that has the cells `key` and `value`, in upper or lower case. The separator is taken from
that row. Rows above it count as a title and are skipped, as are empty rows. Every cell is read as a string, so 007
and 1,5 keep their form.

The exception is a file from `ddb scan -o csv`, whose `type` column says text or json. Its values get their types back,
and its cells lose the apostrophe that kept a spreadsheet from running them.
"""

from __future__ import annotations

import contextlib
import csv
import io
import itertools
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from ddb.tools.cli.console import UsageError, parse_json
from ddb.tools.cli.formats import restored
from ddb.tools.cli.import_export.import_formats.documents import (
    Document,
    Entry,
    Refused,
    listed,
    refuse_unread_ttl,
    shown,
)

TITLE_LINES_MAX: Final = 100
USUAL: Final = ",;\t|"
TYPES: Final = frozenset({"text", "json"})
OF_SCAN: Final = frozenset({"rev", "created", "version", "type"})  # the columns of a scan after `key` and `value`
EXAMPLE: Final = "Start the file with the line key,value followed by rows like city,Oslo."
# Finds the character after `key` or `value`. It does not match `key: ` and `key =`, which are YAML and TOML.
_SEPARATOR: Final = re.compile(r'\b(?:key|value)"? *+(?!: )([^\w"=\r\n])', re.IGNORECASE)
_HINT: Final = re.compile(r'"?sep=."?\s*', re.IGNORECASE)  # a first line like `sep=;` tells Excel the separator


class Heading(NamedTuple):
    """The header row: its `cells` in lower case, its `line` number, its original `text`, and the `separator` in it."""

    cells: list[str]
    line: int
    text: str
    separator: str


def heading_of(text: str) -> Heading | None:
    """Find the header row among the first lines of `text`. Returns None if there is none."""
    found = []
    for number, line in enumerate(itertools.islice(_lines(text), TITLE_LINES_MAX + 1), 1):
        for separator in dict.fromkeys(_SEPARATOR.findall(line[:1000])):
            with contextlib.suppress(csv.Error):
                row = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
                cells = [cell.strip().lower() for cell in row]
                if {"key", "value"} <= set(cells) and (separator in USUAL or len(list(filter(None, cells))) == 2):
                    found.append(Heading(cells, number, line, separator))
    # Prefer a row with a usual separator. A title like "Key/Value" would also pass for a header, with / as separator.
    return min(found, key=lambda heading: heading.separator not in USUAL, default=None)


def read(text: str) -> Document:
    """Parse a CSV file. `text` must have its original line endings, since a cell may contain some. Raises Refused if
    the header is missing, a row is malformed, or a key has two different values."""
    heading = heading_of(text)
    if heading is None:
        raise Refused(f"Missing a header row with key and value columns. {EXAMPLE}")
    if heading.cells.count("key") > 1 or heading.cells.count("value") > 1:
        raise Refused(f"Several columns are named key or value. {EXAMPLE}", heading.line)
    key_at, value_at = heading.cells.index("key"), heading.cells.index("value")
    document = Document("csv", [], _title_notes(text, heading), is_scan=OF_SCAN.issubset([*heading.cells, "type"]))
    left_out: set[int] = set()
    type_at, has_ttls = _type_column(text, heading), "ttl" in heading.cells
    for row, line in _rows(text, heading):
        if _is_heading(row, heading):
            document.notes.append(f"Line {line} repeats the header and was skipped.")
            continue
        if any(map(str.strip, row[len(heading.cells) :])):
            example = f'"a{heading.separator}b"'
            raise Refused(f"The row has more cells than the header. Put a cell like {example} in quotes.", line)
        if len(row) <= max(key_at, value_at) or not (row[key_at].strip() if type_at is None else row[key_at]):
            example = heading.separator.join(("city", "Oslo"))
            raise Refused(f"The row {shown(row)} lacks its key or value. Write it like {example}.", line)
        if has_ttls:
            refuse_unread_ttl(dict(zip(heading.cells, row)).get("ttl", ""), line)
        key, value = row[key_at], row[value_at]
        kind = "" if type_at is None else _type_in(row, type_at)
        if type_at is not None:
            key, value = restored(key), _typed(restored(value), kind, line)
        document.entries.append(Entry({"key": key, "value": value}, line, bool(kind)))
        left_out.update(at for at, cell in enumerate(row) if cell.strip())
    if type_at is not None:
        left_out = {at for at in left_out if heading.cells[at] not in OF_SCAN}
    if left_out := left_out - {key_at, value_at}:
        names = (heading.cells[at] or f"column {at + 1}" for at in sorted(left_out))
        document.notes.append(f"These columns were left out: {listed(names)}.")
    document.refuse_duplicates()
    return document


def _is_heading(row: list[str], heading: Heading) -> bool:
    return [cell.strip().lstrip("\ufeff").lower() for cell in row] == heading.cells


def _type_column(text: str, heading: Heading) -> int | None:
    """The index of the `type` column that `ddb scan` has written, if any. Other programs use that name too, so the
    file must have the other columns of a scan, or only its types."""
    if "type" not in heading.cells:
        return None
    at = heading.cells.index("type")
    if OF_SCAN.issubset(heading.cells):
        return at
    types = {_type_in(row, at) for row, _ in _rows(text, heading) if not _is_heading(row, heading)} - {""}
    return at if types and types <= TYPES else None


def _type_in(row: list[str], at: int) -> str:
    return row[at].strip().lower() if at < len(row) else ""


def _typed(cell: str, kind: str, line: int) -> Any:
    """The value of `cell`, whose type is `kind`. A row that a user has added without a type is text."""
    if kind and kind not in TYPES:
        raise Refused(f"The type {shown(kind)} is unknown. Write text or json.", line)
    if kind != "json":
        return cell
    try:
        return parse_json(cell.lower() if cell in ("TRUE", "FALSE") else cell, "The value")  # as spreadsheets save it
    except UsageError as error:
        raise Refused(f"{error.message} To store {shown(cell)} as it is, change its type to text.", line) from None


def _lines(text: str) -> Iterator[str]:
    return io.StringIO(text, newline="")


def _title_notes(text: str, heading: Heading) -> list[str]:
    """Return a warning if a skipped line above the header has several cells, because it may be data and not a title."""
    for number, line in enumerate(itertools.islice(_lines(text), heading.line - 1), 1):
        cells = [cell for cell in line.split(heading.separator) if cell.strip().strip('"')]
        if len(cells) > 1 and not _HINT.fullmatch(line):
            return [
                f"Everything above line {heading.line} was skipped as a title, including line {number}: "
                f"{shown(line.strip())}."
            ]
    return []


def _rows(text: str, heading: Heading) -> Iterator[tuple[list[str], int]]:
    """The rows below the heading that are not empty, each with the line in which it begins."""
    csv.field_size_limit(max(len(text), csv.field_size_limit()))
    lines = itertools.islice(_lines(text), heading.line, None)
    is_padded = heading.text.count(f"{heading.separator} ") == len(heading.cells) - 1  # like "key, value"
    is_aligned = is_padded and f" {heading.separator}" in heading.text  # like "key | value"
    rows = csv.reader(lines, delimiter=heading.separator, skipinitialspace=is_padded, strict=True)
    line = heading.line + 1
    try:
        for row in rows:
            if any(map(str.strip, row)):
                yield [cell.rstrip(" ") for cell in row] if is_aligned else row, line
            line = heading.line + rows.line_num + 1
    except csv.Error:
        raise Refused(
            'A quoted cell is not closed properly. Double any quotes inside it, as in "a ""b"" c".', line
        ) from None
