"""`ddb backup`, `ddb restore` and `ddb recover`: data that survives the loss of its nodes.

A backup is a copy of the SQLite snapshot that a node keeps anyway (engine/backup_copy.py).

Invariants:
- FILE appears only when it is complete, verified and on disk. Until then the data is in FILE.part.
- All pieces of FILE come from the same copy of a node's snapshot, which was made after this command began.
- A stream gets nothing until the whole backup is verified, and then nothing but the backup.
"""

from __future__ import annotations

import argparse
import binascii
import contextlib
import io
import os
import random
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO, Final

from ddb.client.generated.client import Client
from ddb.errors import Compacted, CorruptStore, DdbError, Overloaded, ReadOnly
from ddb.storage import sqlite_snapshot
from ddb.storage.disk import NO_SPACE, Disk, fsync_directory, remove_if_there, write_all
from ddb.tools.admin.other_files import refuse_partial_data
from ddb.tools.cli import calls, streams
from ddb.tools.cli.arguments import Argument, command
from ddb.tools.cli.console import ERROR, OK, UsageError, agrees, complain, new_file, say, say_json
from ddb.tools.cli.progress import Progress, Show, insist
from ddb.tools.local.interrupts import Interrupts
from ddb.util.plural import plural
lazy from ddb.tools.admin import recovery

ANSWER_S: Final = 5.0
PAUSE_S: Final = 0.1
KEEPALIVE_S: Final = 60.0  # a node forgets a backup that nobody has asked about for ten minutes
CHUNK_BYTES: Final = 1 << 16


@command(
    Argument("FILE", "the file to write, or - for standard output"),
    Argument("--force", "replace FILE if it exists, or write into a pipe or device"),
    examples=(
        "ddb backup today.db",
        "ddb backup --server 10.0.0.2:8050 --json /backups/monday.db",
        "ddb backup - | gzip > today.db.gz",
    ),
    timeout_s=30.0,
)
def backup(client: Client, args: argparse.Namespace) -> int:
    """Back up a running cluster to a file.

    The backup contains every write that was acknowledged before the command started.

    A backup to standard output, a pipe or a device is first downloaded to $TMPDIR and verified there. Its
    summary goes to standard error, even with --json.

    Use `ddb restore` to create a cluster from the file, or `ddb import FILE --prefix PREFIX` to restore selected keys.
    """
    if not streams.is_stream(args.file):
        target = new_file(args)
        with Progress(sys.stderr) as progress:
            made = back_up(client, target, args.timeout, progress.show)
        return _report(args, made, str(target))
    with streams.open_output(args.file, args.force) as out:
        if out.isatty():
            raise UsageError("A backup is binary, so it can't go to a terminal. Name a file, or redirect the output.")
        # After `2>&1` or under nohup, messages would end up inside the backup.
        messages = io.StringIO() if os.path.sameopenfile(out.fileno(), 2) else sys.stderr
        with contextlib.redirect_stdout(messages), contextlib.redirect_stderr(messages):
            made = _to_stream(client, out, args.timeout)
            return _report(args, made, "standard output" if args.file == "-" else args.file)


def _to_stream(client: Client, out: BinaryIO, patience_s: float) -> dict[str, Any]:
    """Like `back_up`, but write to `out`. The backup passes through a temporary file, where SQLite can verify it."""
    with Interrupts(), tempfile.TemporaryDirectory(prefix="ddb-backup-") as folder, Progress(sys.stderr) as progress:
        return back_up(client, Path(folder, "backup.db"), patience_s, progress.show, out=out)


def _send(path: Path, out: BinaryIO, keepalive: Callable[[], object]) -> None:
    """Copy the file at `path` to `out`, and call `keepalive` every KEEPALIVE_S."""
    due_at = time.monotonic() + KEEPALIVE_S
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            out.write(chunk)
            if time.monotonic() >= due_at:
                keepalive()
                due_at = time.monotonic() + KEEPALIVE_S
    out.flush()
    if stat.S_ISREG(os.fstat(out.fileno()).st_mode):
        os.fsync(out.fileno())


def _report(args: argparse.Namespace, made: dict[str, Any], target: str) -> int:
    is_secured = made.pop("secured")
    if args.json:
        say_json({"ok": True, **made})
    else:
        say(f"Saved revision {made['rev']} to {target}: {plural(made['keys'], 'key')}, {made['size']:,} bytes.")
        if is_secured and sys.stdout.isatty():
            say(
                "Also copy the registry's data directory (ddb-data-registry by default) off its host: it holds the "
                "certificate authority and admin.ddb, which are not in this backup."
            )
    return OK


def back_up(
    client: Client, target: Path, patience_s: float, show: Show, disk: Disk | None = None, out: BinaryIO | None = None
) -> dict[str, Any]:
    """Download a backup, verify it, rename it to `target`, and copy it to `out` if that is given.

    Returns its revision, size and checksums, and whether its cluster is secured. Raises a DdbError if the node fails
    for `patience_s`, the download is damaged or the disk is full, and OSError for other disk errors.
    """
    sqlite_snapshot.expect_version()
    disk = disk or Disk()
    part = target.with_name(f"{target.name}.part")
    with _open_exclusively(disk, part) as handle:
        node, request, reply = _fetch(client, disk, handle, patience_s, show)
        disk.fdatasync(handle)
        show("verifying")
        if sqlite_snapshot.size_and_hash(disk, part) != (reply["size"], reply["sha256"]):
            raise CorruptStore(f"{part} does not match what {node} sent. Check this disk and try again.")
        meta = sqlite_snapshot.verify(disk, part)
        disk.rename(part, target)
        fsync_directory(disk, target.parent)

    def tell_node(**fields: int) -> None:
        with contextlib.suppress(DdbError):  # if this fails, the node deletes its snapshot copy later
            client.call({**request, **fields}, at=node, timeout_s=ANSWER_S)

    if out:
        _send(target, out, lambda: tell_node(offset=reply["size"]))
    tell_node(done=True)  # this comes last, because the node then reports a successful backup
    config = meta.configuration
    about = {
        "cluster": config and config.cluster,
        "secured": config and config.secured,
        "digest": f"{meta.digest:016x}",
    }
    return {"rev": meta.applied, "keys": meta.count, **about, "size": reply["size"], "sha256": reply["sha256"]}


@contextlib.contextmanager
def _open_exclusively(disk: Disk, part: Path) -> Iterator[int]:
    """Open `part`, and keep other backups away from it. Unless it is renamed, remove it in the end."""
    lock_path = Path(f"{part}.lock")  # not `part` itself, which SQLite opens: see Disk.lock
    in_use = UsageError(f"Another backup is writing to {part}.")
    with contextlib.ExitStack() as opened:
        try:
            lock = disk.lock(lock_path)
        except BlockingIOError:
            raise in_use from None
        opened.callback(disk.close, lock)
        if not disk.is_at(lock, lock_path):  # its last holder has just removed it, so this lock keeps nobody out
            raise in_use
        opened.callback(remove_if_there, disk, lock_path)
        remove_if_there(disk, part)  # others may have access to it, while a new file is private
        handle = disk.open(part)
        opened.callback(disk.close, handle)
        try:
            yield handle
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            raise ReadOnly(f"The disk is full. Free some space for {part}, and run the same command again.") from error
        finally:
            remove_if_there(disk, part)


def _begin_copy(client: Client, patience_s: float, show: Show) -> tuple[str, dict[str, Any]]:
    """Have a node make a new copy of its snapshot. Returns the node's address, and the request that names the copy."""
    calls.wait_for_leader(client, patience_s)  # a call to one chosen node does not wait for it to start
    request = {"op": "backup", "copy": random.randrange(1, 1 << 31)}
    deadline = time.monotonic() + patience_s
    while True:
        try:
            return calls.first_answer(client, {**request, "offset": 0}, ANSWER_S)[0], request
        except Overloaded as error:  # a node keeps the copy of an interrupted backup for a few seconds
            if time.monotonic() > deadline:
                raise
            show(f"waiting: {error.message}")
            time.sleep(PAUSE_S)


def _fetch(
    client: Client, disk: Disk, handle: int, patience_s: float, show: Show
) -> tuple[str, dict[str, Any], dict[str, Any]]:
    """Download a new copy of a node's snapshot into the file `handle`. If the node loses that copy, start over.

    Returns the address of the node, the request that names the copy, and the node's last reply.
    """
    node, offset = None, 0
    while True:
        if node is None:
            disk.truncate(handle, 0)
            node, request = _begin_copy(client, patience_s, show)
        try:
            reply = insist(client, {**request, "offset": offset}, patience_s, show, at=node)
        except Compacted:
            if not offset:
                raise
            complain(f"{node} has lost its copy of the data, for example in a restart. Starting over.")
            node, offset = None, 0
            continue
        if reply["size"] is None:
            show(f"{node} is copying its data")
            time.sleep(PAUSE_S)
            continue
        data = binascii.a2b_base64(reply["data"])
        write_all(disk, handle, data, offset)
        offset += len(data)
        show(f"{offset >> 20:,} of {reply['size'] >> 20:,} MiB")
        if not data or offset >= reply["size"]:
            return node, request, reply


DATA_DIR: Final = Argument("--data-dir DIR", "the node's data directory", Path)


@command(
    Argument("FILE", "a file written by `ddb backup`, or - for standard input"),
    DATA_DIR,
    examples=(
        "ddb restore today.db --data-dir /var/lib/ddb",
        "gunzip < today.db.gz | ddb restore - --data-dir /var/lib/ddb",
    ),
    online=False,
)
def restore(_: None, args: argparse.Namespace) -> int:
    """Create a new cluster from a backup.

    DIR must be empty. Start one node on it. If it has a registry, run the `ddb invite --cluster-of` command from its
    log, and let the others join with empty data directories. In a secured cluster, every node needs a new join code
    (`ddb invite`), including the first.
    """
    if streams.is_stream(args.file):
        directory = _directory(args)
        with streams.open_input(args.file) as stream:
            if stream.isatty():
                raise UsageError("A backup can't be read from a terminal. Name a file, or pipe the backup in.")
            refuse_partial_data(Path("/dev/stdin" if args.file == "-" else args.file))
            meta = recovery.restore(Path("<stdin>" if args.file == "-" else args.file), directory, stream=stream)
    elif Path(args.file).is_dir():
        raise UsageError(f"{args.file} is a directory, not a backup. For a node's data directory, use `ddb recover`.")
    else:
        refuse_partial_data(Path(args.file))
        meta = recovery.restore(Path(args.file), _directory(args))
    if args.json:
        say_json({"ok": True, "rev": meta.applied, "keys": meta.count, "digest": f"{meta.digest:016x}"})
    else:
        keys = plural(meta.count, "key")
        say(f"Restored {keys} at revision {meta.applied} to {args.data_dir}. Now start a node on it.")
        if sys.stdout.isatty():
            say(
                "This is a new cluster. To replace the old one, first stop all its nodes, and then follow the restored "
                "node's log. If you only lost one member, start it with an empty directory instead."
            )
    return OK


@command(
    DATA_DIR,
    Argument("--yes", "don't ask for confirmation"),
    examples=("ddb recover --data-dir /var/lib/ddb",),
    online=False,
    json=False,
)
def recover(_: None, args: argparse.Namespace) -> int:
    """Create a new cluster from one node after losing the majority.

    Use this only if the loss is permanent: writes that never reached this node are lost. Stop all surviving nodes and
    run this on the most up-to-date one (highest term, then highest revision). Then start that node normally, and run
    the `ddb invite --cluster-of` command from its log. Start the others with empty data directories.
    """
    with recovery.Recovery(_directory(args)) as found:
        written = datetime.fromtimestamp(found.at_ms / 1000, UTC).strftime(" The last write was made at %F %T UTC.")
        voters = ", ".join(sorted(member.name for member in found.configuration.members if member.voter))
        say(f"The data goes up to revision {found.last} of term {found.term}.{written if found.at_ms else ''}")
        say(f"The voters were {voters}. Writes that never reached this node will be lost.")
        for other in found.others():
            last = other["log"]["last"]
            running = f"{other['node']} at {other['address']} is still running, at revision {last}"
            if (other["term"], last) > (found.term, found.last):
                raise DdbError(
                    f"{running} of term {other['term']}, so it may have writes that this node lacks. If the two are a "
                    "majority, just start this node. Otherwise, stop that node, and run `ddb recover` there."
                )
            say(f"{running}. Stop it first.")
        if not args.yes and not agrees("Create a new cluster from this node's data?"):
            say("Nothing was changed.")
            return ERROR
        found.begin_cluster()
    say("Done. Start this node as before, and follow its log. Then start the others with empty data directories.")
    return OK


def _directory(args: argparse.Namespace) -> Path:
    if args.data_dir is None:
        raise UsageError("--data-dir is missing. Specify the node's data directory.")
    return Path(args.data_dir)
