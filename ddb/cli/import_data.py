"""`ddb import`: store the lines of an export (export_data.py), from a file or from standard input.

A batch whose answer is lost is repeated under the same number of a session, so it is done once. The session of an
interrupted import is closed before the import resumes, so a late batch can't undo a later line.

Invariants:
- In the end, every key is as its last line says.
- FILE.import has the length and checksum of what is stored. The same command resumes after that.
- If a line is wrong, the error names it, and all lines before it are stored.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from ddb.cli.arguments import QUIET, TIMEOUT_S, Argument, command, utf8
from ddb.cli.console import ERROR, OK, UsageError, complain
from ddb.cli.export_data import LINE_BYTES_MAX, MARK, read
from ddb.cli.progress import Progress, Show, insist, weight
from ddb.client.client import Client
from ddb.errors import BadRequest, DdbError, TooLarge

BATCH_OPS: Final = 1000
BATCH_BYTES: Final = 1 << 20
SAVED_EVERY_S: Final = 0.5
SESSION_IDLE_S: Final = 600.0  # the nodes forget a session after an hour


class Place(NamedTuple):
    """A place in the input: after so many `bytes`, whose checksum is `crc`, and so many `lines`. It is `joined` if it
    lies in the second export of `cat one two`, whose checksum begins anew.
    """

    bytes: int = 0
    lines: int = 0
    crc: int = 0
    joined: bool = False


@command(
    Argument("FILE", "the file to read; - is standard input"),
    Argument("--into TEXT", "put TEXT before every key", utf8, ""),
    Argument("--state PATH", "keep the progress in this file (FILE.import)", Path),
    Argument("--restart", "begin anew instead of resuming"),
    QUIET,
    examples=("ddb import all.jsonl", "gunzip < user.gz | ddb import - --into old/"),
    json=False,
    timeout_s=30.0,
)
def import_(client: Client, args: argparse.Namespace) -> int:
    """Store keys and values from a file.

    If it is interrupted, run the same command again to resume. FILE may come from `ddb export`, or be any lines
    like {"key":"city","value":"Oslo"}. Other keys in the database remain. If a line is wrong, the import names it and
    stops; the lines before it are stored. The progress is in FILE.import until the import is complete. An import from
    standard input can only resume with --state.
    """
    state = args.state or (None if args.file == "-" else Path(f"{args.file}.import"))
    with contextlib.ExitStack() as stack:
        stream = sys.stdin.buffer if args.file == "-" else stack.enter_context(open(args.file, "rb"))
        progress = stack.enter_context(Progress(sys.stderr))
        source = Source(stream, args.file, args.into)
        work = stack.enter_context(Importer(client, source, state, args.timeout, progress.show, args.restart))
        work.run()
    if not args.quiet:
        complain(f"{work.written:,} keys written in {time.monotonic() - work.began_s:.1f} s.")
    if source.lacks:
        complain(source.lacks)
    return ERROR if source.lacks else OK


class Source:
    """The lines of `stream`, with `into` before each key. Errors call it `name`."""

    def __init__(self, stream: BinaryIO, name: str, into: str = "") -> None:
        self.into = into
        self._stream = stream
        self.name = "standard input" if name == "-" else name
        self.place = Place()
        self.lacks = ""  # what the export says is missing from it
        self._is_export = False
        self._has_ended = False

    def skip(self, place: Place) -> None:
        """Skip what lies before `place`. Raises UsageError if it has another checksum."""
        crc, left, beginning = 0, place.bytes, b""
        while left and (data := self._stream.read(min(left, 1 << 20))):
            beginning = beginning or data[:64]
            crc = zlib.crc32(data, crc)
            left -= len(data)
        if left or crc != place.crc:
            raise UsageError(f"{self.name} is not what was being imported when an import was interrupted.")
        self._is_export = beginning.startswith(b'{"ddb":"export"')
        self.place = place

    def lines(self) -> Iterator[tuple[dict[str, Any], int]]:
        """Iterate over the decoded lines about keys, and how much of a batch each takes. Raises UsageError."""
        for line in iter(lambda: self._stream.readline(LINE_BYTES_MAX + 1), b""):
            size, count, crc, joined = self.place
            self.place = Place(size + len(line), count + 1, zlib.crc32(line, crc), joined)
            if not line.strip():
                continue
            try:
                said = read(line, self.into)
            except BadRequest as error:
                raise UsageError(f"{self.name}:{count + 1}: {error.message}") from None
            if "key" in said:
                yield said, weight(line, BATCH_BYTES)
            elif said[MARK] == "export":
                self._is_export, self._has_ended = True, False
                self.place = self.place._replace(joined=size > 0)
            elif said[MARK] == "end":
                self._has_ended = True
                if said.get("crc32") != crc and not joined:
                    self.lacks = f"{self.name} has been changed since it was written: its checksum is another one."
        if self._is_export and not self._has_ended:
            self.lacks = f"{self.name} is not whole: its end is missing, so it was cut off while it was written."


class Importer:
    """An import of `source`. The file `state`, if any, keeps the progress. Each batch may take `patience_s`. With
    `restart`, it begins at the first line whatever was done before.
    """

    def __init__(
        self, client: Client, source: Source, state: Path | None, patience_s: float, show: Show, restart: bool = False
    ) -> None:
        self.written = 0
        self.began_s = time.monotonic()
        self._client = client
        self._source = source
        self._state = state
        self._patience_s = patience_s
        self._show = show
        self._restart = restart
        self._of = {"cluster": str(client.status().get("cluster")), "into": source.into}
        self._done = Place()
        self._saved_s = 0.0
        self._session = self._number = 0
        self._used_s = float("-inf")

    def __enter__(self) -> Importer:
        former = self._resume()
        self._open_session()
        if former is not None:
            self._call({"op": "session_close", "client": former})
        return self

    def __exit__(self, *_: object) -> None:
        self._save()
        with contextlib.suppress(DdbError):
            self._client.call({"op": "session_close", "client": self._session}, timeout_s=1.0)

    def run(self) -> None:
        """Import everything. Raises DdbError and OSError; the progress is kept."""
        ops: list[dict[str, Any]] = []
        size, first = 0, self._done.lines + 1
        lines = self._source.lines()
        while True:
            before = self._source.place
            try:
                said, more = next(lines, (None, 0))
            except UsageError:
                self._write(ops, first, before)
                raise
            if said is None or len(ops) == BATCH_OPS or (ops and size + more > BATCH_BYTES):
                self._write(ops, first, before)
                ops, size, first = [], 0, before.lines + 1
            if said is None:
                break
            op = {"op": "put" if "value" in said else "delete", "key": said["key"]}
            ops.append({**op, "value": said["value"]} if "value" in said else op)
            size += more
        if self._state is not None:
            self._state.unlink(missing_ok=True)
            self._state = None

    def _write(self, ops: list[dict[str, Any]], first: int, behind: Place) -> None:
        """Store the lines from `first` to `behind`."""
        if ops:
            if time.monotonic() - self._used_s > SESSION_IDLE_S:  # the input was silent for long
                self._open_session()
            self._number += 1
            request = {"op": "batch", "ops": ops} if len(ops) > 1 else ops[0]  # a value may be as large as a request
            try:
                self._call({**request, "client": self._session, "seq": self._number})
            except (BadRequest, TooLarge) as error:
                raise UsageError(f"{self._source.name}:{first}-{behind.lines}: {error.message}") from None
        self.written += len(ops)
        self._done = behind
        if time.monotonic() - self._saved_s > SAVED_EVERY_S:
            self._save()
        rate = self.written / max(time.monotonic() - self.began_s, 1e-9)
        self._show(f"{behind.lines:,} lines, {behind.bytes >> 20:,} MiB, {rate:,.0f} keys/s")

    def _call(self, request: dict[str, Any]) -> dict[str, Any]:
        """Send a request until it is done. A cluster that is away from the beginning is an error."""
        patience_s = self._patience_s if self.written else min(self._patience_s, TIMEOUT_S)
        reply = insist(self._client, request, patience_s, self._show)
        self._used_s = time.monotonic()
        return reply

    def _open_session(self) -> None:
        self._session, self._number = self._call({"op": "session_open"})["client"], 0

    def _resume(self) -> int | None:
        """Go on where an import into this cluster was interrupted. Returns its session."""
        try:
            kept = json.loads(self._state.read_bytes()) if self._state else {}
            if {name: kept[name] for name in self._of} != self._of:
                return None
            place = Place(kept["bytes"], kept["lines"], kept["crc"], kept.get("joined", False))
            session = int(kept["session"])
        except (FileNotFoundError, ValueError, KeyError, TypeError):
            return None
        if self._restart:
            return session
        try:
            self._source.skip(place)
        except UsageError as error:
            raise UsageError(f"{error.message} To begin anew, add --restart.") from None
        self._done = place
        if place.lines:
            complain(f"Resuming after line {place.lines:,}.")
        return session

    def _save(self) -> None:
        """Keep the progress, unless the import is complete."""
        if self._state is None:
            return
        self._saved_s = time.monotonic()
        beside = self._state.with_name(f"{self._state.name}.new")
        kept = {**self._of, **self._done._asdict(), "session": self._session}
        try:
            beside.write_text(json.dumps(kept), encoding="utf-8")
            os.replace(beside, self._state)
        except OSError as error:
            complain(f"Can't write the progress to {self._state} ({error.strerror}). Name another file with --state.")
            self._state = None
