"""Records: JSON objects that each have one key and its value, as ddb, etcd and Consul write them.

| format | record |
|---|---|
| ddb | {"key":"city","value":"Oslo"}, perhaps with "ttl" and "expires_at" |
| etcd | {"key":"Y2l0eQ==","create_revision":2,"mod_revision":2,"value":"T3Nsbw=="}, without "value" if that is empty |
| Consul | {"key":"city","flags":0,"value":"T3Nsbw=="} |

etcd and Consul store bytes. Valid UTF-8 is imported as a string, and anything else as bytes.
"""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

from ddb.client.values import to_wire
from ddb.protocol.commands import TTL_MS_MAX
from ddb.tools.cli.import_export.export_data import is_about_export
from ddb.tools.cli.import_export.import_formats.documents import LISTED_MAX, Refused, listed, refuse_unread_ttl, shown

ENCODED: Final = ("etcd", "consul")
TTL_MIN_S: Final = 0.001
OURS: Final = ("key", "value", "deleted")
BOOKKEEPING: Final = frozenset(
    {"ok", "found", "rev", "created", "version"}
    | {"create_revision", "mod_revision"}
    | {"createindex", "modifyindex", "lockindex"}
)
"""Metadata fields that each database generates by itself. The import drops them without a warning."""

# Why an import leaves out a key of its input.
LEASED: Final = "that belonged to a lock or a lease"
EXPIRED: Final = "whose TTL has run out"


def fields_of(record: dict[str, Any]) -> set[str]:
    """The names in `record`, in lower case."""
    return {name.lower() for name in record}


def is_record(value: Any) -> bool:
    """Whether `value` is a record of any format, or a metadata line of `ddb export`."""
    if not isinstance(value, dict):
        return False
    names = fields_of(value)
    return is_about_export(value) or ("key" in names and not names.isdisjoint({"value", "deleted", "mod_revision"}))


def origin_of(record: dict[str, Any]) -> str | None:
    """Guess from its field names which program wrote `record`: "etcd", "consul", or None for neither."""
    names = fields_of(record)
    if {"key", "mod_revision"} <= names or {"key", "create_revision"} <= names:
        return "etcd"
    return "consul" if {"key", "value", "flags"} <= names else None


def is_encoded(origin: str, sample: Sequence[dict[str, Any]]) -> bool:
    """Decide whether records from `origin` (etcd or Consul) are still in base64, or were already decoded by the user.

    Many plain words are valid base64, but few of those decode to valid UTF-8. Raises Refused if the `sample` is
    ambiguous.
    """
    kinds = Counter(_kind(origin, record) for record in sample)
    if kinds["text"] and not kinds["plain"]:
        return True
    # A field called "flags" is weak evidence of Consul, so without any base64 text the records count as plain.
    if kinds["plain"] > kinds["text"] or (origin == "consul" and not kinds["text"]):
        return False
    raise Refused(
        f"The input looks like {origin} output, but ddb can't tell whether it is base64-encoded (such as "
        f'"T3Nsbw==" for "Oslo"). If so, add --format {origin}. If not, add --format jsonl.'
    )


def lacks_text(sample: Iterable[dict[str, Any]]) -> bool:
    """Whether the non-empty values of these Consul-like records are all base64, but none decodes to valid UTF-8. Then
    they are probably plain words like "Oslo" that only happen to be valid base64."""
    return {_kind("consul", record) for record in sample} - {"nothing"} == {"bytes"}


def _kind(origin: str, record: dict[str, Any]) -> str:
    """Classify `record`: "plain" if it is not base64, and otherwise "text", "bytes" or "nothing" (empty), according to
    what it decodes to. For etcd the key decides, and for Consul the value."""
    lowered = {name.lower(): value for name, value in record.items()}
    value = b"" if lowered.get("value") is None else _from_base64(lowered["value"])
    telling = _from_base64(lowered.get("key")) if origin == "etcd" else value
    if value is None or telling is None:
        return "plain"
    return "nothing" if not telling else "text" if isinstance(_text_or_bytes(telling), str) else "bytes"


class Records:
    """Converts the records of one file to ddb's own form, and collects warnings about the fields that it drops.

    `form` is the file's format. `is_guessed` means that it was detected, not given by the user. Then a record that
    looks like base64 among plain ones is refused, because the guess may be wrong.
    """

    def __init__(self, form: str, is_guessed: bool = False) -> None:
        self._form = form
        self._is_guessed = is_guessed
        self._is_first = True
        self._first_origin: str | None = None
        self._left_out: dict[str, None] = {}  # a set that keeps its order

    def plain(self, record: dict[str, Any]) -> dict[str, Any]:
        """Convert `record` to {"key":…,"value":…}, perhaps with "ttl", "expires_at" or "leased", or to
        {"key":…,"deleted":true}, and decode its base64.

        Raises Refused if base64 is invalid or unexpected, or if a decoded key is not UTF-8."""
        if self._is_first:
            self._is_first, self._first_origin = False, origin_of(record)
        if self._form not in ENCODED:
            if (len(record) == 2 and "key" in record and "value" in record) or is_about_export(record):
                return record
            origin = origin_of(record) if self._is_guessed else None
            if origin and origin != self._first_origin and _kind(origin, record) == "text":
                raise Refused(f"This looks like base64 from {origin}, unlike the records before it. {_AS_IT_IS}")
        plain = self._ours(record)
        if self._form == "etcd":
            plain["key"] = _text_or_bytes(_decoded(plain.get("key"), "key"))
            if isinstance(plain["key"], bytes):
                raise Refused(f"The key {plain['key'][:60]!r} is not UTF-8, which ddb requires for keys. {_AS_IT_IS}")
        if self._form in ENCODED:
            value = plain.get("value")
            plain["value"] = "" if value is None else to_wire(_text_or_bytes(_decoded(value, "value")))
        return plain

    @property
    def notes(self) -> list[str]:
        """Warnings for the user about the records so far: dropped fields, and values that may be undecoded base64."""
        notes = [f"These fields were left out: {listed(self._left_out)}."] if self._left_out else []
        if self._is_guessed and self._first_origin and self._form not in ENCODED:
            origin = self._first_origin
            notes.append(
                f"The input looks like {origin} output. If it is base64-encoded, import it with --format {origin}."
            )
        return notes

    def _ours(self, record: dict[str, Any]) -> dict[str, Any]:
        ours = {}
        for name, value in record.items():
            low = name.lower()
            if low == "ttl" and isinstance(value, str):
                refuse_unread_ttl(value)
            if name in OURS or (low in OURS and low not in record and low not in ours):
                ours[low] = value
            elif name in ("ttl", "expires_at") and type(value) in (int, float) and _has_ttl(record):
                ours[name] = value
            elif name == "leased" and value is True:
                ours[name] = True
            elif low in ("lease", "session") and (self._form in ENCODED or origin_of(record) == "etcd"):
                if value not in (None, 0, "0", ""):
                    ours["leased"] = True
            elif low not in BOOKKEEPING and (low, value) != ("flags", 0) and len(self._left_out) <= LISTED_MAX:
                self._left_out[name] = None
        return ours


_AS_IT_IS: Final = "If it is plain text, add --format jsonl, or --format json for an array."


def _has_ttl(record: dict[str, Any]) -> bool:
    """Whether `record` expires. Other programs write a `ttl` of 0 or -1 for a key that never does."""
    ttl = record.get("ttl", 0)
    return type(ttl) in (int, float) and bool(TTL_MIN_S <= ttl <= TTL_MS_MAX / 1000)


def _decoded(text: Any, field: str) -> bytes:
    data = _from_base64(text)
    if data is None:
        raise Refused(f'The {field} {shown(text)} is not base64-encoded (like "T3Nsbw=="). {_AS_IT_IS}')
    return data


def _from_base64(text: Any) -> bytes | None:
    try:
        return base64.b64decode(text, validate=True) if isinstance(text, str) else None
    except ValueError:
        return None


def _text_or_bytes(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data
