"""`ddb import`: store the keys of a file or of standard input, which import_source.py reads.

The keys are sent in batches, each with a sequence number in a session. If a reply is lost, the batch is sent again with
the same number, and the cluster applies it only once. An import that resumes first closes the old session, so that a
delayed batch of the old run can't overwrite newer values.

Invariants:
- If a key appears on several lines, the last one wins.
- FILE.import records the length and checksum of the input that is stored so far. The same command resumes from there,
  but only if the history shows that nobody has touched those keys since. Otherwise the user must decide.
- If a line is wrong, the error names it, and all lines before it are stored.
- An import that has sent nothing leaves no FILE.import.
- FILE.import names a session before that writes. So the history can tell which batches followed the saved progress.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, cast

from ddb import strict_json
from ddb.client.generated.client import Client
from ddb.client.recipe_keys import ROOT, replaced_log
from ddb.errors import BadRequest, Compacted, DdbError, SessionExpired, TooLarge
from ddb.protocol.queue_keys import QUEUES
from ddb.tools.cli.arguments import QUIET, Argument, command, utf8
from ddb.tools.cli.console import ERROR, NOT_FOUND, OK, UsageError, complain, one_key, one_line, say_verbatim
from ddb.tools.cli.import_export.import_formats.recognition import FORMATS
from ddb.tools.cli.import_export.import_source import UNTYPED, Place, Source, is_backup
from ddb.tools.cli.import_export.import_undo import ASK_S, Writes
from ddb.tools.cli.import_export.keys_in_use import KeysInUse
from ddb.tools.cli.keys import untyped
from ddb.tools.cli.keys.changes import history_pages
from ddb.tools.cli.keys.queue_items import copied_ttl, require_upgraded
from ddb.tools.cli.progress import Progress, Show, insist, weight
from ddb.tools.cli.streams import is_stream
from ddb.util import text
from ddb.util.plural import plural

BATCH_OPS: Final = 1000
TXN_OPS: Final = 500  # each item of a queue adds several conditions
BATCH_BYTES: Final = 1 << 20
SAVED_EVERY_S: Final = 0.5
EFFECTS: Final = ("created", "overwritten", "deleted", "already absent")
CREATED, OVERWRITTEN, DELETED, ABSENT = EFFECTS


@command(
    Argument("FILE", "the file to read, or - for standard input"),
    Argument("--prefix PREFIX", "import only keys with this prefix in FILE", utf8),
    Argument("--all", "import all keys from a backup"),
    Argument("--into TEXT", "prepend TEXT to every key", utf8, ""),
    Argument(f"--format {'|'.join(FORMATS)}", "the format of FILE (default: detect it)"),
    Argument("-t, --type text", "store values without a type as text, even over keys of other types"),
    Argument("--dry-run", "show what would be stored without changing anything"),
    Argument("--state PATH", "save progress in this file (default: FILE.import)", Path),
    Argument("--restart", "start over instead of resuming"),
    Argument("--resume", "resume even if keys that were already imported have changed since"),
    Argument("--accept-inconsistent", "import an export even if it is truncated, edited or inconsistent"),
    QUIET,
    examples=(
        "ddb import all.jsonl",
        "gunzip < user.gz | ddb import - --into old/",
        "ddb import settings.csv --dry-run",
        "ddb import monday.db --prefix config/",
        'etcdctl get "" --prefix -w json | ddb import -',
    ),
    json=False,
    timeout_s=30.0,
    exit_codes="3 if FILE has no key to import with PREFIX",
)
def import_(client: Client, args: argparse.Namespace) -> int:
    """Import keys and values from a file.

    FILE can be the output of `ddb export`, `etcdctl get -w json` or `consul kv export`. It can also be JSON lines like
    {"key":"city","value":"Oslo"}, CSV with the columns key and value, or another format that --format lists.

    Other keys in the database are left alone, but a replicated object is replaced as a whole. A TTL counts from the
    time of the export or backup, or from the import if FILE has no such time. Keys that have expired or had a lease are
    skipped. Existing queue items and leased keys are not overwritten.

    Values from CSV, .env, .properties, etcd and Consul have no type. They keep the type of an existing key, as with
    `ddb put`, and a value that doesn't fit is refused. New keys get text.

    FILE can also be a backup: select keys with --prefix or --all.

    With JSON lines, the import stops at the first invalid line and reports it; earlier lines remain imported. Any other
    file is validated in full before anything is stored, and so is an export's checksum, unless it comes through a pipe.

    If interrupted, run the same command again to resume. An import from standard input can resume only with --state.
    """
    _check_prefix(args)
    if args.restart and args.resume:
        raise UsageError("Specify --restart or --resume, not both.")
    with contextlib.ExitStack() as stack:
        stream = sys.stdin.buffer if args.file == "-" else stack.enter_context(open(args.file, "rb"))
        # A backup has every key of the cluster, so a forgotten --prefix would set them all back.
        if not (args.prefix or args.all or args.into or args.dry_run) and is_backup(stream, args.file):
            raise UsageError(
                f"{args.file} looks like a backup, so importing it would overwrite current values with old ones. "
                "Select keys with --prefix PREFIX, or pass --all to import everything."
            )
        if not stream.seekable() and not cast(io.BufferedReader, stream).peek(1):
            raise UsageError("The input is empty, so nothing was imported. Did the command before the pipe fail?")
        source = Source(stream, args.file, args.into, args.format, args.prefix or "")
        source.accepts_inconsistent = args.accept_inconsistent
        if args.type and source.form not in UNTYPED:
            raise UsageError(f"{source.name} is {source.description}, which states its types. Leave out --type.")
        source.is_text = args.type == "text"
        summary, hint = (_show(client, source), "") if args.dry_run else _store(client, source, args)
    if not args.quiet:
        complain(f"{summary} The input was read as {source.description}.")
    for note in filter(None, [*source.notes, hint]):
        complain(note)
    if source.export_problem:
        complain(source.export_problem)
        return ERROR
    if args.prefix and not source.has_keys:
        complain(f"{source.name} has no key to import that begins with {args.prefix!r}.")
        return NOT_FOUND
    return OK


def _check_prefix(args: argparse.Namespace) -> None:
    """Raise UsageError if --prefix would select more or less than the user can have meant."""
    if args.prefix is None:
        return
    if args.all:
        raise UsageError("Specify --prefix PREFIX or --all, not both.")
    if part := re.match(f"({ROOT}object/[^/]+/).", args.prefix):
        raise UsageError(f"A replicated object can only be imported as a whole. Use the prefix {part[1]!r}.")


def _show(client: Client, source: Source) -> str:
    """Print the puts and deletes that an import would make, for --dry-run. Returns a summary for the user."""
    count, typed = 0, None
    try:
        if (texts := source.untyped) is not None:
            typed = untyped.read_all(client, texts, source.has_lost_types)
    except UsageError:
        raise
    except DdbError:
        pass  # a dry run must work without a cluster
    for record, _ in source.lines():
        record = _with_type(record, typed or {})
        key = one_key(record["key"])
        say_verbatim(f"put\t{key}\t{one_line(record['value'])}" if "value" in record else f"delete\t{key}")
        count += 1
    return f"{plural(count, 'key')} would be written{', if their types allow it' * (typed is None)}."


def _with_type(record: dict[str, Any], typed: dict[str, Any]) -> dict[str, Any]:
    return {**record, "value": typed[record["key"]]} if record["key"] in typed else record


def _operation(record: dict[str, Any], source: Source) -> dict[str, Any]:
    """The put or the delete that stores `record`."""
    if "value" not in record:
        return {"op": "delete", "key": record["key"]}
    put = {"op": "put", "key": record["key"], "value": record["value"]}
    return put | ({"keep_ttl": True} if source.is_scan else copied_ttl(record, record["key"], source.into))


def _fits_a_batch(line: bytes) -> bool:
    """Whether the record in `line` is flat enough for a batch, which nests it two levels deeper."""
    depth_max = strict_json.DEPTH_MAX - 2
    if len(line) > 2 * depth_max and line.count(b"[") + line.count(b"{") > depth_max:
        try:
            strict_json.decode_value(b"[[%b]]" % line)
        except BadRequest, TooLarge:
            return False
    return True


def _store(client: Client, source: Source, args: argparse.Namespace) -> tuple[str, str]:
    """Write the keys of `source` to the cluster, resuming if there is saved progress. Returns a summary for the
    user, and how to undo the import."""
    state = args.state or (None if args.file == "-" else Path(f"{args.file}.import"))
    if state and is_stream(state):
        complain(f"Can't save progress to {state} (not a regular file). Choose another file with --state.")
        state = None
    with Progress(sys.stderr) as progress:
        work = Importer(client, source, state, args.timeout, progress.show, args.restart, args.resume)
        try:
            with work:
                try:
                    work.run()
                finally:
                    progress.clear()
                    for note in work.in_use.notes:
                        complain(note)
        except DdbError, OSError, KeyboardInterrupt:
            if hint := _hint(client, work, args):
                complain(f"The import stopped after writing some keys. {hint}")
            raise
    counts = ", ".join(f"{work.effects[effect]:,} {effect}" for effect in EFFECTS if work.effects[effect])
    summary = f"{plural(work.written, 'key')} written in {time.monotonic() - work.began_at:.1f} s"
    return f"{summary}: {counts}." if counts else f"{summary}.", _hint(client, work, args)


def _hint(client: Client, work: Importer, args: argparse.Namespace) -> str:
    return "" if args.quiet else work.writes.hint(client, args, work.allowed)


def _effect(result: dict[str, Any]) -> str:
    """Classify the `result` of a put or delete as one of the EFFECTS."""
    if "version" in result:
        return CREATED if result["version"] == 1 else OVERWRITTEN
    return DELETED if result["deleted"] else ABSENT


class Importer:
    """Stores the keys of `source` in batches, and saves its progress in the file `state`, if one is given.

    If the cluster does not answer, each batch is retried for `patience_s`. With `restart`, saved progress is ignored.
    With `resume`, it is used even if the stored keys have changed since.
    """

    def __init__(
        self,
        client: Client,
        source: Source,
        state: Path | None,
        patience_s: float,
        show: Show,
        restart: bool = False,
        resume: bool = False,
    ) -> None:
        self.written = 0
        self.effects: Counter[str] = Counter()  # of this run, like `written`
        self.writes = Writes()
        self.began_at = time.monotonic()
        self.in_use = KeysInUse(client)
        self._client = client
        self._texts = source.untyped
        self._typed: dict[str, Any] = {}  # those of the texts that stand for another type
        self._source = source
        self._state = state
        self._patience_s = patience_s
        self._show = show
        self._restart = restart
        self._must_resume = resume
        status = client.status()
        cluster = str(status.get("cluster"))
        self.allowed: Iterable[str] = status.get("allow", [""])  # the prefixes to which the user has rights
        self._identity = {"cluster": cluster, "into": source.into, "format": source.form, "prefix": source.prefix}
        self._done = Place()
        self._rev = 0  # the revision of the latest batch
        self._has_sent = False
        self._is_in_doubt = False  # whether the last batch may have been applied without a reply
        self._saved_at = 0.0
        self._session = self._number = 0

    def __enter__(self) -> Importer:
        require_upgraded(self._client)
        self._typed = untyped.read_all(self._client, self._texts or {}, self._source.has_lost_types)
        self._resume()
        self._open_session()
        return self

    def __exit__(self, *_: object) -> None:
        self._save()
        try:
            self._client.call({"op": "session_close", "client": self._session}, timeout_s=1.0)
        except DdbError:
            self.writes.is_complete &= not self._is_in_doubt
        else:
            if self._is_in_doubt:
                self._find_writes(self._session, self._rev, ASK_S)

    def run(self) -> None:
        """Store the rest of the input, and delete the state file.

        Raises a DdbError if a line is invalid or the cluster stays unreachable, and OSError if the input can't be read.
        The state file then stays, so that the import can resume.
        """
        ops: list[dict[str, Any]] = []
        size, first = 0, self._done.lines + 1
        lines = self._source.lines()
        while True:
            before = self._source.place
            try:
                record, line = next(lines, (None, b""))
            except UsageError:
                self._write(ops, first, before)
                raise
            if record is not None and record["key"] in self._typed:
                record = _with_type(record, self._typed)
                line = strict_json.encode(record)
            more = len(line)
            if record is not None and (self._texts is None or isinstance(record.get("value"), (list, dict))):
                more = weight(line, BATCH_BYTES) if _fits_a_batch(line) else BATCH_BYTES
            old_log = None if record is None else replaced_log(record["key"], record.get("value"))
            if record is None or old_log or len(ops) == BATCH_OPS or (ops and size + more > BATCH_BYTES):
                self._write(ops, first, before)
                ops, size, first = [], 0, before.lines + 1
            if record is None:
                break
            if old_log:
                self._client.delete_prefix(old_log, timeout_s=self._patience_s)
            ops.append(_operation(record, self._source))
            size += more
        self._forget()

    def _write(self, ops: list[dict[str, Any]], first: int, end: Place) -> None:
        """Send `ops`, and record the progress. They come from the input between line `first` and `end`."""
        step = TXN_OPS if any(op["key"].startswith(QUEUES) for op in ops) else BATCH_OPS
        try:
            if self._texts is None:  # the input is streamed, so it can only be checked batch by batch
                texts = {op["key"]: op["value"] for op in ops if type(op.get("value")) is str}
                typed = untyped.read_all(self._client, texts)
                ops = [_with_type(op, typed) for op in ops]
            for start in range(0, len(ops), step):
                self._write_allowed(ops[start : start + step])
        except (BadRequest, TooLarge) as error:
            self._is_in_doubt = False  # the cluster has refused the whole batch
            if self._has_sent and not (self.written or self._done.lines or self.writes.revisions):
                self._forget()
            raise UsageError(f"{self._source.span(first, end.lines)}: {error.message}") from None
        self._done = end
        if time.monotonic() - self._saved_at > SAVED_EVERY_S:
            self._save()
        rate = self.written / max(time.monotonic() - self.began_at, 1e-9)
        self._show(f"{plural(end.lines, self._source.unit)}, {end.bytes >> 20:,} MiB, {rate:,.0f} keys/s")

    def _write_allowed(self, ops: list[dict[str, Any]]) -> None:
        """Write those of `ops` whose keys are not in use."""
        while True:
            ops, conditions = self.in_use.sort_out(ops)
            if not ops or self._send(ops, conditions):
                break
        self.in_use.written(ops)
        self.written += len(ops)

    def _send(self, ops: list[dict[str, Any]], conditions: list[dict[str, Any]]) -> bool:
        """Apply `ops` atomically and exactly once, if the `conditions` hold. Returns whether they did."""
        self._number += 1
        self._has_sent = True
        if self._number == 1:
            self._save()
            self._saved_at = 0.0  # save again after this batch
        if len(ops) == 1:  # without a batch around it, even a value of the maximum size fits
            request = {**ops[0], "if": conditions} if conditions else ops[0]
        else:  # unlike a batch, a txn tells which keys were new
            request = {"op": "txn", "if": conditions, "then": ops}
        self._is_in_doubt = True
        try:
            reply = self._call({**request, "client": self._session, "seq": self._number})
        except SessionExpired as error:
            # A purge ends sessions, and so does an idle hour. After a restore, the earlier batches may be gone, too.
            if not error.definite or str(self._call({"op": "status"})["cluster"]) != self._identity["cluster"]:
                raise
            self._open_session()
            return self._send(ops, conditions)
        is_applied = reply.get("succeeded", reply.get("applied")) is not False
        if is_applied:
            effects = list(map(_effect, reply.get("results", [reply])))
            self.effects.update(effects)
            self.writes.note(reply["rev"], [op["key"] for op, its in zip(ops, effects, strict=True) if its != ABSENT])
            self._rev = reply["rev"]
        self._is_in_doubt = False
        return is_applied

    def _call(self, request: dict[str, Any]) -> dict[str, Any]:
        """Send a request, with retries."""
        return insist(self._client, request, self._patience_s, self._show)

    def _open_session(self) -> None:
        self._session, self._number = self._call({"op": "session_open"})["client"], 0

    def _resume(self) -> None:
        """Load the progress of an interrupted import into this cluster, and skip the input that it has stored."""
        try:
            kept = json.loads(text.read(self._state)) if self._state else {}
            kept = {"format": "jsonl", "prefix": "", "rev": 0, **kept}  # files from older versions lack these fields
            if {name: kept[name] for name in self._identity} != self._identity:
                return
            place = Place(kept["bytes"], kept["lines"], kept["crc"])
            session, rev = int(kept["session"]), int(kept["rev"])
            writes = Writes(**kept["writes"]) if "writes" in kept else None
        except FileNotFoundError, ValueError, KeyError, TypeError:
            return
        self._call({"op": "session_close", "client": session})
        if self._restart:
            return
        if place.lines:
            self._skip(place, rev, session)
        # An older release kept no revisions, and this may not have been its first session.
        self.writes = writes or Writes(is_complete=not place.lines)
        self._find_writes(session, rev if writes else 0, self._patience_s)

    def _skip(self, place: Place, rev: int, session: int) -> None:
        """Skip the input up to `place`, which `session` had stored by the revision `rev`. Raises UsageError if the
        input or its keys have changed since."""
        source = self._source
        changed = set() if self._must_resume else self._changed_since(rev, session)
        touched = [record["key"] for record, _ in source.lines(place.bytes) if changed and record["key"] in changed]
        if (source.place.bytes, source.place.crc) != (place.bytes, place.crc):
            raise UsageError(
                f"{source.name} differs from the input of the interrupted import. To start over, add --restart."
            )
        where = f"{source.unit} {place.lines:,}"
        if touched or changed is None:
            why = "the history no longer shows whether its keys are still there"
            if touched:
                why = f"keys that it stored have been changed or deleted since, such as {touched[0]!r}"
            raise UsageError(
                f"An earlier import stopped after {where}, and {why}. To import everything again, add --restart. To "
                "import only the rest, add --resume."
            )
        self._done, self._rev = place, rev
        complain(f"Resuming after {where}. To start over, add --restart.")

    def _changed_since(self, rev: int, session: int) -> set[str] | None:
        """The keys that somebody other than `session` has changed after `rev`, or None if the history doesn't say."""
        try:
            return {one["key"] for one in self._changes_after(rev, self._patience_s) if one.get("client") != session}
        except Compacted:
            return None

    def _find_writes(self, session: int, rev: int, timeout_s: float) -> None:
        """Add what the closed `session` has changed after `rev` to `writes`."""
        changes = self._changes_after(max(rev, session), timeout_s)  # a session's id is the revision that opened it
        try:
            for its, group in groupby((one for one in changes if one.get("client") == session), itemgetter("rev")):
                self.writes.note(its, [change["key"] for change in group])
        except DdbError:
            self.writes.is_complete = False

    def _changes_after(self, rev: int, timeout_s: float) -> Iterator[dict[str, Any]]:
        """Yield the changes after `rev` to keys that this import may write. Raises Compacted if some are unknown."""
        own = self._source.into + self._source.prefix
        for prefix in {max(one, own) for one in self.allowed if one.startswith(own) or own.startswith(one)}:
            for page in history_pages(self._client, {"prefix": prefix, "from": rev + 1}, timeout_s=timeout_s):
                if page["rev"] < rev:
                    raise Compacted("The cluster has lost writes.")
                yield from page["changes"]

    def _forget(self) -> None:
        """Delete the state file, and save no more progress."""
        if self._state is not None:
            self._state.unlink(missing_ok=True)
            self._state = None

    def _save(self) -> None:
        """Write the progress to the state file, unless the import is complete or has sent nothing yet."""
        if self._state is None or not self._has_sent:
            return
        self._saved_at = time.monotonic()
        beside = self._state.with_name(f"{self._state.name}.new")
        kept = {**self._identity, **self._done._asdict(), "rev": self._rev, "session": self._session}
        try:
            beside.write_text(json.dumps(kept | {"writes": asdict(self.writes)}), encoding="utf-8")
            os.replace(beside, self._state)
        except OSError as error:
            complain(f"Can't save progress to {self._state} ({error.strerror}). Choose another file with --state.")
            self._state = None
