r"""`.env` files: one NAME=VALUE per line, optionally after `export`. Every value is a string.

The format has no specification, so these are the rules that shells and the dotenv libraries share. A quoted value may
span several lines. Within double quotes, the escapes \n, \r, \t, \", \$ and \\ work. A `#` after a space begins a
comment. ddb expands no variables, because the result would depend on who imports the file.
"""

from __future__ import annotations

import re
from typing import Final

from ddb.tools.cli.import_export.import_formats.documents import Document, Entry, Refused, listed, shown

ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "$": "$", "\\": "\\"}
NAME: Final = re.compile(r"[ \t]*(?:export[ \t]+)?([\w./-]+)[ \t]*=")
_COMMENT: Final = re.compile(r"[ \t]*(?:#.*)?(?:\n|\Z)")
_QUOTED: Final = re.compile(r"""[ \t]*('[^']*'|"(?:[^"\\]|\\.)*+")""", re.DOTALL)
# Matches an unquoted value.
_BARE: Final = re.compile(r"""(?![ \t]*['"])(?:[ \t]*+[^\s#]|(?<![ \t])#|[^\S \t\n])*+""")
_VARIABLE: Final = re.compile(r"(?<!\\)\$[{(A-Za-z_]")


def read(text: str) -> Document:
    """Parse a `.env` file. Raises Refused if a line sets no variable or has mismatched quotes, or if a name has two
    different values."""
    document = Document("env", [])
    with_variables = []
    at, line = 0, 1
    while at < len(text):
        end = _COMMENT.match(text, at)
        if end is None:
            name = NAME.match(text, at)
            if name is None:
                found = text[at : at + 100].partition("\n")[0]
                raise Refused(f"{shown(found)} does not set a variable. Expected a line like CITY=Oslo.", line)
            value = _QUOTED.match(text, name.end()) or _BARE.match(text, name.end())
            end = value and _COMMENT.match(text, value.end())
            if value is None or end is None:
                raise Refused(f'The value of {name[1]} has mismatched quotes. Example: {name[1]}="a \\"b\\" c".', line)
            written = value[0].strip(" \t")
            document.entries.append(Entry({"key": name[1], "value": _unquoted(written)}, line))
            if not written.startswith("'") and _VARIABLE.search(written):
                with_variables.append(name[1])
        line, at = line + text.count("\n", at, end.end()), end.end()
    if with_variables:
        document.notes.append(f"Variables like $HOME were not expanded in {listed(with_variables)}.")
    document.refuse_duplicates()
    return document


def _unquoted(written: str) -> str:
    if written.startswith('"'):
        return re.sub(r"\\(.)", lambda escape: ESCAPES.get(escape[1], escape[0]), written[1:-1])
    return written[1:-1] if written.startswith("'") else written
