"""Splits a line of `ddb shell` into the words of a command.

Words are quoted as in a POSIX shell, with one addition: a JSON object or list may be typed without quotes, and may span
several lines. That applies if the command takes JSON, if its arguments would be invalid otherwise, or if a word has
quotes within brackets, like `{"a":1}`. Such a word never loses its quotes: it is valid JSON, or an error.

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
from ddb.util.launcher import command_of

_WORD_OR_BLANKS: Final = re.compile(r"""(?>[^ \t\r\n'"\\]|\\.|'[^']*'|"(?:[^"\\]|\\.)*+")++|[ \t\r\n]+""", re.DOTALL)
_OPTION_BEFORE_JSON: Final = re.compile(r"--[a-z-]+=(?=[\[{])")  # as in --if-value={"a":1}
_UP_TO_A_QUOTE: Final = re.compile(rf"""(?:{_OPTION_BEFORE_JSON.pattern})?[\[{{][^\s'"\\]*['"]""")
_PROGRAMS: Final = (["ddb"], shlex.split(command_of(same_shell=True)))


class Unfinished(Exception):
    """The command goes on in the next line. `reason` is what is still open: a quote, a bracket or a backslash."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def words_of(line: str) -> list[str]:
    """Split `line` into words, without its comments. Raises Unfinished if a quote or a JSON bracket is still open, or
    if the line ends with a backslash. Raises UsageError if a word looks like JSON, but is not valid."""
    line = _without_comments(line)
    with contextlib.suppress(Unfinished):  # an unmatched quote may be inside JSON, so try that below
        words = _split(line)
        if not _wants_json(words) and not any(map(_looks_like_json, _WORD_OR_BLANKS.findall(line))):
            return words
    return _split(_with_json_quoted(line))


def _without_comments(line: str) -> str:
    """Remove the comments from `line`, which may be several lines. A `#` within quotes or a JSON string begins none."""
    kept, at = [], 0
    while found := _WORD_OR_BLANKS.match(line, at):
        if found[0] == "#":
            at = f"{line}\n".index("\n", at)
        else:
            kept.append(found[0])
            at = found.end()
    return "".join(kept) + line[at:]  # the rest begins with an unclosed quote, if there is any


def _split(line: str) -> list[str]:
    try:
        words = shlex.split(line)
    except ValueError as error:
        raise Unfinished("backslash" if "escaped" in str(error) else "quote") from None
    # Drop the program's name, so that examples from the docs and from messages can be pasted.
    for program in _PROGRAMS:
        if words[: len(program)] == program:
            return words[len(program) :]
    return words


def _wants_json(words: Sequence[str]) -> bool:
    """Whether the line should be split again with unquoted JSON allowed: if the command takes JSON, or if `words` are
    invalid arguments for it."""
    name, rest = split(words)
    if name not in COMMANDS:
        return False
    try:
        args = parse(find(name), rest)
    except UsageError:
        return True
    return name == "txn" or getattr(args, "type", None) == "json"


def _looks_like_json(typed: str) -> bool:
    """Whether the word that `typed` begins with starts with a bracket, and has a quote before that bracket is closed.
    `{"a":1}` does, but `{user}:"a b"` does not."""
    found = _UP_TO_A_QUOTE.match(typed)
    return found is not None and len(re.findall(r"[\[{]", found[0])) > len(re.findall(r"[]}]", found[0]))


def _with_json_quoted(line: str) -> str:
    """`line` with quotes around each word that is a JSON object or list. Raises as `words_of` does."""
    parts, at = [], 0
    while at < len(line):
        if end := _end_of_json(line, at):
            parts.append(shlex.quote(line[at:end]))
        else:
            found = _OPTION_BEFORE_JSON.match(line, at) or _WORD_OR_BLANKS.match(line, at)
            end = found.end() if found else len(line)  # an unclosed quote takes the rest of the line
            if _looks_like_json(line[at:end]) and not line.endswith("\\"):  # the next line may still complete it
                raise UsageError(f"{line[at:end][:60]!r} does not begin valid JSON. If it is text, put it in quotes.")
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
    except ValueError, RecursionError:  # a number is too long, or the nesting too deep
        return None
    return None if line[end : end + 1].strip() else end
