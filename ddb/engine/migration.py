"""Migration of a data directory of ddb 4.0.0, which has a log of format 1 and a snapshot of format 3.

1. Write the new log and snapshot into the folder `migration-from-4.0.0/`. The old files are only read.
2. Verify them: every checksum, and that the new log leads to the states that 4.0.0 had acknowledged.
3. Replace identity.json. This rename is the commit point: until then 4.0.0 opens the directory, and afterwards it
   refuses to.
4. Move the old files into `set-aside-4.0.0/`, and the new ones into their place.

If the migration is interrupted before step 3, the next start begins again. After it, the next start does step 4.

Invariants:
- No old file is deleted. `set-aside-4.0.0/` is a data directory that 4.0.0 can open.
- Each entry keeps its index, its term and its effect. So nodes that migrate different parts of one log agree.
- The snapshot stays at its index. A node does not know which later entries are committed, so they stay in the log.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from itertools import count, islice
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from ddb import strict_json
from ddb.errors import BadRequest, CorruptLog, CorruptStore, Overloaded, ReadOnly, StartupError, TooLarge
from ddb.protocol.codec import encode_batch
from ddb.protocol.grammar import BATCH_PARTS, INNER, OP, READS, Command, unwrapped
from ddb.protocol.messages import Batch, Configuration, HardState
from ddb.state import kv
from ddb.state.conditions import ConditionReader, holds
from ddb.state.history import NOT_KEPT, Extract, Page, Record
from ddb.state.kv import StateMachine
from ddb.state.queries import answer
from ddb.state.system_records import record_checksum
from ddb.state.table import CHECKSUM, DIGEST_MASK, REV, VALUE, VERSION, Row, checksum
from ddb.storage import log_record, sqlite_history, sqlite_snapshot
from ddb.storage.data_directory import Identity, encode_identity, lock_directory
from ddb.storage.disk import NO_SPACE, Disk, fsync_directory, read_file, replace_durably
from ddb.storage.log import INDEX, Log
from ddb.storage.sqlite_history import Kept
from ddb.storage.sqlite_rows import RowWriter
from ddb.storage.sqlite_snapshot import NOT_WRITTEN, Meta, corrupt
from ddb.store import Store

log = logging.getLogger(__name__)

WORK: Final = "migration-from-4.0.0"
OLD: Final = "set-aside-4.0.0"
WHY: Final = "These ddb 4.0.0 files have been migrated. You need them only if you downgrade to 4.0.0.\n"
IDENTITY_FIELDS: Final = frozenset({"id", "cluster", "founding", "born", "members"})
ROWS_AT_ONCE: Final = 64  # how many rows are copied in one step; few, because their values may be large
UNCERTAIN_SHOWN: Final = 20
GROUP_BYTES: Final = 4 << 20  # the new log is synced after about this many bytes


def migrate(directory: Path, disk: Disk | None = None) -> None:
    """Convert the data in `directory` to the current formats, if ddb 4.0.0 wrote it. Raises StartupError if the data is
    damaged or the new files can't be written."""
    disk = disk or Disk()
    if not _is_old(_identity(directory, disk)) and not os.path.exists(directory / WORK):
        return
    lock = lock_directory(directory, disk, "identity.json")
    try:
        identity = _identity(directory, disk)  # another process may have migrated it meanwhile
        if _is_old(identity):
            _write_new_files(directory, disk, identity["born"])
            _replace_identity(directory, disk, identity)
        if "format" in _identity(directory, disk) and disk.exists(directory / WORK):
            _finish(directory, disk)
    except (CorruptLog, CorruptStore) as error:
        raise StartupError(
            f"{error.message} The ddb 4.0.0 data in {directory} was not migrated and is unchanged. If the other "
            "members have a majority without this node, move the whole directory aside and restart the node to join "
            "as a new member. Otherwise, run `ddb recover` on another member's data. If this is the only member, "
            "start 4.0.0 once with --repair, which discards the damaged data."
        ) from error
    except (OSError, ReadOnly) as error:
        origin = error.__cause__ if isinstance(error, ReadOnly) else error
        if getattr(origin, "errno", None) in NO_SPACE or getattr(origin, "sqlite_errorcode", None) in NOT_WRITTEN:
            cause = "The disk is full; migration needs free space of up to twice the size of the data"
        else:
            cause = str(error).rstrip(".")
        raise StartupError(
            f"Could not migrate the ddb 4.0.0 data in {directory}. {cause}. No data was lost; restart the node to "
            "retry."
        ) from error
    finally:
        if _is_old(_identity(directory, disk)):  # the migration failed; free the space, which 4.0.0 may need
            shutil.rmtree(directory / WORK, ignore_errors=True)
        disk.close(lock)


def _identity(directory: Path, disk: Disk) -> dict[str, Any]:
    """The fields of identity.json, or an empty dict if it can't be read. `DataDirectory` reports that error later."""
    try:
        fields = json.loads(read_file(disk, directory / "identity.json"))
    except OSError, ValueError:
        return {}
    return fields if type(fields) is dict else {}


def _is_old(identity: dict[str, Any]) -> bool:
    return identity.keys() == IDENTITY_FIELDS


# ------------------------------------------------------------------- the steps


def _write_new_files(directory: Path, disk: Disk, has_log: bool) -> None:
    """Steps 1 and 2 of the migration: write the new log and snapshot into the folder WORK, and verify them. Raises
    CorruptLog or CorruptStore if an old file is damaged."""
    log.info("migrating ddb 4.0.0 data in %s", directory)
    if os.path.ismount(directory / "log"):
        raise StartupError(
            f"The migration can't move {directory / 'log'} because it is a mount point. Make it a regular directory."
        )
    work = directory / WORK
    if disk.exists(work):  # an interrupted migration has left this folder
        shutil.rmtree(work)
    disk.make_directory(work)
    old_log = _read_log(directory, disk, has_log)
    meta = _write_snapshot(directory / "state.db", work / "state.db", disk, _Strings(old_log.batches))
    batches = old_log.after(meta, directory / "state.db")
    batches, states = _with_same_effects(batches, work / "state.db", disk)
    _write_log(work / "log", disk, old_log.hard_state, meta, batches)
    _verify(work, disk, old_log.hard_state, states)


def _replace_identity(directory: Path, disk: Disk, identity: dict[str, Any]) -> None:
    """Step 3 of the migration, its commit point: replace identity.json. A copy of the old file is saved first, for step
    4 to set aside."""
    work = directory / WORK
    disk.make_directory(work / OLD)
    replace_durably(disk, work / OLD / "why.txt", WHY.encode())
    replace_durably(disk, work / OLD / "identity.json", read_file(disk, directory / "identity.json"))
    if disk.exists(directory / OLD):  # left by an earlier migration, after which somebody went back to 4.0.0
        names = (directory / f"{OLD}-{number}" for number in count(1))
        _move(disk, directory / OLD, next(name for name in names if not disk.exists(name)))
    new = Identity(identity["id"], identity["cluster"], identity["founding"], born=True)
    replace_durably(disk, directory / "identity.json", encode_identity(new))


def _finish(directory: Path, disk: Disk) -> None:
    """Step 4 of the migration: set the old files aside, and move the new ones into their place.

    The log moves last. Until then the directory has the old log or none, so no version can start on half-moved data.
    """
    work = directory / WORK
    old = directory / OLD
    fsync_directory(disk, directory)  # a crash may have come before the new identity.json was durable
    if disk.exists(work / OLD):
        _move(disk, work / OLD, old)
    for name, suffixes in (("state.db", ("-wal", "-shm", "-journal", "")), ("log", ("",))):
        if disk.exists(work / name):
            for file in (name + suffix for suffix in suffixes):
                if disk.exists(directory / file):
                    _move(disk, directory / file, old / file)
            _move(disk, work / name, directory / name)
    shutil.rmtree(work)
    fsync_directory(disk, directory)
    log.info("Migrated %s. The old files are in %s; delete them once you are sure you won't downgrade.", directory, old)


def _move(disk: Disk, old: Path, new: Path) -> None:
    disk.rename(old, new)
    fsync_directory(disk, new.parent)
    fsync_directory(disk, old.parent)


def _verify(work: Path, disk: Disk, hard_state: HardState, states: list[_State]) -> None:
    """Read the new files as a node would. Raises StartupError unless the log has the term and vote in `hard_state`, and
    replaying it gives the expected `states`."""
    sqlite_snapshot.verify(disk, work / "state.db")
    with Log(work / "log", disk) as new_log, _open(work / "state.db", disk) as store:
        batches = (replace(batch, data=new_log.read(batch.first)) for batch in new_log.batches)
        if new_log.hard_state != hard_state or _replay(StateMachine(store, store.meta.applied), batches) != states:
            raise StartupError(
                f"The migrated data differs from the original in {work.parent}. The original is unchanged."
            )


# --------------------------------------------------------------------- the log


@dataclass
class _OldLog:
    """The content of a log of format 1.

    Its lines are framed like those of the current format, but it has two more things. A `reset` record voids all
    entries. The flag `doubt` says that the node has lost the end of its log, and that no leader has replaced those
    entries yet.
    """

    hard_state: HardState = field(default_factory=HardState)
    doubt: bool = False
    base: tuple[int, int] | None = None
    batches: list[Batch] = field(default_factory=list)

    @property
    def last(self) -> tuple[int, int] | None:
        """The (index, term) of the last entry."""
        return (self.batches[-1].last, self.batches[-1].term) if self.batches else self.base

    def take(self, payload: bytes) -> None:
        """Apply the next record of the old log. Raises ValueError if it doesn't follow from what precedes it."""
        if payload.startswith(b'{"first":'):
            batch = log_record.decode(payload)
            if not isinstance(batch, Batch) or self.last is None or batch.first != self.last[INDEX] + 1:
                raise ValueError(f"unexpected batch after entry {self.last}")
            self.batches.append(replace(batch, data=payload))
            return
        match json.loads(payload):
            case {"cut": {"index": index, "term": term}}:
                while self.batches and self.batches[-1].last > index:
                    self.batches.pop()
                if not self.batches:
                    self.base = index, term
            case {"reset": {"index": index, "term": term}}:
                self.batches.clear()
                self.base = index, term
            case {"term": term, "vote": vote, "doubt": doubt, **header} if header.get("ddb", 1) == 1:
                self.hard_state = HardState(term, vote)
                self.doubt = doubt
                if header:
                    self._begin_segment(header["after"])
            case _:
                raise ValueError("invalid record for log format 1")

    def _begin_segment(self, after: Any) -> None:
        entry = after[0], after[1]
        self.base = self.base or entry
        if entry != self.last:
            raise ValueError(f"the segment starts after {entry}, but the previous one ends at {self.last}")

    def after(self, meta: Meta, snapshot: Path) -> list[Batch]:
        """The batches that follow the snapshot `meta`. Raises CorruptStore if some are missing."""
        base = self.base or (0, 0)
        if meta.applied < base[INDEX]:
            raise CorruptStore(
                f"{snapshot} ends at revision {meta.applied}, but the log begins after revision {base[INDEX]}."
            )
        if (meta.applied, meta.term) not in {base, *((batch.last, batch.term) for batch in self.batches)}:
            return []  # a leader's snapshot has replaced this log, and the node died before the log said so
        return [batch for batch in self.batches if batch.first > meta.applied]


def _read_log(directory: Path, disk: Disk, has_log: bool) -> _OldLog:
    """Read the old log in the data `directory`. A last write that a crash left incomplete is ignored. Raises CorruptLog
    if the log is missing or has any other damage."""
    path = directory / "log"
    names = disk.list(path) if disk.exists(path) else []
    segments = sorted(name for name in names if re.fullmatch(r"[0-9]{8}\.log", name))
    if has_log and not segments:
        raise CorruptLog(f"The log in {directory} is missing.")
    old_log = _OldLog()
    for name in segments:
        buffer = read_file(disk, path / name)
        end = 0
        try:
            for line in log_record.lines(buffer):
                old_log.take(line.payload)
                end = line.end
            is_torn = name == segments[-1] and all(line.group <= end for line in log_record.search(buffer, end))
            if end == 0 or (buffer[end:].strip(log_record.FILL) and not is_torn):
                raise ValueError("invalid record")
        except ValueError as error:
            raise CorruptLog(f"The log is damaged: {path / name}, byte {end}: {error}.") from error
    # 4.0.0 also set `doubt` after a torn write, which is harmless because that write was never acknowledged. Only
    # `--repair` could lose acknowledged entries, and it left files that end in ".damaged".
    if old_log.doubt and any(name.endswith(".damaged") for name in [*names, *disk.list(directory)]):
        raise CorruptLog(f"The log in {path} was repaired, but its lost entries were never restored from a leader.")
    return old_log


def _write_log(path: Path, disk: Disk, hard_state: HardState, meta: Meta, batches: list[Batch]) -> None:
    with Log(path, disk) as new_log:
        new_log.write(hard_state, reset=(meta.applied, meta.term))
        waiting_bytes = 0
        for batch in batches:
            new_log.write(None, [batch])
            waiting_bytes += len(batch.data)
            if waiting_bytes >= GROUP_BYTES:
                new_log.sync()
                waiting_bytes = 0
        new_log.sync()


# ------------------------------------------------------ the effects of entries

_State = tuple[int, int, int]
"""The state after one batch, for comparing two replays: (the batch's last index, the digest, the number of changes)."""


def _with_same_effects(batches: list[Batch], snapshot: Path, disk: Disk) -> tuple[list[Batch], list[_State]]:
    """Rewrite `batches` so that they have the same effects in this version as they had in 4.0.0. Returns the new
    batches, and the states that replaying them on `snapshot` must give.

    Most logs stay as they are. But today's state machine has more limits, and would refuse some writes that 4.0.0
    acknowledged. It words some errors differently, and sessions store those replies. And it does not misread strings
    (see `_Strings`). In a log with such an entry, each command whose effect depends on the data is replaced by its
    outcome.
    """
    with _open(snapshot, disk) as store:
        machine = _OldStateMachine(store)
        states = _replay(machine, batches)
    if machine.uncertain:
        log.warning(
            "Some conditions compared strings that 4.0.0 could misread after a restart. The migration evaluated them "
            "correctly, so the results may differ from what 4.0.0 returned. Check these keys and revisions (%d in "
            "total): %s",
            len(machine.uncertain),
            ", ".join(f"{key!r} at {rev}" for rev, key in islice(machine.uncertain.items(), UNCERTAIN_SHOWN)),
        )
    with _open(snapshot, disk) as store:
        if _replay(StateMachine(store, store.meta.applied), batches) == states:
            return batches, states
    return [_with_outcomes(batch, machine.outcomes) for batch in batches], states


def _with_outcomes(batch: Batch, outcomes: dict[int, Command]) -> Batch:
    if batch.config is not None:
        return batch
    entries = []
    for rev, command in enumerate(strict_json.decode_trusted(batch.data)["entries"], batch.first):
        if rev in outcomes:
            command = [*command[:INNER], outcomes[rev]] if command[OP] == "once" else outcomes[rev]
        entries.append(strict_json.encode(command))
    return encode_batch(batch.first, batch.term, batch.at_ms, entries)


def _replay(machine: StateMachine, batches: Iterable[Batch]) -> list[_State]:
    counts: dict[int, int] = {}
    machine.on_changes = lambda batch, changes: counts.update({batch.last: len(changes)})
    states = []
    for batch in batches:
        machine.apply_batch(batch)
        states.append((batch.last, machine.table.digest, counts.pop(batch.last, 0)))
    return states


def _open(snapshot: Path, disk: Disk) -> Store:
    return Store.open(snapshot, disk=disk, cache_bytes_max=16 << 20, verified_at_open_bytes_max=0)


class _OldStateMachine(StateMachine):
    """Applies entries by the rules of 4.0.0, where those were different. For each command whose effect depends on the
    data, `outcomes` maps its revision to the writes that it made and its reply. `uncertain` maps revisions to the keys
    of conditions that 4.0.0 may have decided wrongly."""

    def __init__(self, table: Store) -> None:
        super().__init__(table, table.meta.applied)
        self.outcomes: dict[int, Command] = {}
        self.uncertain: dict[int, str] = {}
        self._replied_bytes = 0  # the total size of the long replies to the current batch
        self._rev = 0  # the revision of the entry that is being applied
        self._term = 0
        # The first revision of the current term. A leader never restarts within its term, so it had not damaged the
        # strings written since then (see `_Strings`).
        self._term_began = 0

    def apply_batch(self, batch: Batch) -> list[bytes]:
        self._replied_bytes = 0
        if batch.term != self._term:
            self._term = batch.term
            self._term_began = batch.first
        return super().apply_batch(batch)

    def _apply(self, rev: int, command: Command) -> bytes:
        self._rev = rev
        before = len(self._changes)
        reply = super()._apply(rev, command)
        if command[OP] in ("put", "delete", "incr", "txn"):
            writes = [self._write_of(key, row) for _, key, row, *_ in self._changes[before:]]
            self.outcomes[rev] = ["outcome", writes, reply.decode() if self._client else "{}"]
        return reply

    def _write_of(self, key: str, row: Row | None) -> Command:
        if row is None:
            return ["delete", key]
        options = [{"lease": self.leases.of[key]}] if key in self.leases.of else []
        return ["put", key, strict_json.decode_trusted(row[VALUE]), *options]

    def _charge_reply(self, op: str, reply: bytes) -> None:
        """In 4.0.0, a batch that had used up its reply budget refused only those commands whose replies were long."""
        if self._client:
            super()._charge_reply(op, reply)
        elif op != "once":
            self._replied_bytes += len(reply)
            if self._replied_bytes > 32 << 20:
                raise Overloaded(kv.TOO_LONG)

    def _all_hold(self, conditions: Iterable[dict[str, Any]]) -> bool:
        """In 4.0.0, there was no limit on how many bytes the conditions of an entry or a batch compared in total."""
        return all(holds(self.table, self._as_meant(condition), ConditionReader()) for condition in conditions)

    def _as_meant(self, condition: dict[str, Any]) -> dict[str, Any]:
        """Return `condition`, with a damaged string in it replaced by the correct one.

        A client may have read a damaged string (see `_Strings`) and used it in the condition of a write, which 4.0.0
        then acknowledged. That condition must still hold after the stored string is repaired.
        """
        row = self.table.row(condition["key"]) if "value" in condition else None
        if row is None or not _has_escapes(row[VALUE]):
            return condition
        text = strict_json.decode_trusted(row[VALUE])
        with suppress(BadRequest):
            if condition["value"] == strict_json.decode_trusted(b'"%b"' % text.encode()):
                return {**condition, "value": text}
        if row[REV] < self._term_began and (condition["value"] == text or condition["op"] in ("<", ">")):
            self.uncertain[self._rev] = condition["key"]
        return condition

    def _incr(self, rev: int, command: Command) -> bytes:
        """In 4.0.0, a counter could have any number of digits, and the error message quoted the key with `repr`."""
        _, key, by = command
        old = self.table.row(key)
        value = b"0" if old is None else old[VALUE]
        if not value.removeprefix(b"-").isdigit():
            name = key if len(key) <= 60 else key[:57] + "…"
            raise BadRequest(f"The value under {name!r} is not an integer, so it can't be incremented.")
        row = self._store(rev, key, old, strict_json.encode(int(value) + by))
        return b'{"ok":true,"value":%b,"rev":%d,"version":%d}' % (row[VALUE], rev, row[VERSION])

    def _txn(self, rev: int, command: Command) -> bytes:
        """In 4.0.0, a transaction could read any number of keys."""
        _, conditions, then, otherwise = command
        succeeded = self._all_hold(conditions)
        results = []
        bytes_left = 16 << 20
        for part in then if succeeded else otherwise:
            if part[OP] in READS:
                result = answer(self.table, part, rev, self.clock.read_ms)
            else:
                result = self._apply_by_op[part[OP]](rev, part)
            bytes_left -= len(result)
            if bytes_left < 0:
                raise TooLarge(f"The results of the transaction are over {16 << 20} bytes; read less in it.")
            results.append(result)
        return b'{"ok":true,"succeeded":%b,"results":[%b],"rev":%d}' % (
            strict_json.encode(succeeded),
            b",".join(results),
            rev,
        )


# ---------------------------------------------------------------- the snapshot


_ESCAPED: Final = re.compile(rb'[\x00-\x1f"\\]')


class _Strings:
    r"""Mends the strings that 4.0.0 damaged. When it replayed its log after a restart, it put quotes around a string
    and escaped nothing. A later checkpoint saved that.

    Most damaged values are easy to recognize, because they are not JSON that ddb would write. But the damaged form of
    `C:\temp\new` is valid JSON, for a string with a tab and a line feed. Such a value can be recognized only by
    comparing it with the entry that wrote it, if the log still has that entry.
    """

    def __init__(self, batches: list[Batch]) -> None:
        self._written: dict[tuple[int, str], bytes] = {}  # the strings that the log has, by revision and key
        for batch in batches:
            if batch.config is None and b"\\" in batch.data:
                for rev, command in enumerate(strict_json.decode_trusted(batch.data)["entries"], batch.first):
                    command = unwrapped(command)
                    # 4.0.0 replayed the puts in a txn correctly.
                    for part in command[BATCH_PARTS] if command[OP] == "batch" else [command]:
                        match part:
                            case ["put", key, str(value), *_]:
                                self._written[rev, key] = value.encode()

    def row(self, key: str, value: bytes, rev: int, created: int, version: int) -> Row:
        """Build a row from these fields, and repair its value if 4.0.0 damaged it."""
        if _has_escapes(value):
            text = value[1:-1]
            if text == self._written.get((rev, key)) or not _is_own_json(value):
                value = strict_json.encode_string(text.decode())
        return value, rev, created, version, checksum(key, value, rev, created, version), 0


def _has_escapes(value: bytes) -> bool:
    """Whether `value` is a string with characters that JSON escapes. 4.0.0 damaged no other."""
    return value.startswith(b'"') and _ESCAPED.search(value, 1, len(value) - 1) is not None


def _is_own_json(value: bytes) -> bool:
    try:
        return strict_json.encode(strict_json.decode_trusted(value)) == value
    except BadRequest:
        return False


def _write_snapshot(old_path: Path, path: Path, disk: Disk, strings: _Strings) -> Meta:
    """Write the state in the snapshot `old_path`, if there is one, to `path`. Raises CorruptStore if the old snapshot
    is damaged."""
    sqlite_snapshot.put_in_place(disk, sqlite_snapshot.make_new(disk, path), path)
    if not disk.exists(old_path):
        return Meta()
    with (
        sqlite_snapshot.errors(old_path),
        closing(sqlite_snapshot.connect(disk, old_path)) as old,
        closing(sqlite_snapshot.connect(disk, path)) as new,
    ):
        try:
            meta = _read_meta(old, old_path)
            new.execute("BEGIN")
            digest = _copy_rows(old, old_path, meta, new, strings)
            history = _read_history(old, old_path, meta, strings)
        except (AttributeError, LookupError, TypeError) as error:
            raise corrupt(old_path, "a field has the wrong type") from error
        meta = replace(meta, digest=digest, kept=sqlite_history.write(new, meta.format, history, Kept(), 0))
        sqlite_snapshot.write_meta(new, meta)
        new.execute("COMMIT")
    return meta


def _read_meta(old: sqlite3.Connection, path: Path) -> Meta:
    texts = dict(old.execute("SELECT name, value FROM meta"))
    crc = texts.pop("crc")
    if int(crc, 16) != crc32("".join(f"{name} {texts[name]}\n" for name in sorted(texts)).encode()):
        raise corrupt(path, "checksum mismatch in the meta table")
    if texts["format"] != "3":
        raise StartupError(f"The snapshot {path} has format {texts['format']}; expected format 3 from ddb 4.0.0.")
    configuration = json.loads(texts["configuration"])
    change_count, floor, total = map(int, re.findall("[0-9]+", texts["history"]))  # "7 changes after 12, 345"
    return Meta(
        applied=int(texts["applied"]),
        term=int(texts["term"]),
        configuration=configuration and Configuration.from_json(configuration),
        digest=int(texts["digest"], 16),
        count=int(texts["count"]),
        kept=Kept(floor, change_count, total),
    )


def _copy_rows(old: sqlite3.Connection, path: Path, meta: Meta, new: sqlite3.Connection, strings: _Strings) -> int:
    """Copy the rows, with repaired strings, and the records of sessions and leases. Returns the new digest."""
    records = dict(sqlite_snapshot.select_records(old, path))
    sqlite_snapshot.write_records(new, {**records})
    old_digest = digest = sum(record_checksum(name, value) ** 2 for name, value in records.items())
    writer = RowWriter(new, meta.format)
    found = old.execute("SELECT key, CAST(value AS BLOB), rev, created, version, crc FROM kv ORDER BY key")
    while some := list(islice(found, ROWS_AT_ONCE)):
        rows = {}
        for key, *fields, crc in some:
            if checksum(key, *fields) != crc:
                raise corrupt(path, f"the row for key {key!r} failed its integrity check")
            rows[key] = strings.row(key, *fields)
            old_digest += crc**2
            digest += rows[key][CHECKSUM] ** 2
        writer.write(list(rows), rows)
    if old_digest & DIGEST_MASK != meta.digest:
        raise corrupt(path, f"digest mismatch ({meta.count} rows written)")
    return digest & DIGEST_MASK


# A row of the old table `history` has many changes, as lines of text:
#
#     @TERM AT                                      the term and the time of the changes that follow
#     REV CREATED VERSION CLIENT "KEY"<tab>VALUE    a put
#     REV CLIENT "KEY"                              a deletion
#
# A damaged string may have line feeds of its own, so a line ends only where another one begins.
_LINE_END: Final = re.compile(rb'\n(?=@[0-9]+ [0-9]+(?:\n|$)|(?:[0-9]+ [0-9]+ ){1,2}")')


def _read_history(old: sqlite3.Connection, path: Path, meta: Meta, strings: _Strings) -> Extract:
    floor = meta.kept.floor
    pages = []
    total = 0
    query = "SELECT last, first, change_count, size_bytes, crc, CAST(changes AS BLOB) FROM history ORDER BY last"
    for last, first, change_count, size_bytes, crc, text in old.execute(query):
        if crc != crc32(text, crc32(f"{last} {first} {change_count} {size_bytes}\n".encode())):
            raise corrupt(path, f"the history of revisions {first} to {last} failed its integrity check")
        total += crc
        try:
            records = tuple(_changes(text, strings))
        except ValueError:
            records = ()
        if len(records) == change_count:
            pages.append(Page(first, last, records, size_bytes))
        else:  # a damaged string has lines that look like changes
            log.warning("The history in %s is ambiguous up to revision %d; keeping only later revisions.", path, last)
            floor = max(floor, last)
    if total != meta.kept.sum:
        raise corrupt(path, f"history checksum mismatch ({meta.kept.change_count} changes written)")
    return Extract(pages, floor, bytes_max=1 << 62)


def _changes(text: bytes, strings: _Strings) -> Iterator[Record]:
    term = at_ms = 0
    for line in _LINE_END.split(text):
        if line.startswith(b"@"):
            term, at_ms = map(int, line[1:].split())
            continue
        head, is_put, value = line.partition(b"\t")
        numbers = head[: head.index(b'"')]
        key = json.loads(head[len(numbers) :])
        if is_put:
            rev, created, version, client = map(int, numbers.split())
            yield rev, key, strings.row(key, value, rev, created, version), client, term, at_ms, "", NOT_KEPT, False
        else:
            rev, client = map(int, numbers.split())
            yield rev, key, None, client, term, at_ms, "", NOT_KEPT, False
