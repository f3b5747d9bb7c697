"""`ddb export`: write a range of keys to a file or to standard output, in the format that `ddb import` reads.

Invariants:
- Only one page of keys is in memory at a time.
- FILE appears when it is complete and on disk. Until then it is FILE.part, from which the same command resumes.
- The changes made during the export are appended, so that it is a consistent snapshot. They are fetched after each
  page, because the nodes' history is short. If some are gone even then, the export fails, and gets no last line.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import importlib
import math
import os
import shlex
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Final

from ddb import strict_json
from ddb.client.generated.client import Client
from ddb.client.recipe_keys import is_held, value_to_copy
from ddb.client.requests import next_page
from ddb.errors import BadRequest, Compacted, DdbError, TooLarge
from ddb.protocol.commands import KEY_BYTES_MAX
from ddb.tools.cli import calls, streams
from ddb.tools.cli.arguments import END, QUIET, START, Argument, command, key_range, utf8
from ddb.tools.cli.console import OK, UsageError, complain, new_file
from ddb.tools.cli.keys.changes import ask_about_the_past, history_pages
from ddb.tools.cli.keys.leased_keys import leased_among
from ddb.tools.cli.keys.queue_items import is_delayed
from ddb.tools.cli.progress import Progress, Show, insist
from ddb.util.plural import plural
from ddb.util.system import IS_UNIX
from ddb.util.terminal import escaped

PAGE_ITEMS: Final = 2000
CHUNK_BYTES: Final = 1 << 20
VERSION: Final = 1
LINE_BYTES_MAX: Final = 64 << 20
MARK: Final = "ddb"  # lines with this field describe the export itself, and hold no key
# The kinds of such lines: the value of MARK, and one more field that a line of this kind must have.
MARKS: Final = (("export", "version"), ("changes", "to"), ("end", "crc32"))
MISLEADING_SUFFIXES: Final = {
    ".csv .tsv .xls .xlsx": "For a table, use `ddb scan -o csv`.",
    ".db .sqlite .sqlite3 .backup .snapshot": "To create a file for `ddb restore`, use `ddb backup`.",
    ".gz .tgz .bz2 .xz .zst .zip": "To compress it, use a pipe: ddb export - | gzip > FILE",
    ".json": "For a single JSON document, use `ddb scan --json`.",
    ".toml .yaml .yml .env .ini .xml .sql .tar": "The usual extension is .jsonl.",
}
"""Names of files that promise another format, each with advice. Scripts use such names, so they get only a warning."""


@command(
    Argument("FILE", "the file to write, or - for standard output"),
    Argument("--prefix PREFIX", "only keys with this prefix", utf8),
    Argument(START.usage, START.help, utf8),  # unlike in a listing, these must not be empty
    Argument(END.usage, END.help, utf8),
    Argument("--force", "replace FILE if it exists, or write into a pipe or device"),
    Argument("--restart", "start over instead of resuming"),
    QUIET,
    examples=("ddb export all.jsonl", "ddb export - --prefix user/ | gzip > user.gz"),
    json=False,
    timeout_s=30.0,
)
def export(client: Client, args: argparse.Namespace) -> int:
    """Export keys and values to a file.

    Each line is a JSON object {"key":…,"value":…}, except for the first and last, which describe the export. The export
    is a consistent snapshot: changes made while it runs are appended, and `ddb import` replays them. Expiring keys have
    their remaining seconds in "ttl", and their end in "expires_at" (Unix time). Locks and leased keys are skipped.

    Only you can read the file. If interrupted, run the same command again to resume.
    """
    if args.file.endswith(("/", ":")):
        raise UsageError(
            f"{args.file} looks like a prefix or a directory, but FILE must name the file to write. To export the keys "
            f"with that prefix, run: ddb export keys.jsonl --prefix {shlex.quote(args.file)}"
        )
    stream = streams.open_output(args.file, args.force) if streams.is_stream(args.file) else contextlib.nullcontext()
    with stream as out, Progress(sys.stderr) as progress:
        work = Exporter(client, key_range(args), args.timeout, progress.show)
        summary = work.to_stream(out) if out else _to_file(work, new_file(args), args.restart)
    if not args.quiet:
        complain(summary)
    _, dot, ending = Path(args.file).name.lower().rpartition(".")
    for suffixes, advice in MISLEADING_SUFFIXES.items():
        if dot + ending in suffixes.split() and not args.quiet:
            complain(f"Despite its name, {args.file} holds JSON Lines, which `ddb import` reads. {advice}")
    return OK


def _to_file(work: Exporter, target: Path, restart: bool) -> str:
    """Write the export to FILE.part, and rename that to `target` when it is complete. Returns a summary for the
    user."""
    part = target.with_name(f"{target.name}.part")
    if part.is_symlink() or (IS_UNIX and part.exists() and part.stat().st_uid != os.geteuid()):
        raise UsageError(f"{part} is a link or belongs to another user, who could read the export. Remove it first.")
    with open(part, "a+b", opener=lambda path, flags: os.open(path, flags, 0o600)) as out:
        if not _lock(out):
            raise UsageError(f"Another export is writing to {part}.")
        part.chmod(0o600)  # the file may have existed already
        if restart:
            out.truncate(0)
        elif work.resume(out):
            complain(f"Resuming {part} after {plural(work.sums.keys, 'key')}. To start over, add --restart.")
        summary = work.to_stream(out)
        os.fsync(out.fileno())
    part.replace(target)
    _sync_directory(target.parent)
    return summary


def _lock(file: BinaryIO) -> bool:
    """Lock `file` until it is closed. Returns False if another process has locked it."""
    try:
        with contextlib.suppress(ImportError):
            import fcntl

            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        with contextlib.suppress(ImportError):
            windows = importlib.import_module("msvcrt")
            file.seek(0)  # msvcrt locks bytes from the current position on
            windows.locking(file.fileno(), windows.LK_NBLCK, 1)
    except BlockingIOError, PermissionError:
        return False
    return True


def _sync_directory(path: Path) -> None:
    """Make the names in a directory durable. Windows has no call for that."""
    try:
        import fcntl  # noqa: F401
    except ImportError:
        return
    from ddb.storage.disk import Disk, fsync_directory

    fsync_directory(Disk(), path)


class Exporter:
    """Exports a range of keys. `keys` has the fields of a scan request: `prefix`, or `start` and `end`. If the cluster
    does not answer, each page is retried for `patience_s`."""

    def __init__(self, client: Client, keys: dict[str, str], patience_s: float, show: Show) -> None:
        self.sums = Sums()
        self._client = client
        self._range = keys
        self._patience_s = patience_s
        self._show = show
        self._cluster = str(client.status().get("cluster"))
        self._from_rev = 0  # the revision at which the first page was read
        self._last_key: str | None = None

    def to_stream(self, out: BinaryIO) -> str:
        """Write the export to `out`, or only the rest of it after `resume`. Returns a summary for the user.

        Raises a DdbError if the cluster refuses a request or stays unreachable, and OSError if `out` can't be written.
        """
        sums, began_at, before = self.sums, time.monotonic(), self.sums.keys
        rev, left_out = self._from_rev, 0
        with tempfile.SpooledTemporaryFile(CHUNK_BYTES) as changes:
            for page in self._pages():
                read_at, leased = time.time(), self._leased(page["items"])
                items = [item for item in page["items"] if not (item["key"] in leased or is_held(item["key"]))]
                left_out += len(page["items"]) - len(items)
                if self._from_rev:
                    changes.writelines(self._changes(rev, page["rev"]))
                else:
                    self._from_rev = page["rev"]
                    about = {"version": VERSION, "cluster": self._cluster, "from": page["rev"], "range": self._range}
                    self._write(out, [_line({MARK: "export", **about})], about_keys=False)
                rev = page["rev"]
                self._write(out, [_copied(item, read_at) for item in items])
                rate = (sums.keys - before) / max(time.monotonic() - began_at, 1e-9)
                self._show(f"{plural(sums.keys, 'key')}, {sums.size_bytes >> 20:,} MiB, {rate:,.0f} keys/s")
            if changes.tell():
                self._write(out, [_line({MARK: "changes", "to": rev})], about_keys=False)
                sums.in_changes = True
            changes.seek(0)
            while lines := changes.readlines(CHUNK_BYTES):
                self._write(out, lines)
        counted = {"keys": sums.keys, "changes": sums.changes, "crc32": sums.crc, "sha256": sums.pages.hexdigest()}
        self._write(out, [_line({MARK: "end", "rev": rev, "consistent": True, **counted})], about_keys=False)
        summary = plural(sums.keys, "key")
        if sums.changes:
            summary += f" and {plural(sums.changes, 'concurrent change')}"
        summary += f", as of revision {rev}; sha256 {sums.pages.hexdigest()}."
        if left_out:
            summary += f" Left out {plural(left_out, 'key')} that belonged to a lock or a lease."
        return summary

    def _leased(self, entries: list[dict[str, Any]]) -> set[str]:
        """The keys of those items or changes that have a lease now."""
        return leased_among(self._client, [one["key"] for one in entries if "value" in one and "ttl" not in one])

    def _write(self, out: BinaryIO, lines: list[bytes], about_keys: bool = True) -> None:
        if out.isatty():  # escape first, so that the checksum fits what a program captures from the terminal
            lines = [escaped(line[:-1].decode()).encode() + b"\n" for line in lines]
        self.sums.add(lines, about_keys)
        out.write(b"".join(lines))
        out.flush()  # so that an export that is killed resumes after its last page

    def _pages(self) -> Iterator[dict[str, Any]]:
        request: dict[str, Any] = {"op": "scan", **self._range, "limit": PAGE_ITEMS}
        if self._last_key is not None:
            request = next_page(request, self._last_key)
        return calls.pages(lambda one: insist(self._client, one, self._patience_s, self._show), request)

    def _changes(self, after: int, upto: int) -> Iterator[bytes]:
        """The lines for the changes after the revision `after`, up to `upto`. Raises a DdbError if they are gone."""
        if upto == after:
            return
        if upto < after:
            raise DdbError(f"The export failed, because the cluster went back from revision {after} to {upto}.")
        fields = {"prefix": self._range.get("prefix", ""), "from": after + 1, "to": upto, "previous": True}
        try:
            for page in history_pages(self._client, fields, timeout_s=self._patience_s):
                changes = [change for change in page["changes"] if self._has(change["key"])]
                read_at, leased = time.time(), self._leased(changes)
                for change in changes:
                    is_leased = change["key"] in leased and "ttl" not in change
                    if "value" not in change or _ends_earlier(change, is_leased):
                        yield deleted(change["key"])
                    if "value" in change and not is_leased:
                        yield _copied(change, read_at)
        except Compacted as error:
            raise DdbError(
                "The export failed, because the nodes no longer have the changes that were made while it ran, so it "
                "can't be a consistent snapshot. Try again, write to a faster destination, or use `ddb backup`."
            ) from error

    def _has(self, key: str) -> bool:
        """Whether a change of `key` belongs in the export. A history request can filter only by prefix, so --start and
        --end are applied here."""
        end = self._range.get("end")
        return self._range.get("start", "") <= key and (end is None or key < end) and not is_held(key)

    def resume(self, file: BinaryIO) -> bool:
        """Prepare to continue the interrupted export in `file`, and cut off whatever follows its last complete key.

        Returns False and empties `file` if that is not possible: if it is no export of the same keys and cluster, or if
        the nodes no longer have the changes since it began.
        """
        file.seek(0)
        head = file.readline(LINE_BYTES_MAX)
        try:
            about = read(head) if head.endswith(b"\n") else {}
        except BadRequest:
            about = {}
        if (about.get(MARK), about.get("cluster"), about.get("range")) != ("export", self._cluster, self._range):
            file.truncate(0)
            return False
        prefix = self._range.get("prefix", "")
        try:
            ask_about_the_past(self._client, {"op": "history", "prefix": prefix, "from": about["from"] + 1, "limit": 1})
        except Compacted, BadRequest:
            complain("The interrupted export is too old to resume. Starting over.")
            file.truncate(0)
            return False
        self._from_rev = int(about["from"])
        self.sums.add([head], about_keys=False)
        last = b""
        for line in iter(lambda: file.readline(LINE_BYTES_MAX), b""):
            # Stop at a half-written line, or where the keys end. The changes and the end line will be written anew.
            if not line.endswith(b"\n") or not line.startswith(b'{"key":'):
                break
            self.sums.add([line])
            last = line
        self._last_key = read(last)["key"] if last else None
        file.truncate(self.sums.size_bytes)
        file.seek(0, os.SEEK_END)
        return True


def _line(value: dict[str, Any]) -> bytes:
    return strict_json.encode(value) + b"\n"


@dataclass(slots=True)
class Sums:
    """The counts and checksums of an export's lines so far. `crc` covers all lines. `pages` is the SHA-256 of the
    scanned keys alone, without the metadata and the appended changes."""

    keys: int = 0
    changes: int = 0
    size_bytes: int = 0
    crc: int = 0
    in_changes: bool = False
    pages: Any = field(default_factory=hashlib.sha256, repr=False)

    def add(self, lines: list[bytes], about_keys: bool = True) -> None:
        """Add complete `lines` to the sums. Pass `about_keys=False` for metadata lines, which count only towards
        `size_bytes` and `crc`."""
        text = b"".join(lines)
        self.size_bytes += len(text)
        self.crc = zlib.crc32(text, self.crc)
        if not about_keys:
            return
        if self.in_changes:
            self.changes += len(lines)
        else:
            self.keys += len(lines)
            self.pages.update(text)


def _ends_earlier(change: dict[str, Any], is_leased: bool) -> bool:
    """Whether the put `change` may be gone while the value that it replaced is still valid. An import would skip the
    put then, so the export must delete the older value."""
    previous = change.get("previous", {})
    if previous is None or previous.get("leased") or is_delayed(change["key"]):
        return False
    return is_leased or bool(change.get("ttl", math.inf) < previous.get("ttl", math.inf))


def _copied(item: dict[str, Any], read_at: float) -> bytes:
    """The line for an item of a scan, or for a put in the history."""
    return put(item["key"], value_to_copy(item), item.get("ttl"), read_at)


def put(key: str, value: Any, ttl_s: float | None = None, read_at: float | None = None) -> bytes:
    """The line of an export that sets `key` to `value`. If the key expires, it had `ttl_s` left at the Unix time
    `read_at`. Each line has its own time, so that it stays right if the export is resumed, filtered or joined."""
    ttl = b"" if ttl_s is None else b',"ttl":%r' % ttl_s
    if ttl_s is not None and read_at is not None:
        ttl += b',"expires_at":%r' % round(read_at + ttl_s, 3)
    return b'{"key":%b,"value":%b%b}\n' % (strict_json.encode_string(key), strict_json.encode(value), ttl)


def deleted(key: str) -> bytes:
    """The line of an export that records the deletion of `key`."""
    return b'{"key":%b,"deleted":true}\n' % strict_json.encode_string(key)


def read(line: bytes, into: str = "") -> dict[str, Any]:
    """Decode a line of an export, and prepend `into` to its key. Raises BadRequest if `decoded` or `checked` refuses
    the line."""
    return checked(decoded(line), into)


def decoded(line: bytes) -> dict[str, Any]:
    """Parse a line of an export. Raises BadRequest if it is no JSON object, or is longer than LINE_BYTES_MAX."""
    if len(line) > LINE_BYTES_MAX:
        raise BadRequest(f"The line is longer than {LINE_BYTES_MAX >> 20} MiB.")
    try:
        record = strict_json.decode_value(line, strict_json.EXACT)
    except (BadRequest, TooLarge) as error:
        raise BadRequest(error.message.replace("The message", "The line")) from None
    if not isinstance(record, dict):
        raise BadRequest("The line is not a JSON object.")
    return record


def is_about_export(record: dict[str, Any]) -> bool:
    """Whether a decoded line is metadata of the export, such as its first or last line, and holds no key."""
    return "key" not in record and any(record.get(MARK) == mark and name in record for mark, name in MARKS)


def checked(record: dict[str, Any], into: str = "") -> dict[str, Any]:
    """Prepend `into` to the key of a decoded line, and return the line.

    Raises BadRequest if the key is missing or too long, if the line has both or neither of "value" and "deleted", or if
    it begins an export of an unknown version.
    """
    if is_about_export(record):
        if record[MARK] == "export" and record.get("version") != VERSION:
            raise BadRequest(
                f"The line is from an export of version {record.get('version')!r}, which this release can't read."
            )
        return record
    key = record.get("key")
    if not isinstance(key, str) or not key:
        raise BadRequest(
            'The line has no "key", or the key is empty. Expected a line like {"key":"city","value":"Oslo"}.'
        )
    record["key"] = key = into + key
    if len(key) > KEY_BYTES_MAX // 4 and len(key.encode()) > KEY_BYTES_MAX:
        raise BadRequest(f"The line has a key of more than {KEY_BYTES_MAX:,} bytes{', with --into' if into else ''}.")
    if ("value" in record) == (record.get("deleted") is True):
        raise BadRequest('The line must have either "value" or "deleted":true.')
    return record
