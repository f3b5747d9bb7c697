"""Words: a request as a person types it, such as `put city "New York" ttl=60` (docs/protocol.md).

The first word is the operation. The values of its positional fields follow, and any field may be given as `name=value`.
A word is one of:

- a string in double quotes, with the escapes of JSON
- a JSON object or list, which may hold spaces
- a time like `5m`, in a field that takes seconds
- anything else up to the next space. If it is JSON, like `5` or `true`, it has that value. Otherwise it is a string.

Invariants:
- The parser never guesses. It refuses a word too many, an unknown field, a field that is given twice, and a value like
  3.10, which may be a number or a version.
- It rewrites the words as JSON, and `strict_json.decode` reads that. So words have the same limits as every other
  request.
- No line takes more than linear time.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import islice
from typing import Any, Final

from ddb import strict_json
from ddb.errors import BadRequest, TooLarge
from ddb.protocol import hints
from ddb.protocol.fields import TIMES, is_text
from ddb.protocol.operations import Operation
from ddb.protocol.spelling import suggestion
from ddb.util.ranges import seconds_in

ALIASES: Final = {"del": "delete"}
QUOTING: Final = 'Use double quotes around text that contains spaces, quotes or `=`, as in: put city "New York".'

_SPACES: Final = re.compile(r"[ \t]*")
_BARE: Final = re.compile(r"[^ \t]*")
_NAME: Final = re.compile(r"([A-Za-z_][\w-]{0,59})=", re.ASCII)
_STRING_OR_BRACKET: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[\[\]{}]')
_SCALAR: Final = re.compile(r"true|false|null|-?(?:0|[1-9][0-9]*+)(?:\.[0-9]++)?(?:[eE][+-]?[0-9]++)?")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f]")
_OTHER_QUOTES: Final = ("'", "\u2018", "\u201c", "\u201e")


def parse(line: bytes, operations: Mapping[str, Operation]) -> dict[str, Any]:
    """Turn `line` into a request for one of the `operations`. Raises BadRequest or TooLarge if it is malformed.

    An unknown operation gives a request with only its `op`, for the service to refuse.
    """
    text = _text_of(line)
    word = _match(_BARE, text, 0)
    op = ALIASES.get(word, word)
    if op not in operations:
        return {"op": op}
    fields = _fields(text, len(word), op, operations[op])
    if op == "watch" and "key" not in fields:  # `watch` alone means all keys, as `scan` does
        fields.setdefault("prefix", b'""')
    for name in operations[op].required:
        if name not in fields:
            raise BadRequest(f"`{name}` is missing. Usage: {usage(op, operations[op])}")
    return _decoded(op, fields)


def usage(op: str, operation: Operation) -> str:
    """How to write the positional and the required fields of an operation, such as `incr KEY [BY]`."""
    words = [name.upper() if name in operation.required else f"[{name.upper()}]" for name in operation.positional]
    words += [f"{name}={name.upper()}" for name in operation.required if name not in operation.positional]
    return " ".join([op, *words])


def _text_of(line: bytes) -> str:
    try:
        text = line.decode().strip(" \t")
    except UnicodeDecodeError:
        raise BadRequest("The line is not UTF-8; set your terminal to UTF-8.") from None
    # At `nc`, an arrow key sends an escape sequence. It must not become a part of a key or a value.
    if _CONTROL.search(text):
        raise BadRequest(
            "The line contains a control character, perhaps from an arrow key. To send one, use an escape such as "
            '"\\u001b".'
        )
    return text


def _fields(text: str, at: int, op: str, operation: Operation) -> dict[str, bytes]:
    """The fields that the words of `text` give, from the position `at` on. Each value is encoded as JSON."""
    fields: dict[str, bytes] = {}
    positional = iter(operation.positional)
    while (at := at + len(_match(_SPACES, text, at))) < len(text):
        if named := _NAME.match(text, at):
            name, at = named[1], named.end()
            _check_name(name, op, operation)
        elif not (name := next(positional, "")):
            raise _too_many(text, at, op, operation)
        if name in fields:
            raise BadRequest(f"`{name}` was specified twice, so nothing was done. {QUOTING}")
        fields[name], at = _value(text, at, name, is_text(op, name))
    return fields


def _check_name(name: str, op: str, operation: Operation) -> None:
    known = operation.known_fields - {"op"}
    if name not in known:
        advice = suggestion(name, (*operation.fields, *sorted(known))) or f" `help {op}` lists its fields. {QUOTING}"
        if hint := hints.for_arguments("words", op, [name]):
            advice = f" {hint}"
        raise BadRequest(f"The {op} operation has no field `{name}`, so nothing was done.{advice}")


def _too_many(text: str, at: int, op: str, operation: Operation) -> BadRequest:
    word = _match(_BARE, text, at)
    options = re.findall(r" (--\S+)", text[:200])  # in `get --prefix a`, the option was taken for the key
    if word in operation.fields:
        advice = f"To set this field, use {word}=…"
    elif hint := hints.for_arguments("words", op, [*text[at : at + 60].split(), *options]):
        advice = hint
    elif operation.positional:
        advice = QUOTING
    else:
        advice = f"Write fields as name=value; `help {op}` lists them."
    return BadRequest(f"Unexpected argument `{word[:60]}` for `{usage(op, operation)}`; nothing was done. {advice}")


def _value(text: str, at: int, name: str, is_string: bool) -> tuple[bytes, int]:
    """The word that begins at `at` as JSON, and the position of its end. It is the value of the field `name`."""
    if text.startswith('"', at) or (not is_string and text.startswith(("{", "["), at)):
        end = _end_of_json(text, at, name)
        if _match(_BARE, text, end):
            raise BadRequest(f'Expected a space after `{name}`. Inside double quotes, escape a quote as \\".')
        return text[at:end].encode(), end
    word = _match(_BARE, text, at)
    if not word:
        raise BadRequest(f'Expected a value directly after `{name}=`. For an empty string, use "".')
    if '"' in word or word.startswith(_OTHER_QUOTES):
        raise BadRequest(f"`{name}` has a stray quote, so nothing was done. {QUOTING}")
    if is_string or not _SCALAR.fullmatch(word):
        if name in TIMES and (time_s := seconds_in(word)) is not None:
            return strict_json.encode(time_s), at + len(word)
        return strict_json.encode_string(word), at + len(word)
    if name == "value":
        _refuse_altered_number(word)
    return word.encode(), at + len(word)


def _refuse_altered_number(word: str) -> None:
    """Refuse a value that would not read back as it was typed, such as the version 3.10 or the hash 1234e56."""
    stored = strict_json.encode(strict_json.decode_value(word.encode())).decode()
    if stored != word:
        raise BadRequest(
            f"`{word[:60]}` would be stored as the number {stored}. Enter it in that form, or use double quotes to "
            "store it as text."
        )


def _end_of_json(text: str, at: int, name: str) -> int:
    """The position after the string, object or list that begins at `at`. Its syntax is checked later."""
    tokens = _STRING_OR_BRACKET.finditer(text, at)
    depth = 0
    for token in islice(tokens, 2 * strict_json.VALUES_MAX):  # a value has at most two tokens, which are its brackets
        first = text[token.start()]
        depth += (first in "[{") - (first in "]}")
        if depth == 0:
            return token.end()
    if next(tokens, None):
        raise TooLarge(f"`{name}` has more than {strict_json.VALUES_MAX} values; split it.")
    raise BadRequest(f"`{name}` is missing a closing bracket or quote. If it is text, put it in double quotes.")


def _decoded(op: str, fields: dict[str, bytes]) -> dict[str, Any]:
    members = [b'"%b":%b' % (name.encode(), value) for name, value in fields.items()]
    try:
        return strict_json.decode(b"{%b}" % b",".join([b'"op":"%b"' % op.encode(), *members]))
    except BadRequest:
        # The error counts characters in JSON that the person has never seen. So find the field that is to blame.
        for name, value in fields.items():
            try:
                strict_json.decode_value(value)
            except BadRequest as error:
                raise BadRequest(f"`{name}`: {error.message.replace('The message', 'The value')}") from None
        raise


def _match(pattern: re.Pattern[str], text: str, at: int) -> str:
    """The part of `text` that `pattern` matches at the position `at`."""
    matched = pattern.match(text, at)
    return matched[0] if matched else ""
