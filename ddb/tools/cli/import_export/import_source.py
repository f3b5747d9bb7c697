"""The input of `ddb import`: a file in any format, as a series of lines like those of an export.

A file with a record in each line is read line by line, so it may have any length. Any other file is read and checked as
a whole first, and its entries then stand for the lines.

Invariants:
- A `Place` in a file of UTF-8 without a byte order mark is the one that 4.0.0 and 5.0.0 saved, so their imports resume.
- The checksum of an export does not depend on the encoding, the line ends or empty lines.
"""

from __future__ import annotations

import codecs
import itertools
import zlib
from collections.abc import Iterator
from typing import IO, Any, Final, NamedTuple

from ddb import wire
from ddb.errors import BadRequest, TooLarge
from ddb.state.commands import ENTRY_BYTES_MAX
from ddb.tools.cli.console import UsageError
from ddb.tools.cli.import_export import export_data
from ddb.tools.cli.import_export.export_data import LINE_BYTES_MAX, MARK
from ddb.tools.cli.import_export.import_formats import recognition
from ddb.tools.cli.import_export.import_formats.documents import Document, Entry, Refused, shown
from ddb.tools.cli.import_export.import_formats.records import Records
from ddb.util import text

WHOLE_BYTES_MAX: Final = 256 << 20  # of a file that must fit into the memory


class Place(NamedTuple):
    """A place in the input: after so many `bytes`, whose checksum is `crc`, and so many `lines`."""

    bytes: int = 0
    lines: int = 0
    crc: int = 0


class Source:
    """The keys in `stream`, with `into` before each. Errors call it `name`. `form` is its format, or None to find that
    out. Raises UsageError if the file is refused as a whole."""

    def __init__(self, stream: IO[bytes], name: str, into: str = "", form: str | None = None) -> None:
        self.into = into
        self.name = "standard input" if name == "-" else name
        self.place = Place()
        self._export = ExportCheck()
        self._document: Document | None = None
        self._lines = self._saved_lines(stream)
        try:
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
        """The format, for people."""
        return "a ddb export" if self._export.has_begun else recognition.FORMATS[self.form]

    @property
    def unit(self) -> str:
        """What `place.lines` counts."""
        return "line" if self._document is None else "key"

    @property
    def notes(self) -> list[str]:
        """The notes on things that are not stored as the file has them."""
        return (self._document or self._records).notes

    @property
    def lacks(self) -> str:
        """After the last line: what an export says is missing from it."""
        return f"{self.name} {fault}" if (fault := self._export.fault()) else ""

    def span(self, first: int, last: int) -> str:
        """Name the lines from `first` to `last`, for an error."""
        return f"{self.name}:{first}-{last}" if self._document is None else f"{self.name}, keys {first} to {last}"

    def skip(self, place: Place) -> None:
        """Skip what lies before `place`. Raises UsageError if it has another checksum."""
        while self.place.bytes < place.bytes and (line := self._next()) is not None:
            said = {}
            if line and not line.startswith(b'{"key":'):  # only the lines about the export itself matter
                try:
                    said = export_data.decoded(line)
                except BadRequest:
                    break
            self._export.add(line, said)
        if (self.place.bytes, self.place.crc) != (place.bytes, place.crc):
            raise UsageError(f"{self.name} differs from the input of the interrupted import.")

    def lines(self) -> Iterator[tuple[dict[str, Any], bytes]]:
        """Iterate over the lines about keys, decoded and as they are. Raises UsageError."""
        while (line := self._next()) is not None:
            if not line:
                continue
            try:
                said = export_data.decoded(line)
                is_remark = self._export.is_open and said.get(MARK, "export") != "export" and "key" not in said
                if not is_remark:  # an export may say things about itself that this version does not know
                    said = export_data.checked(self._records.plain(said), self.into)
            except (BadRequest, Refused) as error:
                raise self._error(error.message, self.place.lines) from None
            self._export.add(line, said)
            if "key" in said:
                decodes = self._document is None and self.form != "jsonl"  # escapes may be longer than base64
                yield said, wire.encode(said) if decodes else line

    def _next(self) -> bytes | None:
        """Move on by a line, and return its content. None at the end."""
        line = next(self._lines, None)
        if line is None:
            return None
        size, count, crc = self.place
        self.place = Place(size + len(line), count + 1, zlib.crc32(line, crc))
        return line if len(line) > LINE_BYTES_MAX else _bare(line)

    def _saved_lines(self, stream: IO[bytes]) -> Iterator[bytes]:
        """The lines of `stream` in UTF-8, with their own ends. One that is too long comes in pieces."""
        saved = text.stream(stream, "surrogateescape", keep_ends=True)
        try:
            while line := saved.readline(LINE_BYTES_MAX + 1):
                yield line.encode(errors="surrogateescape")
        except UnicodeDecodeError as error:
            raise self._error(f"This is not valid {error.encoding.upper()}. Was the file cut off?") from None

    def _format_of_lines(self, asked: str | None) -> str | None:
        """Look at the first lines, and put them back. Raises Refused."""
        taken = []

        def first_lines() -> Iterator[bytes]:
            for line in self._lines:
                taken.append(line)
                yield _bare(line)

        found = recognition.of_lines(filter(None, first_lines()), asked)
        self._lines = itertools.chain(taken, self._lines)
        return found

    def _whole(self) -> str:
        """All lines as one text. Raises Refused."""
        whole = bytearray()
        for line in self._lines:
            whole += line
            if len(whole) > WHOLE_BYTES_MAX:
                raise Refused(
                    f'A file of more than {WHOLE_BYTES_MAX >> 20} MiB must have lines like {{"key":"a","value":1}}. '
                    "Split it, or convert it. For etcd: jq -c '.kvs[]' FILE | ddb import -"
                )
        return whole.decode(errors="surrogateescape")

    def _line_of(self, entry: Entry) -> bytes:
        """The line that stands for `entry`. Raises UsageError if a node would refuse it."""
        try:
            line = wire.encode(entry.record) + b"\n"
            export_data.read(line, self.into)
            if len(line) > ENTRY_BYTES_MAX:
                raise TooLarge(f"The value is larger than {ENTRY_BYTES_MAX >> 20} MiB.")
        except (BadRequest, TooLarge) as error:
            message = error.message.replace("The line", "The entry")
            raise self._error(f"The key {shown(entry.record.get('key'))}: {message}", entry.line) from None
        return line

    def _error(self, message: str, line: int = 0) -> UsageError:
        return UsageError(f"{self.name}:{line}: {message}" if line else f"{self.name}: {message}")


def _bare(line: bytes) -> bytes:
    """`line` without blanks around it. In `cat one two`, a byte order mark may begin any line."""
    return line.removeprefix(codecs.BOM_UTF8).strip()


class ExportCheck:
    """Checks that an export is whole and unchanged. In `cat one two`, each one has its own checksum."""

    def __init__(self) -> None:
        self.has_begun = False
        self.is_open = False
        self._is_changed = False
        self._crc = 0

    def add(self, line: bytes, said: dict[str, Any]) -> None:
        """Take the next `line`, which is bare, and what it says."""
        mark = said.get(MARK) if export_data.is_about_export(said) else None
        if mark == "export":
            self.has_begun, self.is_open, self._crc = True, True, 0
        elif mark == "end":
            self.is_open = False
            self._is_changed |= said["crc32"] != self._crc
        if line:
            self._crc = zlib.crc32(b"\n", zlib.crc32(line, self._crc))

    def fault(self) -> str:
        """After the last line: what is wrong, as the rest of a sentence."""
        if self.is_open:
            return "is incomplete: its last line is missing, so the export was cut off."
        return "has changed since it was exported: its checksum does not match." if self._is_changed else ""
