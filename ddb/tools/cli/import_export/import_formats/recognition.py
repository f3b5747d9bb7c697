"""Detects the format of a file for `ddb import`, and calls the reader for it.

`--format` comes first. Without it, JSON is recognized by its content, whatever the file is called. The other formats
are recognized by the file's extension, and so are those that ddb does not read. If that does not help, all readers are
tried, and the file is refused if they disagree. For example, PORT=8050 is a number in TOML, but a string in a `.env`
file.
"""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Callable, Iterator
from pathlib import PurePath
from typing import Any, Final

from ddb import strict_json
from ddb.errors import TooLarge
from ddb.tools.cli.import_export.import_formats import (
    csv_files,
    env_files,
    json_files,
    properties_files,
    records,
    toml_files,
)
from ddb.tools.cli.import_export.import_formats.documents import NOT_UTF8, Document, Refused, shortened, shown

FORMATS: Final = {
    "jsonl": "JSON lines",
    "json": "JSON",
    "etcd": "the output of etcdctl",
    "consul": "a Consul export",
    "toml": "TOML",
    "env": "a .env file",
    "csv": "CSV",
    "properties": "a .properties file",
}
ENDINGS: Final = {"json": "json", "jsonl": "json", "toml": "toml", "env": "env", "csv": "csv", "tsv": "csv"}
UNREAD: Final = {
    "INI": ("ini", "cfg", "cnf"),
    "YAML": ("yaml", "yml"),
    "XML": ("xml", "plist"),
    "HCL": ("hcl", "tf", "tfvars"),
    "HOCON": ("hocon",),
}
"""The extensions of formats that ddb does not read. Another reader might accept such a file, but change its values."""
NO_TEXT: Final = {
    "\x1f\udc8b": "It is compressed. Decompress it with gunzip and import the result.",
    "PK\x03\x04": "It is a workbook or an archive. Save the sheet as CSV UTF-8.",
    "SQLite format 3": "It is a database. To import a ddb backup, give the name of its file and omit --format.",
}
SAMPLE_LINES: Final = 100
_LIKE_RECORD: Final = re.compile(rb'\{\s*"key"\s*:.*\}')
_LIKE_JSON: Final = re.compile(r'\s*(?:\{|\[\s*(?:[{\]]|\Z|\[\s*[{"\d]|(?:"[^"\n]*"|[\d.-]+)\s*(?:,|\]\s*\Z)))')
_LIKE_COMMENTED_JSON: Final = re.compile(r"(?ms)\s*/[/*].*?^[ \t]*[{\[]")
_LIKE_TOML: Final = re.compile(r"(?m)^[ \t]*\[.*\][ \t]*(?:#.*)?$")
_LIKE_VERSION: Final = re.compile(r"(?m)^[\w. \t-]*+=[ \t]*(\d+\.\d+0)[ \t]*(?:#.*)?$")  # as in `python = 3.10`
_LIKE_SHELL: Final = re.compile(r"(?m)^[ \t]*export[ \t]+\w+=")


def of_lines(lines: Iterator[bytes], asked: str | None) -> str | None:
    """Detect whether a file has one JSON record per line, so that it can be streamed. Returns its format if so, and
    otherwise None. `lines` yields the file's non-empty lines, of which this consumes the first few. Raises Refused if
    it is unclear whether the records are in base64."""
    first = next(lines, b"")
    if asked == "jsonl" or not first:
        return asked or "jsonl"
    if asked not in (None, *records.ENCODED):
        return None
    record = _object_in(first)
    # A first line that looks like a record but is invalid JSON still counts, so that the error names that line.
    if not records.is_record(record) and (record or not _LIKE_RECORD.fullmatch(first)):
        return None
    origin = records.origin_of(record)
    if asked or origin is None:
        return asked or "jsonl"
    sample = [record, *filter(None, map(_object_in, itertools.islice(lines, SAMPLE_LINES)))]
    return origin if records.is_encoded(origin, sample) else "jsonl"


def _object_in(line: bytes) -> dict[str, Any]:
    """The JSON object in `line`, or an empty one."""
    try:
        strict_json.check_count(line)
        found = json.loads(line.decode()) if line.startswith(b"{") else {}
    except ValueError, RecursionError, TooLarge:
        return {}
    return dict(found)


def read(saved: str, name: str, asked: str | None) -> Document:
    """Parse the whole file `name`, whose content is `saved`. That string has the file's original line endings, and
    surrogate escapes for bytes that are not UTF-8. Raises Refused if the file has the wrong encoding, if its
    format is unknown or ambiguous, or if it is invalid in that format."""
    text = saved.replace("\r\n", "\n").replace("\r", "\n")
    _refuse_binary(text)
    form = asked or ("json" if _LIKE_JSON.match(text) else _by_name(name))
    if form == "properties" or (form is None and name.lower().endswith(".properties") and not _is_misnamed(text)):
        return properties_files.read(text, is_guessed=asked is None)
    _refuse_other_bytes(text, "" if form else "add --format properties if it is a Java file, ")
    if form in ("json", *records.ENCODED):
        return json_files.read(text, asked)
    readers: dict[str, Callable[[], Document]] = {
        "env": lambda: env_files.read(text),
        "toml": lambda: toml_files.read(text),
        "csv": lambda: csv_files.read(saved),  # line ends within a cell belong to its value
    }
    if form is not None:
        return readers[form]()
    found = []
    for reader in readers.values():
        try:
            found.append(reader())
        except env_files.Disputed as error:  # TOML would accept the value, and keep its backslashes
            raise Refused(f"{error.message} If the file is TOML, add --format toml.", error.where) from None
        except Refused:
            continue
    for one, other in itertools.combinations(found, 2):
        _refuse_difference(one, other)
    if [document.form for document in found] == ["env"]:
        properties_files.check_lookalike(text, found[0])
    if [document.form for document in found] == ["toml"] and (version := _LIKE_VERSION.search(text)):
        raise Refused(
            f"The format is ambiguous. As TOML, {shortened(version[1])} is the number {float(version[1])}. As INI, "
            "which ddb does not read, it is text. Put it in quotes, or add --format toml.",
            text.count("\n", 0, version.start()) + 1,
        )
    if not found and _LIKE_COMMENTED_JSON.match(text):
        raise Refused(json_files.NO_COMMENTS, text.count("\n", 0, text.index("/")) + 1)
    # If every reader has refused the file, run the most likely one again to raise its error.
    return found[0] if found else readers[_likeliest(text)]()


def _by_name(name: str) -> str | None:
    """The format that a file name like app.toml, .env or .env.local suggests, or None. Raises Refused if ddb does not
    read that format."""
    file = PurePath(name).name.lower()
    ending = file.rpartition(".")[2] if "." in file else ""
    for form, endings in UNREAD.items():
        if ending in endings:
            raise Refused(
                f'ddb does not read {form} files (.{ending}). Convert the file to JSON like {{"city":"Oslo"}}. '
                "If it is really TOML or has only lines like CITY=Oslo, add --format toml or --format env."
            )
    return ENDINGS.get(ending, "env" if file.startswith(".env.") else None)


def _is_misnamed(text: str) -> bool:
    """Whether a .properties file is clearly a shell script, TOML or CSV. Its reader would accept any line."""
    text = "\n".join(line for _, line in properties_files.logical_lines(text))
    heading = csv_files.heading_of(text)
    is_csv = heading and not re.search("[=:]", heading.separator.join(heading.cells))
    return bool(is_csv or _LIKE_SHELL.search(text) or _LIKE_TOML.search(text))


def _refuse_binary(text: str) -> None:
    for beginning, advice in NO_TEXT.items():
        if text.startswith(beginning):
            raise Refused(f"This is not a text file. {advice}")
    if "\0" in text[:4]:
        raise Refused("This is either binary data or UTF-16 without a byte order mark. Save it as UTF-8.")


def _refuse_other_bytes(text: str, hint: str) -> None:
    if found := NOT_UTF8.search(text):
        raise Refused(
            f"The byte 0x{ord(found[0]) & 0xFF:X} is not UTF-8. Save the file as UTF-8 (in Excel: CSV UTF-8), "
            f"{hint}or convert it: iconv -f windows-1252 -t utf-8 FILE | ddb import -",
            text.count("\n", 0, found.start()) + 1,
        )


def _refuse_difference(one: Document, other: Document) -> None:
    """Raise Refused if two formats read a file differently."""
    for pair in itertools.zip_longest(one.entries, other.entries):
        first, second = (f"{shown(e.record['key'])} is {shown(e.record['value'])}" if e else "no key" for e in pair)
        if None in pair or pair[0].record != pair[1].record:
            raise Refused(
                f"The format is ambiguous. As {FORMATS[one.form]}, {first}. As {FORMATS[other.form]}, {second}. "
                f"Add --format {one.form} or --format {other.form}."
            )


def _likeliest(text: str) -> str:
    """Guess which format the user intended for a file that all readers refuse. Raises Refused if it resembles none."""
    if csv_files.heading_of(text):
        return "csv"
    if _LIKE_TOML.search(text):
        return "toml"
    first = next((line for line in text.split("\n") if line.strip()[:1] not in ("", "#")), "")
    if env_files.NAME.match(first):
        return "toml" if " = " in first else "env"
    raise Refused(
        f"ddb does not recognize a format with lines like {shown(first)}. It reads JSON like "
        '{"city":"Oslo"}, CSV with the header key,value, TOML, lines like CITY=Oslo, and the output of `ddb export`, '
        "`etcdctl get -w json` and `consul kv export`. For a Java .properties file, add --format properties."
    )
