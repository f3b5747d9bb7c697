r"""`.env` files: one NAME=VALUE per line, optionally after `export`. Every value is a string.

The format has no specification, so these are the rules that shells and the dotenv libraries share. A quoted value may
span several lines. Within double quotes, the escapes \n, \r, \t, \", \$ and \\ work. A `#` after a space begins a
comment. ddb expands no variables, because the result would depend on who imports the file.

Within single quotes, python-dotenv has the escapes \' and \\, but a shell has none. A value is read if only one of them
accepts it, like 'it\'s' and 'C:\', or if they agree. Otherwise it is refused, like 'D:\\data'.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from ddb.tools.cli.import_export.import_formats.documents import (
    Document,
    Entry,
    Refused,
    listed,
    shortened,
    shown,
    substituted,
)

ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "$": "$", "\\": "\\"}
NAME: Final = re.compile(r"[ \t]*(?:export[ \t]+)?([\w./-]+)[ \t]*=")
_COMMENT: Final = re.compile(r"[ \t]*(?:#.*)?(?:\n|\Z)")
_VALUES: Final = {
    "bare": re.compile(r"""(?![ \t]*['"])(?:[ \t]*+[^\s#]|(?<![ \t])#|[^\S \t\n])*+"""),
    "double": re.compile(r'[ \t]*"(?:[^"\\]++|\\.)*+"', re.DOTALL),
    "shell": re.compile(r"[ \t]*'[^']*'"),
    "python-dotenv": re.compile(r"[ \t]*'(?:[^'\\]++|\\.)*+'", re.DOTALL),
}
_ESCAPE: Final = re.compile(r"\\(.)")
_VARIABLE: Final = re.compile(r"(?<!\\)\$[{(A-Za-z_]")
_DISPUTED: Final = (
    r"The value of {0} is ambiguous: within single quotes, python-dotenv reads \\ and \' as escapes, but a shell "
    r'keeps each backslash. Use double quotes: {0}="D:\\data" has one backslash, and {0}="D:\\\\data" has two.'
)


class Disputed(Refused):
    """The file is a valid `.env` file, but programs disagree about one of its values."""


def read(text: str) -> Document:
    """Parse a `.env` file. Raises Refused if a line sets no variable or has mismatched quotes, or if a name has two
    different values."""
    document = Document("env", [])
    with_variables = []
    disputed = None
    at, line = 0, 1
    while at < len(text):
        end = _COMMENT.match(text, at)
        if end is None:
            name = NAME.match(text, at)
            if name is None:
                found = text[at : at + 100].partition("\n")[0]
                raise Refused(f"{shown(found)} does not set a variable. Expected a line like CITY=Oslo.", line)
            readings = list(_readings(text, name.end()))
            if not readings:
                short = shortened(name[1])
                raise Refused(f'The value of {short} has mismatched quotes. Example: {short}="a \\"b\\" c".', line)
            value, written, end = readings[0]
            if value != readings[-1][0] and disputed is None:
                disputed = Disputed(_DISPUTED.format(shortened(name[1])), line)
            document.entries.append(Entry({"key": name[1], "value": value}, line))
            if not written.startswith("'") and _VARIABLE.search(written):
                with_variables.append(name[1])
        line, at = line + text.count("\n", at, end.end()), end.end()
    if disputed:
        raise disputed
    if with_variables:
        document.notes.append(f"Variables like $HOME were not expanded in {listed(with_variables)}.")
    document.refuse_duplicates()
    return document


def _readings(text: str, start: int) -> Iterator[tuple[str, str, re.Match[str]]]:
    """Yield each valid way to read the value at `start`: its meaning, its original text, and the rest of its line."""
    for style, pattern in _VALUES.items():
        if (found := pattern.match(text, start)) and (end := _COMMENT.match(text, found.end())):
            written = found[0].strip(" \t")
            value = written if style == "bare" else written[1:-1]
            if style == "double":
                value = _unescaped(value, ESCAPES)
            elif style == "python-dotenv":
                value = _unescaped(value, {"'": "'", "\\": "\\"})
            yield value, written, end


def _unescaped(written: str, escapes: dict[str, str]) -> str:
    return substituted(_ESCAPE, lambda escape: escapes.get(escape[1], escape[0]), written)
