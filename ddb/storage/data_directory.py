"""A node's data directory, which only one process uses at a time.

    identity.json   the ids of the node and of its cluster
    log/            the log (log.py)
    state.db        the snapshot (sqlite_snapshot.py)
    certificate.pem proves which machine this is, in a secured cluster (security/joining.py)
    ddb.sock        takes the connections of local programs
    ddb.log         the output of a node that a program has started (local/embedded.py)
    ddb.address     where such a node last listened
    secured         marks a node that learnt from a peer that its cluster is secured
    restored.json   marks a restored node that still watches its old cluster (cluster/fence.py)
    removed.json    which users this node has seen removed (service/removed_users.py)
    ballast         space kept for when the disk is full (ballast.py)
    backup.json     which revision was last backed up from here, and when (engine/backup_copy.py)
    set-aside-…/    old data that the node no longer uses, with the reason in why.txt
    migration-…/    new files for the data of an old version, until they replace it (engine/migration.py)
    running         exists while a node runs, and after a crash (engine/outdated_copy.py)
    lock            locked while a process uses the directory

The node's id is created with the directory. So a node whose disk was wiped joins as a new member, and can't vote under
its old id, whose votes and entries it has forgotten.
"""

from __future__ import annotations

import contextlib
import json
import logging
import re
import uuid
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any, Final, TypeGuard
from zlib import crc32

from ddb.errors import CorruptLog, StartupError
from ddb.storage.ballast import BALLAST_BYTES, Ballast
from ddb.storage.disk import NO_SPACE, Disk, fsync_directory, read_file, remove_database, replace_durably

FORMAT: Final = 2  # the version of the directory's layout and files
# identity.json lists the ids of this many of the node's latest starts (runs of its process), and drops older ones.
STARTS_MAX: Final = 50
RESTORING: Final = {"restoring": True}
"""The value of `Identity.founding` while `ddb restore` writes the snapshot. If the restore fails, the value stays, so
that no node takes the directory for a new one. The unfinished snapshot is removed."""
START_ANEW: Final = (
    "Restore that file. Alternatively, if the other members have a majority without this node, move the whole "
    "directory aside and restart the node to join as a new member."
)
HOST_FILES: Final = frozenset(
    {
        "lost+found",
        "lock",
        "identity.json",
        "ballast",
        "certificate.pem",
        "ddb.sock",
        "ddb.log",
        "ddb.address",
        "authority.pem",
        "codes.json",
        "admin.ddb",
    }
)
"""Files that hold no replicated data. They stay in place when `set_aside` moves the rest into a folder."""
_OWN_FILE: Final = re.compile(
    r"log|private|secured|running|(state|backup|incoming|outgoing)\.db(-wal|-shm|-journal|\.new)?|certificate-\w+\.pem"
    r"|(identity|restored|removed|backup|network|registry|certificate)\.(json|new)"
)
START: Final = re.compile(r"[0-9]{1,9}-[\w.]{1,16}")

log = logging.getLogger(__name__)


class CorruptIdentity(StartupError):
    """identity.json is damaged."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The content of identity.json. A *start* is one run of a node's process. Members compare the ids of their starts
    to detect a data directory that was replaced with an old copy (cluster/incarnations.py)."""

    id: str
    cluster: str | None = None
    founding: dict[str, Any] | None = None  # the first configuration of the cluster, while this node is founding it
    # False until the log is created; from then on, a missing log means lost data. It then holds the record of the
    # node's latest run (engine/outdated_copy.py), or just True if there is none.
    born: bool | dict[str, Any] = False
    starts: tuple[str, ...] = ()  # the ids of this node's latest starts
    # For each other member: the id of its latest start that this node knows of, and its address.
    seen: dict[str, tuple[str, str]] = field(default_factory=dict)
    # If set, the data is outdated. It is the id of a start that another member saw but `starts` lacks, or of the start
    # that found the directory incomplete.
    missing: str | None = None
    aside: str | None = None  # the folder into which old data is being moved

    @property
    def former(self) -> str | None:
        """After `ddb restore` or `ddb recover`, the cluster that the data came from, until the new one is founded."""
        return (self.founding or {}).get("former")


def is_start(word: object) -> TypeGuard[str]:
    """Whether `word` is a valid id for one start of a node: a counter and a random suffix, such as "7-3fa85f64"."""
    return type(word) is str and START.fullmatch(word) is not None


def lacks(starts: Sequence[str], seen: str) -> bool:
    """Whether a data directory that lists `starts` has missed the start `seen`, which shows that it is an old copy.

    Only the latest STARTS_MAX starts are listed, so a start from before all of them does not count as missed.
    """
    return seen not in starts and (not starts or _number(seen) >= min(map(_number, starts)))


def _number(start: str) -> int:
    return int(start.partition("-")[0])


class DataDirectory:
    """An open data directory. `close()` may be called twice."""

    def __init__(
        self,
        path: Path,
        disk: Disk | None = None,
        new_id: Callable[[], str] = lambda: str(uuid.uuid4()),
        ballast_bytes: int = BALLAST_BYTES,
    ) -> None:
        """Create the directory `path` if needed, lock it, and read its identity. A new directory gets the id
        `new_id()`.

        Raises StartupError if it can't be written, is in use, or holds something else.
        """
        self.path = path
        self.log_path = path / "log"
        self.store_path = path / "state.db"
        self.why_outdated = ""  # set if the directory itself shows that it may lack writes
        self._disk = disk = disk or Disk()
        self._lock: int | None = lock_directory(path, disk, "identity.json")
        try:
            self.identity = read_identity(path, disk, new_id)
            self.ballast = Ballast(disk, path / "ballast", ballast_bytes)
            if self.identity.aside is not None:
                self._move_aside(self.identity.aside)
            if self.identity.founding == RESTORING:
                self.undo_restore()
            self.is_marked_secured = disk.exists(path / "secured")
            starts = self.identity.starts
            start = f"{max(map(_number, starts), default=0) + 1}-{new_id()[:8]}"
            self.save(replace(self.identity, starts=(*starts, start)[-STARTS_MAX:], aside=None))
        except BaseException:
            disk.close(self._lock)
            raise

    def open_files(self) -> dict[Path, int]:
        """The handles of the lock and the ballast, by their paths."""
        return {} if self._lock is None else {self.path / "lock": self._lock, **self.ballast.open_files()}

    def is_in_place(self) -> bool:
        """Whether `path` still leads to the directory that this process has locked."""
        return self._lock is not None and self._disk.is_at(self._lock, self.path / "lock")

    def lock_again(self) -> None:
        """Replace a lock whose file is gone. Raises BlockingIOError if another process has the directory by now."""
        old, self._lock = self._lock, self._disk.lock(self.path / "lock")
        if old is not None:
            self._disk.close(old)

    def expect_log(self) -> None:
        """Raise CorruptLog if this node once had a log, but the log's folder is now missing or has no log files."""
        names = self._disk.list(self.log_path) if self._disk.exists(self.log_path) else []
        if self.identity.born and not any(name.endswith(".log") for name in names):
            raise CorruptLog(
                f"The log in {self.path} is missing, so this node may have lost writes that it acknowledged. Restore "
                "the log, or start the node once with --repair to set its data aside and rejoin the cluster."
            )

    def change(self, **fields: Any) -> None:
        """Change these fields of the identity, durably. Raises StartupError if the disk refuses."""
        changed = replace(self.identity, **fields)
        if changed != self.identity:
            self.save(changed)

    def save(self, identity: Identity) -> None:
        """Write `identity` to identity.json, durably. Raises StartupError if the disk refuses."""
        try:
            replace_durably(self._disk, self.path / "identity.json", encode_identity(identity))
        except OSError as error:
            if error.errno in NO_SPACE and self.ballast.give():
                self.save(identity)
                return
            raise StartupError(f"Could not write {error.filename or self.path}: {error.strerror}.") from error
        self.identity = identity

    def note(self, seen: dict[str, tuple[str, str]]) -> None:
        """Save the id of each other member's latest start (run of its process), and its address. If the write fails,
        the next change of the identity saves it."""
        try:
            self.change(seen=seen)
        except StartupError as error:
            log.warning("%s", error.message)
            self.identity = replace(self.identity, seen=seen)

    def mark_secured(self) -> None:
        """Record that the cluster is secured, before the log says so. This takes a file of its own, because older
        versions refuse an identity.json with unknown fields."""
        if self.is_marked_secured:
            return
        self.is_marked_secured = True
        try:
            self._disk.close(self._disk.open(self.path / "secured"))
            fsync_directory(self._disk, self.path)
        except OSError as error:
            log.warning("Could not write %s: %s.", self.path / "secured", error.strerror)

    def accept(self, start: str) -> None:
        """Add `start`, the id of a run of this node that its data knows nothing of, to `Identity.starts`. The data then
        no longer counts as an old copy. This implements `--accept-outdated`."""
        *before, present = self.identity.starts
        self.change(starts=(*before, start, present), missing=None)

    def set_aside(self, why: str, at_ms: int, id: str, leaves_cluster: bool = False) -> Path:
        """Move all data into a new `set-aside-…` folder, and return that folder. The directory then belongs to an empty
        node with the given `id`, in the same cluster unless it `leaves_cluster`.

        If this is interrupted, either nothing has happened, or the next start finishes it. Raises OSError and
        StartupError.
        """
        folder = new_set_aside_folder(self._disk, self.path, at_ms)
        old = self.identity
        self._disk.make_directory(folder)
        replace_durably(self._disk, folder / "why.txt", f"{why}\n".encode(errors="backslashreplace"))
        replace_durably(self._disk, folder / "identity.json", encode_identity(old))
        starts = old.starts if id == old.id else ()
        self.save(
            Identity(id, None if leaves_cluster else old.cluster, starts=starts, seen=old.seen, aside=folder.name)
        )
        self._move_aside(folder.name)
        self.change(aside=None)
        return folder

    def other_files(self) -> list[Path]:
        """The files and folders that the node does not manage, such as data that was set aside, or a backup."""
        names = sorted(self._disk.list(self.path))
        return [self.path / name for name in names if name not in HOST_FILES and not _OWN_FILE.fullmatch(name)]

    def set_aside_folders(self) -> list[Path]:
        """The folders with data that was set aside."""
        return [self.path / name for name in sorted(self._disk.list(self.path)) if name.startswith("set-aside-")]

    def reasons_set_aside(self) -> dict[Path, str]:
        """Why the data in each of those folders was set aside."""
        reasons = {}
        for folder in self.set_aside_folders():
            with contextlib.suppress(OSError):  # the operator may have changed or removed the folder
                reasons[folder] = read_file(self._disk, folder / "why.txt").decode(errors="replace").strip()
        return reasons

    def _move_aside(self, folder: str) -> None:
        for name in self._disk.list(self.path):
            if name not in HOST_FILES and not name.startswith("set-aside-"):
                _move(self._disk, self.path / name, self.path / folder / name)
        fsync_directory(self._disk, self.path / folder)
        fsync_directory(self._disk, self.path)

    def undo_restore(self) -> None:
        """Remove the snapshot that an unfinished `ddb restore` has written."""
        remove_database(self._disk, self.store_path)
        fsync_directory(self._disk, self.path)

    def close(self) -> None:
        """Unlock the directory, so that another process can use it."""
        self.ballast.close()
        if self._lock is not None:
            self._disk.close(self._lock)
            self._lock = None


def new_set_aside_folder(disk: Disk, path: Path, at_ms: int) -> Path:
    """An unused name for a `set-aside-…` folder in the directory `path`."""
    time = datetime.fromtimestamp(at_ms / 1000, UTC).strftime("%Y-%m-%dT%H-%M-%S")
    names = (f"set-aside-{time}{'' if n == 0 else f'-{n}'}" for n in count())
    return next(path / name for name in names if not disk.exists(path / name))


def encode_identity(identity: Identity) -> bytes:
    """The content of identity.json."""
    fields = {"format": FORMAT, **asdict(identity)}
    return json.dumps({**fields, "checksum": _checksum(fields)}, indent=1).encode()


def _checksum(fields: dict[str, Any]) -> int:
    return crc32(json.dumps(fields, sort_keys=True).encode())


def _move(disk: Disk, old: Path, new: Path) -> None:
    """Move a file, or a directory file by file, so that an interrupted move can go on."""
    try:
        names = disk.list(old)
    except OSError:  # a file
        disk.rename(old, new)
        return
    disk.make_directory(new)
    for name in names:
        _move(disk, old / name, new / name)
    fsync_directory(disk, new)
    fsync_directory(disk, old)  # or a power failure could bring the files back


def lock_directory(path: Path, disk: Disk, main_file: str) -> int:
    """Make the directory `path` if need be, readable by its owner alone, and lock it for this process. Returns the
    lock's handle.

    A directory that contains `main_file` is recognized as ddb's own. Raises StartupError if another process uses the
    directory, if it can't be written, or if it holds unrelated files. The last check keeps a mistake such as
    `--data-dir /tmp` from making a shared directory private.
    """
    try:
        disk.make_directory(path)
        names = {name for name in disk.list(path) if not name.startswith((".", "set-aside-"))}
        foreign = {name for name in names if not name.endswith(".new")} - HOST_FILES
        if foreign and not names & {main_file, "log", "state.db"}:
            message = f"The directory {path} contains unrelated files, such as {min(foreign)}. Use an empty directory."
            # After `mv`, a running server creates the directory again to save its data. `ln -s` then puts a link in it.
            if saved := [name for name in disk.list(path) if name.startswith("set-aside-")]:
                message += (
                    " If you moved this directory while its server was running, the newest data is in "
                    f"{path / max(saved)}. Move that folder into the new directory before you start the server there."
                )
            raise StartupError(message)
        lock = disk.lock(path / "lock")
    except BlockingIOError:
        raise StartupError(
            f"The data directory {path} is in use by another process. Stop that process, or give this server its own "
            "port and directory.",
            in_use=True,
        ) from None
    except OSError as error:
        place = error.filename or path
        raise StartupError(f"The data directory {path} can't be used: {error.strerror} ({place}).") from error
    try:
        disk.make_private(path)
    except OSError as error:
        log.warning(
            "Could not restrict the permissions of %s: %s. Other users can read the data.", path, error.strerror
        )
    return lock


def read_identity(path: Path, disk: Disk, new_id: Callable[[], str]) -> Identity:
    """The identity in the directory `path`, or a new one if that holds no data. Raises StartupError."""
    file = path / "identity.json"
    try:
        fields = json.loads(read_file(disk, file))
        checksum = fields.pop("checksum", None)
        is_whole = checksum == _checksum(fields)
        format = fields.pop("format")
        if format != FORMAT:
            raise StartupError(
                f"{file} has format {format}, but this version supports only format {FORMAT}. Use the version of ddb "
                "that wrote it, or a later one."
            )
        if not is_whole:
            raise ValueError("checksum mismatch")
        fields["starts"] = tuple(fields.get("starts", ()))
        fields["seen"] = {id: (start, address) for id, (start, address) in fields.get("seen", {}).items()}
        identity = Identity(**fields)
        if type(identity.id) is not str or not identity.id:
            raise ValueError("missing id")
        return identity
    except FileNotFoundError:
        if disk.exists(path / "log") or disk.exists(path / "state.db"):
            raise StartupError(f"{path} contains data but no identity.json. {START_ANEW}") from None
        return Identity(new_id())
    except OSError as error:
        raise StartupError(f"Could not read {file}: {error}.") from error
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise CorruptIdentity(f"{file} is not a valid identity file ({error}). {START_ANEW}") from error
