"""How the command line speaks, and what it reads.

Invariants:
- Results go to standard output, everything else to standard error.
- A failure is one sentence after `ddb: `, never a traceback, and its kind is the exit code.
- Instead of a key or a value, `-` reads standard input, `@FILE` reads a file, and `@@…` is a text that begins with @.
  A key that was read this way loses one line end, because editors add one. A text or bytes as a value keep every byte.
  Keys, JSON and base64 are parsed, so they are read as ddb/util/text.py says.
"""

from __future__ import annotations

import argparse
import base64
import io
import json
import logging
import os
import re
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import IO, Any, Final, TextIO

import ddb.util.text
from ddb import wire
from ddb.errors import BadRequest, DdbError
from ddb.tools.admin.cluster_status import aligned, wants_colour

OK, ERROR, NOT_FOUND, CONDITION_NOT_MET, UNREACHABLE, INTERRUPTED, BROKEN_PIPE = 0, 1, 3, 4, 5, 130, 141

INPUT_BYTES_MAX: Final = 256 << 20
_LIKE_JSON: Final = re.compile(r'\s*([{["\d-]|true|false|null)')
CELL_MAX: Final = 60  # characters of a cell in a table, which is for people


class UsageError(BadRequest):
    """The arguments are wrong."""


class NotFound(DdbError):
    """There is no such thing."""

    exit_code = NOT_FOUND


# ------------------------------------------------------------------- out


def stand_in() -> None:
    """Replace standard streams that were closed before the start (`>&-`). Otherwise the next file or connection would
    get their number, and receive what is written to them. Using them fails with an error, except for standard error.
    """
    streams = ((0, os.O_WRONLY, "stdin", "r"), (1, os.O_RDONLY, "stdout", "w"), (2, os.O_WRONLY, "stderr", "w"))
    for number, flags, name, mode in streams:
        if getattr(sys, name) is None:
            opened = os.open(os.devnull, flags)
            os.dup2(opened, number)  # which a process that is started gets as well
            if opened != number:
                os.close(opened)
            setattr(sys, name, os.fdopen(number, mode, encoding="utf-8", closefd=False))


def speak_utf8() -> None:
    """Use UTF-8 whatever the locale says. Escape what can't be shown, and let bad input be detected where it is used
    (PEP 383). Buffer the output also if PYTHONUNBUFFERED is set, because nobody would notice that a full disk or a
    pipe took only a part.
    """
    if isinstance(getattr(sys.stdout, "buffer", None), io.RawIOBase):
        sys.stdout = io.TextIOWrapper(io.BufferedWriter(sys.stdout.buffer), line_buffering=True)
    for stream, errors in (
        (sys.stdin, "surrogateescape"),
        (sys.stdout, "backslashreplace"),
        (sys.stderr, "backslashreplace"),
    ):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(encoding="utf-8", errors=errors)
    if hasattr(sys.stdout, "reconfigure"):
        sys.stdout.reconfigure(newline="\n")  # Windows would change the line ends within values
    if logging.lastResort is not None:  # what a library warns of, where nobody keeps a log
        logging.lastResort.setFormatter(logging.Formatter("ddb: %(message)s"))


def give_up(stream: TextIO) -> None:
    """Discard all further output to `stream`, because nobody reads it."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


def say(line: str) -> None:
    """Print a line of the result."""
    sys.stdout.write(f"{line}\n")


def complain(sentence: str) -> None:
    """Print a message to standard error."""
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        raise
    except OSError:
        give_up(sys.stdout)
    try:
        sys.stderr.write(f"ddb: {sentence}\n")
        sys.stderr.flush()
    except OSError:
        give_up(sys.stderr)  # the exit code tells it


def agrees(question: str) -> bool:
    """Ask the user."""
    sys.stdout.write(f"{question} [y/N] ")
    sys.stdout.flush()
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def say_json(value: Any) -> None:
    """Print `value` as a line of JSON."""
    say(wire.encode(value).decode())


def say_pages(args: argparse.Namespace, pages: Iterable[dict[str, Any]], name: str) -> None:
    """Print the `pages` of a reply: a line for each with `--output json`, and otherwise one reply with the list `name`
    of all. It is printed as it comes, because it may be too long for the memory.
    """
    if args.output == "json":
        for page in pages:
            say_json(page)
        return
    before = ""
    for page in pages:
        if not before:
            head = {field: value for field, value in page.items() if field not in (name, "more")}
            before = f'{wire.encode(head).decode()[:-1]},"{name}":['
        for item in page[name]:
            sys.stdout.write(before + wire.encode(item).decode())
            before = ","
    say(f'{before.removesuffix(",")}],"more":{wire.encode(page.get("more", False)).decode()}}}')


def new_file(args: argparse.Namespace) -> Path:
    """The FILE to write. Raises UsageError if it exists, unless there is --force."""
    target = Path(args.file)
    if target.is_dir():
        raise UsageError(f"{target} is a directory; name a file.")
    if target.exists() and not args.force:
        raise UsageError(f"{target} already exists. Choose another name, or replace it with --force.")
    return target


def write(data: bytes) -> None:
    """Write bytes to standard output."""
    sys.stdout.flush()
    sys.stdout.buffer.write(data)


def show(args: argparse.Namespace, reply: dict[str, Any], plain: object) -> int:
    """Print a single result: the `reply` as JSON, or the line `plain`. Returns OK."""
    say_json(reply) if args.json else say(str(plain))
    return OK


def show_rows(rows: Sequence[Sequence[str]]) -> None:
    """Print `rows` in columns: aligned for people, and with a tab between them for programs."""
    if sys.stdout.isatty() and rows:
        say("\n".join(aligned(rows)))
    else:
        for row in rows:
            say("\t".join(row))


def show_table(heading: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
    """Print an aligned table."""
    cells = [[text if len(text) <= CELL_MAX else f"{text[: CELL_MAX - 1]}…" for text in map(str, row)] for row in rows]
    say("\n".join(aligned([heading, *cells], heading=True, colour=wants_colour(sys.stdout))))


def one_line(value: Any) -> str:
    """Format a value on one line: a text as it is, and anything else as JSON. A text that has a line break or the like,
    or could be taken for JSON, is a JSON string.
    """
    if isinstance(value, str) and value.isprintable():
        if not _LIKE_JSON.match(value):
            return value
        try:
            wire.decode_value(value.encode())
        except DdbError:
            return value
    return printable_json(value)


def one_key(key: str) -> str:
    """Format a key on one line, so that `keys` reads it back: as it is, or as a JSON string if it has a line break or
    the like, or begins with a double quote."""
    return key if key and key.isprintable() and key[0] != '"' else printable_json(key)


def printable_json(value: Any) -> str:
    """`value` as JSON without any character that a terminal might obey."""
    text = wire.encode(value).decode()
    return text if text.isprintable() else "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in text)


# -------------------------------------------------------------------- in


def parse_json(text: str, what: str) -> Any:
    """Decode the JSON `text`. Raises UsageError, which calls it `what`."""
    try:
        return wire.decode_value(text.encode("utf-8", "surrogateescape"))
    except DdbError as error:
        raise UsageError(error.message.replace("The message", what)) from None


def _all_of(stream: IO[bytes], name: str) -> bytes:
    """Read all of `stream`. Raises UsageError if that is more than a request can have."""
    content = stream.read(INPUT_BYTES_MAX + 1)
    if len(content) > INPUT_BYTES_MAX:
        raise UsageError(f"{name} is larger than {INPUT_BYTES_MAX >> 20} MiB. Send it in smaller parts.")
    return content


def value(argument: str, kind: str) -> Any:
    """Return the value of an argument of the type `kind`. Raises UsageError, or OSError if a file can't be read."""
    if kind == "bytes":
        return {"$b64": base64.b64encode(_content(argument)).decode()}
    if kind == "base64":
        return {"$b64": base64.b64encode(_from_base64(text_to_parse(argument))).decode()}
    return parse_json(text_to_parse(argument), "The value") if kind == "json" else text(argument)


def _from_base64(encoded: str) -> bytes:
    try:
        return base64.b64decode("".join(encoded.split()), validate=True)
    except ValueError:
        raise UsageError("The value is not base64.") from None


def key(argument: str) -> str:
    """Return the key of an argument, which may be `-` or `@FILE`."""
    found = text_to_parse(argument, keep_ends=True)
    return found.removesuffix("\n").removesuffix("\r") if _elsewhere(argument) else found


def keys(arguments: Sequence[str]) -> list[str]:
    """Return the keys of arguments. `-` and `@FILE` have one key in each line, as `one_key` writes it."""
    found: list[str] = []
    for argument in arguments:
        if _elsewhere(argument):
            lines = [line for line in text_to_parse(argument).split("\n") if line]
            found += [parse_json(line, f"The key {line}") if line.startswith('"') else line for line in lines]
        else:
            found.append(text(argument))
    return found


def _elsewhere(argument: str) -> bool:
    return argument == "-" or (argument.startswith("@") and not argument.startswith("@@"))


def _content(argument: str) -> bytes:
    if argument == "-":
        return _all_of(sys.stdin.buffer, "Standard input")
    if not _elsewhere(argument):
        return os.fsencode(argument.removeprefix("@") if argument.startswith("@@") else argument)
    if argument == "@":
        raise UsageError("Put a file name after @. For text that starts with @, write @@.")
    with open(argument[1:], "rb") as file:
        return _all_of(file, argument[1:])


def is_utf8(argument: str) -> bool:
    """Whether an argument was UTF-8. Python keeps other bytes as lone surrogates (PEP 383)."""
    return not any("\udc80" <= character <= "\udcff" for character in argument)


def text_to_parse(argument: str, keep_ends: bool = False) -> str:
    """Like `text`, but a file or standard input may have any encoding and line ends that ddb/util/text.py knows."""
    if not _elsewhere(argument):
        return text(argument)
    try:
        return ddb.util.text.decode(_content(argument), keep_ends=keep_ends)
    except UnicodeDecodeError:
        source = "Standard input" if argument == "-" else argument[1:]
        raise UsageError(f"{source} is neither UTF-8 nor UTF-16 with a byte order mark.") from None


def text(argument: str) -> str:
    """Return the text of an argument, which may be `-` or `@FILE`."""
    if not _elsewhere(argument):
        if not is_utf8(argument):
            raise UsageError(
                "A key or value on the command line is not UTF-8. To store other bytes as a value, use -t bytes."
            )
        return argument.removeprefix("@") if argument.startswith("@@") else argument
    try:
        return _content(argument).decode()
    except UnicodeDecodeError:
        source = "Standard input" if argument == "-" else argument[1:]
        raise UsageError(f"{source} is not UTF-8. To store other bytes, use -t bytes.") from None
