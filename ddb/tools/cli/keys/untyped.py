"""Text without a stated type, such as the value in `ddb put KEY false` or in a .env file.

Invariant: such text never changes the type of an existing key. It is read as that type, or refused. Otherwise `false`
would replace a boolean with a string, which programs read as true.
"""

from __future__ import annotations

import base64
import contextlib
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from typing import Any, Final

from ddb import strict_json
from ddb.client.bare import Sender
from ddb.client.values import from_wire
from ddb.errors import DdbError, Forbidden
from ddb.tools.cli import console
from ddb.tools.cli.console import File, UsageError, parse_json, reads_as_json
from ddb.util.plural import plural
from ddb.util.text import decode
lazy from ddb.client.generated.client import Client

BOOLEANS: Final = ("true", "false")  # in any case, because Python writes False and spreadsheets write FALSE
TEXT: Final = "text"
BYTES: Final = "bytes"
KEYS_PER_READ: Final = 5000
ROWS_PER_GET: Final = 12  # a get takes about as long as scanning this many rows
_KINDS: Final = {
    str: TEXT,
    bytes: BYTES,
    bool: "a boolean",
    int: "a number",
    float: "a number",
    list: "a list",
    dict: "an object",
    type(None): "null",
}


def kind_of(value: Any) -> str:
    """The type of a `value` from a request or a reply, in the words of a message."""
    return _KINDS[type(from_wire(value) if type(value) is dict and "$b64" in value else value)]


def read_as(text: str, kind: str) -> Any:
    """The value of the type `kind` that `text` stands for. Raises UsageError, which says why, if there is none."""
    if kind == TEXT:
        return text
    word = text.rstrip("\r\n")  # as `ddb get` and `echo` end it
    if kind == "a boolean":
        if word.lower() not in BOOLEANS:
            raise UsageError("The new value is neither true nor false.")
        return word.lower() == "true"
    if kind == BYTES:
        with contextlib.suppress(UsageError):
            if kind_of(value := parse_json(text, "")) == BYTES:  # as `ddb scan` prints bytes
                return value
        return {"$b64": base64.b64encode(text.encode()).decode()}
    if not word:
        raise UsageError("The new value is empty.")
    value = parse_json(text, "The new value")
    if kind_of(value) != kind:
        raise UsageError(f"The new value is {kind_of(value)}.")
    if kind == "a number" and (stored := strict_json.encode(value).decode()) != word:
        raise UsageError(f"The new value would become {stored[:60]}.")
    return value


def put(client: Sender, request: dict[str, Any], argument: str | File) -> dict[str, Any]:
    """Send the put `request` with `argument` as its value, and return the reply. That and the values in the conditions
    are read as the type of the key."""
    key = request["key"]
    given = console.value(argument, "bytes" if isinstance(argument, File) else "text")
    found: dict[str, Any] = {"found": False, "value": None, "rev": 0}
    with contextlib.suppress(Forbidden):  # the put will name the right that is missing
        found = client.call({"op": "get", "key": key})
    kind = kind_of(found["value"]) if found["found"] else None
    conditions = [_condition_as(one, kind or TEXT) for one in request.get("if", ())]
    try:
        value = _file_as(argument, given, kind) if isinstance(argument, File) else _word_as(given, kind)
    except UsageError as error:
        why = f"The key {key!r} holds {kind}. {error.message} Correct it, or change the type with -t text or -t json."
        return _refuse(client, key, conditions, found, error.message if kind in (None, TEXT) else why)
    request = {**request, "value": value, **({"if": conditions} if conditions else {})}
    reply = client.call({**request, "if": [*conditions, {"rev": found["rev"]}]})
    if reply["applied"] or reply["rev"] == found["rev"]:
        return reply
    if reply["found"] and (kind := kind_of(reply["value"])) != kind_of(value):
        why = f"Another program has just stored {kind} in {key!r}, so nothing was written. Try again."
        return _refuse(client, key, conditions, reply, why)
    return client.call(request)  # the key is only busy, and another `rev` condition might never hold


def _refuse(
    client: Sender, key: str, conditions: list[dict[str, Any]], found: dict[str, Any], why: str
) -> dict[str, Any]:
    """Raise UsageError. But if the `conditions` don't hold, return the reply for that, because scripts expect it."""
    if not conditions or client.call({"op": "txn", "if": [{"key": key, **one} for one in conditions]})["succeeded"]:
        raise UsageError(why)
    return {"ok": True, "applied": False, **{name: found[name] for name in ("found", "value", "rev")}}


def _word_as(text: str, kind: str | None) -> Any:
    """The value for a key of the type `kind`, or for a new key if that is None."""
    if kind is None and (word := text.rstrip("\r\n")).lower() in BOOLEANS:
        raise UsageError(
            f"The key is new, so {word} could be a boolean or text. Write `{word.lower()} -t json` for a boolean, or "
            f"`{word} -t text` for text."
        )
    return read_as(text, kind or TEXT)


def _file_as(file: File, encoded: dict[str, str], kind: str | None) -> Any:
    """Like `_word_as`, for a file whose bytes are `encoded` as a value. Text and bytes keep every byte."""
    if kind == BYTES:
        return encoded
    content = from_wire(encoded)
    try:
        return _word_as(content.decode() if kind in (None, TEXT) else decode(content), kind)
    except UnicodeDecodeError:
        raise UsageError(f"{file} is not UTF-8. To store other bytes, use -t bytes.") from None


def _condition_as(condition: dict[str, Any], kind: str) -> dict[str, Any]:
    with contextlib.suppress(UsageError):  # text that doesn't fit equals no value of that type
        if "value" in condition:
            return {"value": read_as(condition["value"], kind)}
    return condition


def read_all(client: Client, texts: Mapping[str, str], had_types: bool = False) -> dict[str, Any]:
    """Read each of the `texts` as the type of its key, and return those that are no longer text. Raises UsageError if
    any of them would change a type. `had_types` says that the texts were printed from values of any type."""
    values, refused = {}, []
    unclear = {key for key, text in texts.items() if reads_as_json(text)} if had_types else set()
    for key, stored in _stored(client, sorted(texts)):
        unclear.discard(key)
        if type(stored) is not str:
            try:
                values[key] = read_as(texts[key], kind_of(stored))
            except UsageError as error:
                refused.append(f"The key {key!r} holds {kind_of(stored)}. {error.message}")
    if refused:
        others = f" {plural(len(refused) - 1, 'more key')} would change type too." if refused[1:] else ""
        raise UsageError(
            f"{refused[0]}{others} Correct the input, or first change the key's type with `ddb put`. To turn every "
            "value into text, even booleans, add -t text."
        )
    if unclear:
        raise UsageError(
            f"The file is a scan without the column `type`, so the value of the new key {min(unclear)!r} could be JSON "
            "or text. Add that column, with json or text in each row. To store every value as text, add -t text."
        )
    return values


def _stored(client: Client, keys: list[str]) -> Iterator[tuple[str, Any]]:
    """Yield those of the sorted `keys` that exist, each with its value.

    A scan is far faster than a get for each key, unless too many other keys lie in between.
    """
    for first in range(0, len(keys), KEYS_PER_READ):
        wanted = keys[first : first + KEYS_PER_READ]
        scan = {"op": "scan", "end": wanted[-1] + "\0", "limit": 2 * len(wanted), "columns": True}
        with contextlib.suppress(Forbidden):  # the range may have keys that the user can't read
            while wanted:
                page = client.call({**scan, "start": wanted[0]})
                found = dict(zip(page["keys"], page["values"], strict=True))
                reached = bisect_right(wanted, page["keys"][-1]) if page["more"] else len(wanted)
                yield from ((key, found[key]) for key in wanted[:reached] if key in found)
                del wanted[:reached]
                if reached * ROWS_PER_GET < len(found):
                    break
        for key, reply in zip(wanted, client._call_many([{"op": "get", "key": key} for key in wanted], None)):
            if isinstance(reply, DdbError):
                raise reply
            if reply["found"]:
                yield key, reply["value"]
