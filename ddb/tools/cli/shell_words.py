"""From a line of `ddb shell` to the words of a command.

Words are quoted as in a POSIX shell. But JSON needs no quotes in a command that takes JSON, or that would be wrong
otherwise. There, an object or a list is one word as it is typed, and may take several lines.

A `#` that stands alone begins a comment. Unlike in a POSIX shell, `#ff0000` is a word.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
from collections.abc import Sequence
from typing import Final

from ddb.tools.cli.arguments import COMMANDS, find, parse, split
from ddb.tools.cli.console import UsageError

_WORD_OR_BLANKS: Final = re.compile(r"""(?>[^ \t\r\n'"\\]|\\.|'[^']*'|"(?:[^"\\]|\\.)*+")++|[ \t\r\n]+""", re.DOTALL)


class Unfinished(Exception):
    """The command goes on in the next line. `reason` is what is still open: a quote, a bracket or a backslash."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def words_of(line: str) -> list[str]:
    """The words of `line`. Raises Unfinished."""
    line = _without_comments(line)
    with contextlib.suppress(Unfinished):  # the open quote may stand within JSON
        words = _split(line)
        if not _wants_json(words):
            return words
    return _split(_with_json_quoted(line))


def _without_comments(line: str) -> str:
    """`line`, which may be several lines, without its comments. A string of JSON hides a `#` as any quotes do."""
    kept, at = [], 0
    while found := _WORD_OR_BLANKS.match(line, at):
        if found[0] == "#":
            at = f"{line}\n".index("\n", at)
        else:
            kept.append(found[0])
            at = found.end()
    return "".join(kept) + line[at:]  # a quote may be open up to the end


def _split(line: str) -> list[str]:
    try:
        words = shlex.split(line)
    except ValueError as error:
        raise Unfinished("backslash" if "escaped" in str(error) else "quote") from None
    return words[1:] if words[:1] == ["ddb"] else words  # as people copy it from the docs


def _wants_json(words: Sequence[str]) -> bool:
    """Whether `words` are a command that takes JSON, or a wrong one."""
    name, rest = split(words)
    if name not in COMMANDS:
        return False
    try:
        args = parse(find(name), rest)
    except UsageError:
        return True
    return name == "txn" or getattr(args, "type", None) == "json"


def _with_json_quoted(line: str) -> str:
    """`line` with quotes around each word that is a JSON object or list. Raises Unfinished if one is still open."""
    parts, at = [], 0
    while at < len(line):
        if end := _end_of_json(line, at):
            parts.append(shlex.quote(line[at:end]))
        else:
            found = _WORD_OR_BLANKS.match(line, at)
            end = found.end() if found else len(line)  # a quote is open up to the end
            parts.append(line[at:end])
        at = end
    return "".join(parts)


def _end_of_json(line: str, start: int) -> int | None:
    """The end of the JSON object or list at `start`, if there is one. Raises Unfinished if the line ends within it."""
    if line[start] not in "{[":
        return None
    try:
        _, end = json.JSONDecoder().raw_decode(line, start)
    except json.JSONDecodeError as error:
        if not line[error.pos :].strip():
            raise Unfinished("bracket") from None
        return None
    except (ValueError, RecursionError):  # a number is too long, or the nesting too deep
        return None
    return None if line[end : end + 1].strip() else end
