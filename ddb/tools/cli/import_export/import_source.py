"""The input of `ddb import`: a file in any format, as a series of lines like those of an export.

A backup, or a file with one record per line, is streamed, so it may be of any size. Any other file is first parsed and
checked as a whole, and each of its entries is then turned into one line.

Invariants:
- The checksum of an export does not depend on the encoding, the line endings or empty lines.
- The lines and their checksum don't depend on the time, so an import can resume after some of its keys have expired.
"""

from __future__ import annotations

import codecs
import contextlib
import itertools
import math
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from ddb import strict_json
from ddb.errors import BadRequest, TooLarge
from ddb.protocol.commands import ENTRY_BYTES_MAX
from ddb.tools.cli.console import UsageError
from ddb.tools.cli.import_export import export_data
from ddb.tools.cli.import_export.export_data import LINE_BYTES_MAX, MARK
from ddb.tools.cli.import_export.import_formats import json_files, recognition
from ddb.tools.cli.import_export.import_formats.documents import Document, Entry, Refused, shown
from ddb.tools.cli.import_export.import_formats.records import ENCODED, EXPIRED, LEASED, TTL_MIN_S, Records
from ddb.tools.cli.keys.queue_items import is_delayed
from ddb.util import text
from ddb.util.plural import plural
from ddb.util.system import IS_UNIX, NEEDS_UNIX
lazy from ddb.tools.cli.import_export.import_formats.backup_files import Backup

SQLITE: Final = b"SQLite format 3\0"  # a backup begins with these bytes
UNTYPED: Final = ("env", "csv", "properties", *ENCODED)  # the formats whose values have no types
WHOLE_BYTES_MAX: Final = 256 << 20  # a larger file is refused, unless it has one record per line and can be streamed
ACCEPT: Final = "It may hold half of a transaction. To accept that, add --accept-inconsistent."
BLANK_BYTES_MAX: Final = 1 << 20  # of empty lines among the first ones, which stay in memory until the format is known


class Place(NamedTuple):
    """A position in the input: how many `bytes` and `lines` come before it, and the checksum `crc` of those bytes."""

    bytes: int = 0
    lines: int = 0
    crc: int = 0


class Source:
    """Reads the keys with `prefix` from `stream`, and prepends `into` to each. `name` is the file's name, and `form` is
    its format, or None to detect it. Raises UsageError if the file is refused as a whole."""

    def __init__(self, stream: IO[bytes], name: str, into: str = "", form: str | None = None, prefix: str = "") -> None:
        self.into = into
        self.prefix = prefix
        self.has_keys = False  # whether a key to import was found so far
        self.name = "standard input" if name == "-" else name
        self.place = Place()
        self.accepts_inconsistent = False  # whether an export may have a `fault` (ExportCheck)
        self.is_text = False  # whether the user has stated that type for the values that have none
        self._path = name if name != "-" and Path(name).is_file() else None
        self._export = ExportCheck()
        self._left_out: Counter[str] = Counter()  # the number of keys for each reason
        self._document: Document | None = None
        self._backup: Backup | None = None
        try:
            if form is None and is_backup(stream, name):
                self._backup = _open_backup(name)
                self._lines = self._backup.lines(prefix, self._left_out)
                self.form = "backup"
                self._records = Records("jsonl")
                return
            self._lines = self._saved_lines(stream)
            found = self._format_of_lines(form)
            if found is None:
                self._document = recognition.read(self._whole(), name, form)
        except Refused as error:
            raise self._error(error.message, error.where) from None
        if self._document is None:
            self.form = str(found)
            self._records = Records(self.form, is_guessed=form is None)
        else:
            self.form = self._document.form
            self._records = Records("jsonl")
            self._lines = iter([self._line_of(entry) for entry in self._document.entries])

    @property
    def description(self) -> str:
        """The name of the format, for the message at the end of the import."""
        if self._backup is not None:
            return self._backup.description
        return "a ddb export" if self._export.has_begun else recognition.FORMATS[self.form]

    @property
    def unit(self) -> str:
        """The word for what `place.lines` counts: "line" for a file with one record per line, and otherwise "key"."""
        return "key" if self._backup or self._document is not None else "line"

    @property
    def notes(self) -> list[str]:
        """Warnings about anything in the file that was left out or changed."""
        left_out = [f"Left out {plural(count, 'key')} {reason}." for reason, count in self._left_out.items()]
        return (self._document or self._records).notes + left_out

    @property
    def export_problem(self) -> str:
        """A message if the input is an export that is not a whole snapshot, and otherwise an empty string. Valid only
        after the last line has been read."""
        fault = "" if self.accepts_inconsistent else self._export.fault()
        return fault and f"{self.name} {fault} {ACCEPT}"

    @property
    def is_scan(self) -> bool:
        """Whether the input comes from `ddb scan -o csv`, which prints no TTLs."""
        return self._document is not None and self._document.is_scan

    @property
    def has_lost_types(self) -> bool:
        """Whether the input is a scan of 5.9.0 or earlier, which printed no types."""
        return self.is_scan and self._document is not None and not any(one.has_type for one in self._document.entries)

    @property
    def untyped(self) -> dict[str, str] | None:
        """By their keys in the cluster, the values that are text without a stated type. None if the file is streamed
        and all its text is like that."""
        if self.is_text or self.form not in UNTYPED:
            return {}
        if self._document is None:
            return None
        records = (one.record for one in self._document.entries if not one.has_type and "leased" not in one.record)
        texts = (one for one in records if type(one.get("value")) is str and one["key"].startswith(self.prefix))
        return {self.into + one["key"]: one["value"] for one in texts}

    def span(self, first: int, last: int) -> str:
        """Describe a part of the input for an error message, such as `all.jsonl:1-1000`."""
        return f"{self.name}:{first}-{last}" if self.unit == "line" else f"{self.name}, keys {first} to {last}"

    def _expect_consistent(self) -> None:
        """Read the whole file once, if it can be read twice. Raises UsageError if it has an `export_problem`."""
        path, self._path = self._path, None
        if path is None or self.accepts_inconsistent:
            return
        with open(path, "rb") as stream:
            ahead = Source(stream, path, form=self.form)
            while (line := ahead._next()) is not None:
                record = {}
                if not line.startswith(b'{"key":'):  # decode only the export's metadata lines, for speed
                    with contextlib.suppress(BadRequest):
                        record = export_data.decoded(line)
                ahead._export.add(line, record)
        if ahead.export_problem:
            raise UsageError(ahead.export_problem)

    def lines(self, until: float = math.inf) -> Iterator[tuple[dict[str, Any], bytes]]:
        """Yield each line that has a key with `prefix`, both decoded and as bytes, up to the byte `until`. Raises
        UsageError, with the line's number, at the first invalid line."""
        while self.place.bytes < until and (line := self._next()) is not None:
            if not line:
                continue
            try:
                if self._document is None:
                    record = export_data.decoded(line)
                else:
                    record = dict(self._document.entries[self.place.lines - 1].record)
                # An export from a newer version may have unknown metadata lines, which are skipped.
                is_unknown_metadata = (
                    self._export.is_open and record.get(MARK, "export") != "export" and "key" not in record
                )
                if not is_unknown_metadata:
                    record = export_data.checked(self._records.plain(record), self.into)
            except (BadRequest, Refused) as error:
                has_comment = json_files.has_comment(line.decode(errors="replace"))
                raise self._error(json_files.NO_COMMENTS if has_comment else error.message, self.place.lines) from None
            self._export.add(line, record)
            if self._path and self._export.has_begun:
                self._expect_consistent()
            if "key" in record and record["key"].startswith(self.prefix, len(self.into)) and self._keeps(record):
                self.has_keys = True
                # The caller sizes its batches by the line. A value that was decoded from base64 may be longer as JSON,
                # so encode the record again.
                decodes = self._document is None and self.form in ENCODED
                yield record, strict_json.encode(record) if decodes else line

    def _keeps(self, record: dict[str, Any]) -> bool:
        """Whether `record` is to be imported. If so, this shortens its `ttl` to the time that is left now."""
        if "leased" in record:  # without its lease, the key would stay forever
            self._left_out[LEASED] += 1
            return False
        if "expires_at" in record:
            now, key = time.time(), record["key"]
            if record["expires_at"] <= now and not (is_delayed(key) or is_delayed(key.removeprefix(self.into))):
                self._left_out[EXPIRED] += 1
                return False
            # If this host's clock is behind the writer's, the file's `ttl` is the limit.
            if record["expires_at"] < now + record["ttl"]:
                record["ttl"] = max(round(max(record["expires_at"], now) - now, 3), TTL_MIN_S)
        return True

    def _next(self) -> bytes | None:
        """Read the next line, advance `place`, and return the line without surrounding whitespace. None at the end."""
        line = next(self._lines, None)
        if line is None:
            return None
        size, count, crc = self.place
        self.place = Place(size + len(line), count + 1, zlib.crc32(line, crc))
        return line if len(line) > LINE_BYTES_MAX else _bare(line)

    def _saved_lines(self, stream: IO[bytes]) -> Iterator[bytes]:
        """Yield the lines of `stream` as UTF-8, with their original endings. An overlong line is yielded in pieces."""
        saved = text.stream(stream, "surrogateescape", keep_ends=True)
        try:
            while line := saved.readline(LINE_BYTES_MAX + 1):
                yield line.encode(errors="surrogateescape")
        except UnicodeDecodeError as error:
            raise self._error(f"This is not valid {error.encoding.upper()}. Was the file cut off?") from None

    def _format_of_lines(self, asked: str | None) -> str | None:
        """Return the format if the file has one record per line, and otherwise None. The lines that this reads are put
        back into `_lines`. Raises Refused if it is unclear whether the records are in base64."""
        taken = []

        def first_lines() -> Iterator[bytes]:
            blank_bytes = 0
            for line in self._lines:
                taken.append(line)
                if bare := _bare(line):
                    yield bare
                elif (blank_bytes := blank_bytes + len(line)) > BLANK_BYTES_MAX:
                    raise Refused(f"The input starts with more than {BLANK_BYTES_MAX >> 20} MiB of empty lines.")

        found = recognition.of_lines(first_lines(), asked)
        self._lines = itertools.chain(taken, self._lines)
        return found

    def _whole(self) -> str:
        """Read all lines into one string. Raises Refused if they exceed WHOLE_BYTES_MAX."""
        whole = bytearray()
        for line in self._lines:
            whole += line
            if len(whole) > WHOLE_BYTES_MAX:
                raise Refused(
                    f'A file of more than {WHOLE_BYTES_MAX >> 20} MiB must have lines like {{"key":"a","value":1}}. '
                    "Split or convert it. For etcd: jq -c '.kvs[]' FILE | ddb import -"
                )
        return whole.decode(errors="surrogateescape")

    def _line_of(self, entry: Entry) -> bytes:
        """Encode `entry` as a line of an export. Raises UsageError if a node would refuse it."""
        try:
            line = strict_json.encode(entry.record)
            export_data.read(line, self.into)
            if len(line) >= ENTRY_BYTES_MAX:
                raise TooLarge(f"The value is larger than {ENTRY_BYTES_MAX >> 20} MiB.")
        except (BadRequest, TooLarge) as error:
            message = error.message.replace("The line", "The entry")
            raise self._error(f"The key {shown(entry.record.get('key'))}: {message}", entry.line) from None
        return line + b"\n"

    def _error(self, message: str, line: int = 0) -> UsageError:
        return UsageError(f"{self.name}:{line}: {message}" if line else f"{self.name}: {message}")


def is_backup(stream: IO[bytes], name: str) -> bool:
    """Whether `stream`, the unread file `name`, begins like a backup. SQLite opens files by name, and can't read a
    pipe."""
    if name == "-" or not stream.seekable():
        return False
    start = stream.tell()
    beginning = stream.read(len(SQLITE))
    stream.seek(start)
    return beginning == SQLITE


def _open_backup(name: str) -> Backup:
    if not IS_UNIX:
        raise Refused(f"Reading a backup {NEEDS_UNIX}.")
    return Backup(Path(name))


def _bare(line: bytes) -> bytes:
    """Strip whitespace and a byte order mark from `line`. If files were joined with `cat`, any line may have such a
    mark."""
    return line.removeprefix(codecs.BOM_UTF8).strip()


class ExportCheck:
    """Checks that an export is complete, unchanged and consistent. If several exports were joined with `cat`, each is
    checked against its own checksum."""

    def __init__(self) -> None:
        self.has_begun = False
        self.is_open = False
        self._is_inconsistent = False  # only exports of 5.9.0 and earlier say so
        self._is_changed = False
        self._crc = 0

    def add(self, line: bytes, record: dict[str, Any]) -> None:
        """Add the next `line` to the checksum. It must be stripped (`_bare`), and `record` is its decoded form."""
        mark = record.get(MARK) if export_data.is_about_export(record) else None
        if mark == "export":
            self.has_begun, self.is_open, self._crc = True, True, 0
        elif mark == "end":
            self.is_open = False
            self._is_inconsistent |= record.get("consistent") is False
            self._is_changed |= record["crc32"] != self._crc
        if line:
            self._crc = zlib.crc32(b"\n", zlib.crc32(line, self._crc))

    def fault(self) -> str:
        """After the last line, describe what is wrong in words that follow the file's name. Empty if nothing is."""
        if self.is_open:
            return "is incomplete: its last line is missing, so the export was truncated."
        if self._is_inconsistent:
            return "is not a consistent snapshot."
        return "has changed since it was exported: its checksum does not match." if self._is_changed else ""
