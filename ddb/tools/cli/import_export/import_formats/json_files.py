"""JSON files that must be parsed as a whole, because they don't have one record per line. A record is an object with
one key and its value (records.py).

| the file has | it gives |
|---|---|
| an array of records | their keys (`consul kv export`) |
| replies with a list of records | their keys (`etcdctl get -w json`, `ddb scan --json`) |
| records, one after the other | what the same lines would give (`jq .`) |
| any other single object | a key for each of its names. Nested objects stay in the value |
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final, NoReturn

from ddb.errors import BadRequest, TooLarge
from ddb.strict_json import DIGITS_MAX, check_count, exact_float
from ddb.tools.cli.import_export.export_data import is_about_export
from ddb.tools.cli.import_export.import_formats.documents import Document, Entry, Refused, shown
from ddb.tools.cli.import_export.import_formats.records import (
    BOOKKEEPING,
    ENCODED,
    OURS,
    Records,
    fields_of,
    is_record,
    lacks_text,
    origin_of,
)
from ddb.util.plural import plural

EXAMPLES: Final = '{"city":"Oslo"} or [{"key":"city","value":"Oslo"}]'
ETCD_REPLY: Final = frozenset({"header", "kvs", "more", "count"})
NO_COMMENTS: Final = "This line has a comment, which JSON does not allow. Remove all comments, and import again."
_COMMENT_STARTS: Final = ("//", "/*", "# ")
_NOT_BLANK: Final = re.compile(r"[^ \t\n\ufeff]")


def read(text: str, asked: str | None) -> Document:
    """Parse a JSON file. `asked` is the user's --format (json, etcd or consul), or None to detect it. Raises Refused if
    the JSON is invalid, has none of the shapes that this module reads, or could be read in two ways."""
    values = list(_values(text))
    first = values[0][0] if values else []
    if values and asked in (None, "etcd") and all(_is_etcd_reply(value) for value, _ in values):
        return _of_etcd([value for value, _ in values], asked)
    if values and asked is None and all(_is_scan_reply(value) for value, _ in values):
        return _of_list(_in_pages([value for value, _ in values], "items"), "json")
    if all(isinstance(value, list) for value, _ in values):
        return _of_list([record for value, _ in values for record in value], asked)
    if len(values) > 1 or asked in ENCODED or (asked is None and _is_plainly_record(first)):
        return _of_records(values, asked)
    if not isinstance(first, dict):
        raise Refused(f"The JSON has no keys. Expected input like {EXAMPLES}.")
    if asked is None and (names := [name for name in first if name.lower() in ("key", "value")]):
        raise Refused(
            f"The object has a field {shown(names[0])}, so it could describe one key, or hold one key per field. "
            'For the first, write a line like {"key":"city","value":"Oslo"}. For the second, add --format json.'
        )
    return Document("json", [Entry({"key": name, "value": value}) for name, value in first.items()])


def _is_plainly_record(value: Any) -> bool:
    if not is_record(value):
        return False
    return is_about_export(value) or origin_of(value) is not None or fields_of(value) <= {*OURS, *BOOKKEEPING}


def _of_list(records: list[Any], asked: str | None) -> Document:
    document = _of_records([(record, 0) for record in records], asked)
    document.refuse_duplicates()
    return document


def _of_records(values: list[tuple[Any, int]], asked: str | None) -> Document:
    origins = {origin_of(value) for value, _ in values if isinstance(value, dict)}
    if asked is None and len(origins) > 1:
        origin = min(filter(None, origins))
        raise Refused(f"Only some entries look like base64 from {origin}. Add --format {origin} or --format json.")
    form = asked or next(iter(origins), None) or "json"
    if asked is None and form == "consul" and lacks_text(value for value, _ in values if isinstance(value, dict)):
        raise Refused(
            'The entries look like a Consul export, but no value is base64-encoded text (such as "T3Nsbw==" for '
            '"Oslo"). If the values are base64, add --format consul. If not, add --format json.'
        )
    records, entries = Records(form), []
    for number, (value, line) in enumerate(values, 1):
        try:
            if not is_record(value) and not (form in ENCODED and isinstance(value, dict) and "key" in value):
                raise Refused('It is not an object like {"key":"city","value":"Oslo"}.')
            entries.append(Entry(records.plain(value), line))
        except Refused as error:
            raise Refused(error.message if line else f"Entry {number:,}: {error.message}", line) from None
    return Document(form, entries, records.notes)


# ----------------------------------------------------------------- replies


def _is_etcd_reply(value: Any) -> bool:
    if not isinstance(value, dict) or not value.keys() <= ETCD_REPLY or not isinstance(value.get("kvs", []), list):
        return False
    header = value.get("header")
    if isinstance(header, dict) and not header.keys().isdisjoint({"cluster_id", "revision"}):
        return True
    return any(is_record(record) for record in value.get("kvs", ()))


def _is_scan_reply(value: Any) -> bool:
    if not isinstance(value, dict) or not {"ok", "rev", "more"} <= value.keys():
        return False
    return isinstance(value.get("items"), list)


def _of_etcd(replies: list[dict[str, Any]], asked: str | None) -> Document:
    records = _in_pages(replies, "kvs")
    document = _of_list(records, "etcd")
    if records and asked is None and not any("value" in record for record in records):
        if len(records) > 1:
            raise Refused(
                'None of the keys has a value. If you used --keys-only, rerun `etcdctl get "" --prefix -w json` '
                "without it. If the values really are empty, add --format etcd."
            )
        document.notes.append(
            "The key has no value, so it is stored as an empty string. Was the file exported with --keys-only?"
        )
    return document


def _in_pages(replies: list[dict[str, Any]], name: str) -> list[Any]:
    """Join the records of all `replies`, which each have a list in the field `name`. Raises Refused if the replies show
    that they are only a part of the result."""
    records = [record for reply in replies for record in reply.get(name, ())]
    count = str(replies[0].get("count"))  # etcd's HTTP gateway writes numbers as strings
    if replies[-1].get("more") or (re.fullmatch("[0-9]{1,20}", count) and int(count) > len(records)):
        raise Refused(
            f"The list is truncated after {plural(len(records), 'key')}. Export it again without --limit. "
            f"To import only these keys: jq -c '.{name}[]' FILE | ddb import -"
        )
    return records


# ------------------------------------------------------------------ syntax


def has_comment(text: str) -> bool:
    """Whether the first thing that is wrong with `text` as JSON is a comment."""
    try:
        check_count(text.encode())
        list(_values(text))
    except (Refused, TooLarge) as error:
        return error.message == NO_COMMENTS
    return False


def _values(text: str) -> Iterator[tuple[Any, int]]:
    """The JSON values in `text`, each with the line in which it begins."""
    decoder = json.JSONDecoder(object_pairs_hook=_object, parse_float=exact_float, parse_constant=_refuse_constant)
    line, start, end = 1, 0, 0
    while found := _NOT_BLANK.search(text, end):
        line, start = line + text.count("\n", start, found.start()), found.start()
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            if text.startswith(_COMMENT_STARTS, error.pos):
                raise Refused(NO_COMMENTS, error.lineno) from None
            if error.msg.startswith("Unterminated") or not text[error.pos :].strip():
                raise Refused("The JSON is incomplete. Was the file cut off?", error.lineno) from None
            cause = f"{error.msg.removesuffix(' at')} (character {error.colno})"
            raise Refused(f"This is not valid JSON: {cause}. Expected input like {EXAMPLES}.", error.lineno) from None
        except BadRequest as error:
            raise Refused(error.message) from None
        except RecursionError:
            raise Refused("The JSON is nested too deeply.") from None
        except ValueError:
            raise Refused(f"A number has more than {DIGITS_MAX:,} digits. Put it in quotes.") from None
        yield value, line


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        for name, value in pairs:
            if value is not found[name] and repr(value) != repr(found[name]):
                raise Refused(f"The name {shown(name)} appears twice in an object, with different values. Remove one.")
    return found


def _refuse_constant(name: str) -> NoReturn:
    raise Refused(f'{name} is not JSON. Put it in quotes, like "{name}".')
