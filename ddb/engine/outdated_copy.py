"""A node knows whether its data directory is whole, or an outdated copy.

A copy of a running node's directory lacks the later writes, and an interrupted copy may lack the end of the log. Both
look just like the files that a crash leaves. So each run of a node keeps a *record* in identity.json:

- At its start, the node records the inode of the empty file `running`. A copy of that file has another inode.
- At its stop, the node records where its log ends.

If the record doesn't fit the directory, the data counts as outdated, and cluster/incarnations.py keeps the node out of
its cluster. A snapshot of a whole disk keeps its inodes, and so goes unnoticed here. So does a copy that `cp` writes
into the files of a crashed node.

Invariants:
- A crash, a power cut, a rename, and a complete copy of a stopped node never count as outdated.
- A record describes the latest run. It is stored as `Identity.born`, which 5.9.0 overwrites with True when it runs.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import Any, Final

from ddb.config import NodeSettings
from ddb.errors import DdbError
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.phrases import WIPED
from ddb.storage.data_directory import DataDirectory, Identity, read_identity
from ddb.storage.disk import Disk, read_file, remove_if_there
from ddb.storage.log import Log

RUNNING: Final = "running"

Record = dict[str, Any]


def record_start(data: DataDirectory, log: Log, system: OperatingSystem, settings: NodeSettings) -> None:
    """Record that a node runs on `data`, or else that the data is outdated."""
    identity = data.identity
    start = identity.starts[-1]
    record = _record_of(identity)
    will_found = identity.cluster is None and settings.registry is None
    data.why_outdated = _why_outdated(data, record, log, system, will_found) or record.get("why", "")
    missing = identity.missing or (start if data.why_outdated else None)
    if data.why_outdated and not settings.accept_outdated:
        data.change(born=record | {"why": data.why_outdated}, missing=missing)  # a reboot would erase the evidence
        return
    disk = system.disk
    disk.close(disk.open(data.path / RUNNING))
    host, boot = system.host_and_boot()
    place = {"path": str(data.path.absolute()), "inode": disk.inode(data.path / RUNNING), "host": host, "boot": boot}
    data.change(born={"start": start, **place}, missing=missing)


def record_progress(data: DataDirectory, disk: Disk) -> None:
    """Give `running` a new time. If rsync later puts a copy back, it replaces that file instead of skipping it."""
    with contextlib.suppress(OSError):
        disk.touch(data.path / RUNNING)


def record_stop(data: DataDirectory, log: Log, disk: Disk) -> None:
    """Record where `log` ends, after its last write. If that fails, the stop counts as a crash."""
    if "why" in _record_of(data.identity):
        return
    data.identity = replace(data.identity, born={"start": data.identity.starts[-1], "end": _end_of(log)})
    with contextlib.suppress(OSError, DdbError):
        if data.is_in_place():  # otherwise, missing_files.py saves the identity along with the data
            data.save(data.identity)
            # With a new inode for each run, even a copy that is later written over these files stands out.
            remove_if_there(disk, data.path / RUNNING)


def _why_outdated(data: DataDirectory, record: Record, log: Log, system: OperatingSystem, will_found: bool) -> str:
    """Why the directory may lack writes that its node has acknowledged, or "". `will_found` says that the node is
    about to create an empty database."""
    path = data.path
    original = Path(record.get("path", path))
    for folder, saved in _saved_later(data.identity, record, [path, original], system.disk, will_found):
        if "end" in saved and saved["end"] <= _end_of(log):
            return ""
        return (
            f"The data in {path} is outdated. The directory was moved, deleted or replaced while its node was running, "
            f"and the node saved its data in {folder}. To use that, stop the node and run `{_swap(path, folder)}`."
        )
    if record.get("end", []) > _end_of(log):
        return (
            f"The log in {path} has lost its end: it stops at revision {log.last[0]}, but went up to "
            f"{record['end'][1]} when the node stopped. If this directory is a copy, copy it again."
        )
    if "inode" not in record:
        return ""
    host, boot = system.host_and_boot()
    # Some file systems number their inodes afresh at each mount, and a power cut must not need an operator.
    if (record["host"] == host and record["boot"] != boot) or record["inode"] == system.disk.inode(path / RUNNING):
        return ""
    source = "" if original == path.absolute() else f" from {original}"
    return (
        f"The data in {path} was copied{source} while its node was running, or after a crash, so it may lack the "
        "latest writes. If you still have the original, use that, or copy it again after a clean stop of its node."
    )


def _saved_later(
    own: Identity, record: Record, places: list[Path], disk: Disk, is_new: bool
) -> list[tuple[Path, Record]]:
    """The folders in `places` where this node saved its data when it lost its directory (missing_files.py), each with
    its record. A folder doesn't count if the node has run on this directory since. All count if the node `is_new`."""
    found = []
    *earlier, _ = own.starts
    last_run = record.get("start", earlier[-1] if earlier else None)
    for place in places:
        names = []
        with contextlib.suppress(OSError):
            names = [name for name in disk.list(place) if name.startswith("set-aside-")]
        for folder in (place / name for name in sorted(names, reverse=True)):
            with contextlib.suppress(OSError, DdbError):  # the operator may have emptied the folder
                saved = read_identity(folder, disk, new_id=str)
                is_wiped = read_file(disk, folder / "why.txt").startswith(WIPED.encode())
                if is_wiped and (is_new or last_run in saved.starts):
                    found.append((folder, _record_of(saved)))
    return found


def _swap(path: Path, folder: Path) -> str:
    """The command that replaces the data in `path` with that in `folder`. The log leaves first and arrives last, so no
    node starts if the command is interrupted."""
    newer = quote(str(folder.absolute()))
    older = quote(f"{folder.name}-older")
    return (
        f"(cd {quote(str(path.absolute()))} && mkdir {older} && cp -p identity.json {older} && "
        f"mv log state.db* {older} && mv {newer}/state.db* . && rm {newer}/why.txt && mv -f {newer}/* . && "
        f"rmdir {newer})"
    )


def _record_of(identity: Identity) -> Record:
    return identity.born if isinstance(identity.born, dict) else {}


def _end_of(log: Log) -> list[int]:
    """The term and index of the last entry. The greater pair is more up to date (Raft §5.4.1)."""
    index, term = log.last
    return [term, index]
