"""Input and output of the command line: printing results and errors, and reading keys and values from arguments.

Invariants:
- Results go to standard output, everything else to standard error.
- No control character in a name reaches a terminal. Only `say_verbatim` and `write` leave that to their callers.
- A failure is printed as a short message after `ddb: `, never as a traceback. The exit code tells the kind of failure.
- A string always stands for itself. Only a `File` is read, and a value of text or bytes then keeps every byte.
- Keys, JSON and base64 may have any encoding that ddb/util/text.py accepts, because they are parsed and not stored as
  they are.
"""

from __future__ import annotations

import argparse
import base64
import io
import json
import logging
import os
import re
import stat
import sys
from collections.abc import Iterable, Sequence
from typing import IO, Any, Final, NamedTuple, TextIO
lazy import unicodedata
lazy from pathlib import Path

import ddb.util.text
from ddb import strict_json
from ddb.errors import BadRequest, DdbError
from ddb.util.table import Table
from ddb.util.terminal import escaped, runnable, safe_for, wants_colour

OK, ERROR, USAGE, NOT_FOUND, CONDITION_NOT_MET, UNREACHABLE, INTERRUPTED, BROKEN_PIPE = 0, 1, 2, 3, 4, 5, 130, 141

INPUT_BYTES_MAX: Final = 256 << 20  # input that is parsed may be much longer than any request that comes of it
VALUE_BYTES_MAX: Final = 16 << 20  # no node stores more in one write (protocol/commands.py)
ANSWER_CHARACTERS_MAX: Final = 4096
_LIKE_JSON: Final = re.compile(r'\s*([{["\d-]|true|false|null)')
_FOR_PYTHON: Final = re.compile(r" In Python, pass `\S+` to `connect`[^.]*\.")  # the client's advice to programs
CELL_MAX: Final = 60  # on a terminal, `show_table` shortens a cell to this many characters
# Python calls these printable, but they show as nothing or as a blank. After an emoji, a variation selector does show.
_INVISIBLE: Final = (
    r"[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\uffa0]|(?<![^ -~])[\ufe00-\ufe0f\U000e0100-\U000e01ef]"
)


class UsageError(BadRequest):
    """The arguments are wrong."""


class NotFound(DdbError):
    """The key or lease that the user named does not exist."""

    exit_code = NOT_FOUND


# ------------------------------------------------------------------- out


def replace_closed_streams() -> None:
    """Open /dev/null in place of each standard stream that was closed when the program started, as by `>&-`.

    Otherwise the next file or socket would get that descriptor number, and our output would be written into it.
    Standard input and output are opened in the wrong direction, so using them still fails with an error.
    """
    streams = ((0, os.O_WRONLY, "stdin", "r"), (1, os.O_RDONLY, "stdout", "w"), (2, os.O_WRONLY, "stderr", "w"))
    for number, flags, name, mode in streams:
        if getattr(sys, name) is None:
            opened = os.open(os.devnull, flags)
            os.dup2(opened, number)  # dup2 also makes the descriptor inheritable by child processes
            if opened != number:
                os.close(opened)
            setattr(sys, name, os.fdopen(number, mode, encoding="utf-8", closefd=False))


def use_utf8() -> None:
    """Switch the standard streams to UTF-8, whatever the locale is.

    Output that can't be encoded is escaped. Invalid input bytes are kept as surrogates (PEP 383), and reported by the
    code that uses them. Output is buffered even if PYTHONUNBUFFERED is set, because an unbuffered write to a full disk
    or a pipe can silently write only a part.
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
    if logging.lastResort is not None:  # this handler prints warnings if logging is not configured
        logging.lastResort.setFormatter(_WarningFormatter("ddb: %(message)s"))


class _WarningFormatter(logging.Formatter):
    def formatMessage(self, record: logging.LogRecord) -> str:
        return safe_for(sys.stderr, runnable(sys.stderr, super().formatMessage(record)))


def discard_output(stream: TextIO) -> None:
    """Redirect `stream` to /dev/null. This is for a broken stream, so that later writes and flushes don't fail
    again."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


def say(line: str) -> None:
    """Print a line of the command's result to standard output."""
    sys.stdout.write(f"{safe_for(sys.stdout, line)}\n")


def say_verbatim(text: str) -> None:
    """Like `say`, but keep line breaks, tabs and colours. The caller must have escaped each name in `text`."""
    sys.stdout.write(f"{text}\n")


def complain(*lines: str) -> None:
    """Print a message to standard error."""
    message = "\n".join(safe_for(sys.stderr, runnable(sys.stderr, _FOR_PYTHON.sub("", line))) for line in lines)
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        raise
    except OSError:
        discard_output(sys.stdout)
    try:
        sys.stderr.write(f"ddb: {message}\n")
        sys.stderr.flush()
    except OSError:
        discard_output(sys.stderr)  # the message is lost, but the exit code still shows the failure


WHO_STOPS: Final = (
    "A Python program that loses its lock or queue item keeps running unless it checks for the loss.\n"
    "`ddb lock`, `elect`, `once` and `queue work` kill their command within --ttl, unless ddb itself is suspended."
)
"""For commands that take something from a running program. One text covers all kinds of holders, because the cluster
can't tell them apart. web/words.js has a copy."""


def say_who_stops(args: argparse.Namespace) -> None:
    """Print WHO_STOPS to standard error. The formats for scripts stay silent, because cron mails each message."""
    if not args.json and getattr(args, "output", None) in (None, "table"):
        complain(*WHO_STOPS.splitlines())


def agrees(question: str) -> bool:
    """Ask the user a yes/no question, and return whether the answer is yes."""
    sys.stdout.write(f"{safe_for(sys.stdout, question)} [y/N] ")
    sys.stdout.flush()
    return sys.stdin.readline(ANSWER_CHARACTERS_MAX).strip().lower() in ("y", "yes")


def say_json(value: Any) -> None:
    """Print `value` as a line of JSON."""
    say(strict_json.encode(value).decode())


def say_pages(args: argparse.Namespace, pages: Iterable[dict[str, Any]], name: str) -> None:
    """Print the `pages` of a reply as JSON. `name` is the field that holds each page's list, such as "items".

    With `--output json`, each page is one line. With `--json`, the pages are merged into a single reply. That is
    printed piece by piece, because the whole may not fit into memory.
    """
    if args.output == "json":
        for page in pages:
            say_json(page)
        return
    before = ""
    for page in pages:
        if not before:
            head = {field: value for field, value in page.items() if field not in (name, "more")}
            before = f'{strict_json.encode(head).decode()[:-1]},"{name}":['
        for item in page[name]:
            sys.stdout.write(safe_for(sys.stdout, before + strict_json.encode(item).decode()))
            before = ","
    say(f'{before.removesuffix(",")}],"more":{strict_json.encode(page.get("more", False)).decode()}}}')


def new_file(args: argparse.Namespace) -> Path:
    """The path that the FILE argument names, for a command that writes it. Raises UsageError if it is a directory, or
    if it exists and --force was not given."""
    if not os.path.basename(args.file):  # Path would drop a final slash, and so name a file
        raise UsageError("FILE must not end with a slash. Name the file to write.")
    target = Path(args.file)
    if target.is_dir():
        raise UsageError(f"{target} is a directory; name a file.")
    if target.exists() and not args.force:
        raise UsageError(f"{target} already exists. Choose another name, or replace it with --force.")
    return target


def write(data: bytes) -> None:
    """Write bytes to standard output, after any text that is still buffered."""
    sys.stdout.flush()
    sys.stdout.buffer.write(data)


def show(args: argparse.Namespace, reply: dict[str, Any], plain: object) -> int:
    """Print a single result: the `reply` as JSON, or the line `plain`. Returns OK."""
    say_json(reply) if args.json else say(str(plain))
    return OK


def show_rows(rows: Sequence[Sequence[str]]) -> None:
    """Print `rows` in aligned columns on a terminal, and separated by tabs if the output is a pipe or a file."""
    if sys.stdout.isatty() and rows:
        say_verbatim("\n".join(Table().lines([[escaped(cell) for cell in row] for row in rows])))
    else:
        for row in rows:
            say_verbatim("\t".join(row))


def show_table(heading: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
    """Print `rows` in aligned columns under `heading`. On a terminal, long cells are shortened."""
    texts = [[safe_for(sys.stdout, str(cell)) for cell in row] for row in rows]
    if sys.stdout.isatty():
        texts = [[text if len(text) <= CELL_MAX else f"{text[: CELL_MAX - 1]}…" for text in row] for row in texts]
    say_verbatim("\n".join(Table(heading, wants_colour(sys.stdout)).lines(texts)))


def is_for_person(args: argparse.Namespace) -> bool:
    """Whether the output is a table on a terminal. Only that may leave out rows if the user has set no limit."""
    return sys.stdout.isatty() and not args.json and args.output in (None, "table")


def one_line(value: Any) -> str:
    """Format a value on one line. A string is shown as it is, and any other value as JSON. A string is quoted as JSON,
    too, if it has an unprintable character or could be mistaken for JSON, like "42"."""
    if isinstance(value, str) and value.isprintable() and not reads_as_json(value) and not _hides_blanks(value):
        return value
    return printable_json(value)


def _hides_blanks(text: str) -> bool:
    """Whether `text` begins or ends with a blank that a person would not see. A program gets such text unquoted."""
    return text != text.strip() and sys.stdout.isatty()


def reads_as_json(value: Any) -> bool:
    """Whether `value` is text that is also valid JSON, like "42" or "false"."""
    if not isinstance(value, str) or not _LIKE_JSON.match(value):
        return False
    try:
        strict_json.decode_value(value.encode())
    except DdbError:
        return False
    return True


def one_key(key: str) -> str:
    """Format a key on one line, in the form that `keys` can read back. A key is quoted as a JSON string if it is empty,
    has an unprintable character or begins with a double quote. On a terminal, so is a key that looks like
    another one, such as "a " or an é that consists of two characters."""
    may_deceive = not key.isascii() and sys.stdout.isatty()
    if may_deceive and (re.search(_INVISIBLE, key) or not unicodedata.is_normalized("NFC", key)):
        return json.dumps(key)
    return key if key and key.isprintable() and key[0] != '"' and not _hides_blanks(key) else printable_json(key)


def printable_json(value: Any) -> str:
    """Encode `value` as JSON with all unprintable characters escaped, so that it can't send commands to a terminal."""
    text = strict_json.encode(value).decode()
    return text if text.isprintable() else "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in text)


# -------------------------------------------------------------------- in


class File(NamedTuple):
    """A file that the user has named in place of a value or of keys. The path `-` is standard input."""

    path: str

    def __str__(self) -> str:
        return "Standard input" if self == STDIN else self.path


STDIN: Final = File("-")


def parse_json(text: str, what: str) -> Any:
    """Decode the JSON `text`. Raises UsageError if it is invalid. `what` names the text in that error, such as
    "The value"."""
    try:
        return strict_json.decode_value(text.encode("utf-8", "surrogateescape"), strict_json.EXACT)
    except DdbError as error:
        raise UsageError(error.message.replace("The message", what)) from None


def _all_of(stream: IO[bytes], name: str, is_parsed: bool) -> bytes:
    """Read all of `stream`. Raises UsageError as soon as it has given more than could be used."""
    bytes_max = INPUT_BYTES_MAX if is_parsed else min(INPUT_BYTES_MAX, VALUE_BYTES_MAX)
    content = ddb.util.text.read_within(stream, bytes_max)
    if content is None:
        raise UsageError(f"{name} is larger than {bytes_max >> 20} MiB. Send it in smaller parts.")
    return content


def _unless_missing(content: bytes, argument: str | File) -> bytes:
    """Return `content`, which is the value in `argument`. Raises UsageError if a pipe or a device has given nothing,
    because that is how a failed command looks. An empty regular file is a value."""
    if content or isinstance(argument, str) or argument.path == os.devnull:
        return content
    if stat.S_ISREG(os.stat(sys.stdin.fileno() if argument == STDIN else argument.path).st_mode):
        return content
    raise UsageError(
        f"{argument} is empty, so nothing was done. Did the command before the pipe fail? For an empty value, "
        "pass '' instead of a file."
    )


def value(argument: str | File, kind: str) -> Any:
    """Return the value that `argument` stands for, in the form that a request carries. `kind` is the --type: text,
    json, bytes or base64. Raises UsageError if the input is too large or not of that type, and OSError if a file can't
    be read."""
    if kind in ("bytes", "base64"):
        content = _content(argument) if kind == "bytes" else _from_base64(text_to_parse(argument))
        return {"$b64": base64.b64encode(_unless_missing(content, argument)).decode()}
    return parse_json(text_to_parse(argument), "The value") if kind == "json" else text(argument)


def _from_base64(encoded: str) -> bytes:
    try:
        return base64.b64decode("".join(encoded.split()), validate=True)
    except ValueError:
        raise UsageError("The value is not base64.") from None


def keys(arguments: Sequence[str | File]) -> list[str]:
    """Return the keys that `arguments` stand for. A file has one key in each line, as `one_key` writes it."""
    found: list[str] = []
    for argument in arguments:
        if isinstance(argument, File):
            lines = [line for line in text_to_parse(argument).split("\n") if line]
            found += [parse_json(line, f"The key {line}") if line.startswith('"') else line for line in lines]
        else:
            found.append(text(argument))
    return found


def _content(argument: str | File, is_parsed: bool = False) -> bytes:
    if isinstance(argument, str):
        return os.fsencode(argument)
    if argument == STDIN:
        return _all_of(sys.stdin.buffer, str(argument), is_parsed)
    with open(argument.path, "rb") as file:
        return _all_of(file, str(argument), is_parsed)


def is_utf8(argument: str) -> bool:
    """Whether an argument was UTF-8. Python keeps other bytes as lone surrogates (PEP 383)."""
    return not any("\udc80" <= character <= "\udcff" for character in argument)


def text_to_parse(argument: str | File) -> str:
    """Like `text`, but a file may have any encoding and line ends that ddb/util/text.py knows."""
    if isinstance(argument, str):
        return text(argument)
    try:
        return ddb.util.text.decode(_content(argument, is_parsed=True))
    except UnicodeDecodeError:
        raise UsageError(f"{argument} is neither UTF-8 nor UTF-16 with a byte order mark.") from None


def text(argument: str | File) -> str:
    """Return the content of a file, or else the argument itself. Raises UsageError if it is not UTF-8."""
    if isinstance(argument, str):
        if not is_utf8(argument):
            raise UsageError("A key or value on the command line is not UTF-8. To store a binary value, use -t bytes.")
        return argument
    try:
        return _unless_missing(_content(argument), argument).decode()
    except UnicodeDecodeError:
        raise UsageError(f"{argument} is not UTF-8. To store other bytes, use -t bytes.") from None
