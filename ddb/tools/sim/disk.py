"""A disk in memory that loses unsynced data, tears writes, fills up and fails. The simulator and the tests use it.

It shows the worst behaviour that POSIX allows:
- Of the data written since a file's last fdatasync, any sectors may survive a crash. The file's length may be the old
  or the new one, and missing sectors are zeros. Each name that was created, replaced or removed since the directory's
  last fsync may be as it was before or as it is now.
- A failed fdatasync discards the data that it should have saved, and the next one reports success. Real kernels do that
  (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020).
- After `Crash` was raised, every operation raises it until the disk is started again. So a dead process changes
  nothing.

A commit of a database (sqlite.py) is one change. It is durable at once if `PRAGMA synchronous` is FULL. The disk
trusts SQLite to leave the old or the new state after a crash.
"""

from __future__ import annotations

import errno
import random
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, cast

from ddb.storage.disk import Disk
from ddb.tools.sim.sqlite import SimConnection, sqlite_error

SECTOR_BYTES: Final = 16  # small, so that short records tear too
# The probability that an unsynced sector survives a crash. One of these is drawn for each file.
SURVIVAL: Final = (0.0, 0.1, 0.5, 0.9, 1.0)


class Crash(BaseException):
    """The machine or the process died during an operation."""


class File:
    """One file: its durable content, its visible content, and the ranges written since the last fdatasync."""

    __slots__ = ("atomic", "durable", "inode", "maybe", "now", "path", "version", "written")

    def __init__(self, path: Path, content: bytes = b"", inode: str = "") -> None:
        self.path = path
        self.inode = inode
        self.durable = bytearray(content)
        self.now = bytearray(content)
        self.written: list[tuple[int, int]] = []
        self.version = 0  # changes whenever `now` does
        self.atomic = False  # the unsynced data is one commit of a database: it survives as a whole or not at all
        # A database commit that was interrupted or failed, and so may or may not survive: its content, and whether it
        # is atomic.
        self.maybe: tuple[bytes, bool] | None = None

    def write(self, data: bytes, offset: int) -> None:
        """Write `data` at `offset`. A gap before it is filled with zeros."""
        now = self.now
        if offset > len(now):
            now.extend(bytes(offset - len(now)))
        end = offset + len(data)
        now[offset:end] = data
        self.written.append((offset, end))
        self.version += 1

    def truncate(self, size: int) -> None:
        """Make the file `size` bytes long."""
        now = self.now
        before = len(now)
        if size < before:
            del now[size:]
            self.written.append((size, before))  # if the file grows again, these bytes differ from the durable ones
        else:
            now.extend(bytes(size - before))
        self.version += 1

    def sync(self) -> None:
        """Make the writes since the last fdatasync durable. Data that a failed fdatasync has lost stays lost."""
        now = self.now
        durable = self.durable
        size = len(now)
        if len(durable) > size:
            del durable[size:]
        else:
            durable.extend(bytes(size - len(durable)))
        for start, end in self.written:
            durable[start:end] = now[start:end]
        self.written.clear()
        self.atomic = False

    def commit(self, content: bytes, durable: bool) -> None:
        """Replace the content by that of a database after a commit."""
        self.written.append((0, max(len(content), len(self.now))))
        self.now[:] = content
        self.version += 1
        self.maybe = None
        if durable:
            self.sync()

    def fail_to_sync(self, rng: random.Random | None) -> None:
        """Simulate a failed fdatasync. The unsynced data will never become durable, except for a part that `rng`
        chooses. Reads still see all of it, as they would in the page cache."""
        if rng is not None:
            self.durable = self._survivors(rng)
        self.written.clear()

    def drop_cache(self) -> None:
        """Simulate dropping the page cache: from now on, reads no longer see the data that a failed fdatasync has
        lost."""
        left = self.durable[: len(self.now)].ljust(len(self.now), b"\0")
        for start, end in self.written:
            left[start:end] = self.now[start:end]
        self.now = left
        self.version += 1

    def die(self, rng: random.Random) -> None:
        """Simulate the death of the process. If a database commit was under way, `rng` decides whether it took
        effect."""
        if self.maybe is not None:
            content, whole = self.maybe
            self.maybe = None
            if rng.random() < 0.5:
                self.commit(content, durable=False)
                self.atomic = whole

    def crash(self, rng: random.Random) -> None:
        """Simulate a power loss: keep the durable content, and a random part of the unsynced writes."""
        self.die(rng)
        if self.written or self.now != self.durable:
            self.durable = self._survivors(rng)
            self.now = bytearray(self.durable)
            self.written.clear()
            self.atomic = False
            self.version += 1

    def _survivors(self, rng: random.Random) -> bytearray:
        """A possible durable content after a crash."""
        now = self.now
        durable = self.durable
        if self.atomic:
            return bytearray(rng.choice([durable, now]))
        size = rng.choice([len(durable), len(now)])
        left = durable[:size].ljust(size, b"\0")
        survival = rng.choice(SURVIVAL)
        for start, end in self.written if survival else ():
            end = min(end, size, len(now))
            for sector in range(start // SECTOR_BYTES, -(-end // SECTOR_BYTES)):
                low = max(start, sector * SECTOR_BYTES)
                high = min(end, (sector + 1) * SECTOR_BYTES)
                if low < high and rng.random() < survival:
                    left[low:high] = now[low:high]
        return left


@dataclass(slots=True)
class Fault:
    """A planned failure of a disk operation. `SimDisk.fail` explains the fields."""

    operation: str
    errno: int
    pattern: str
    nth: int
    times: int | None
    calls: int = 0

    def strikes(self, operation: str, path: Path) -> bool:
        """Whether this call of `operation` on `path` fails."""
        if operation != self.operation or not fnmatchcase(str(path), self.pattern):
            return False
        self.calls += 1
        return self.calls >= self.nth and (self.times is None or self.calls < self.nth + self.times)


class SimDisk(Disk):
    """A `ddb.storage.disk.Disk` for one process.

    - `room_bytes` is the free space. None means no limit.
    - After `crash_at` changing operations, the next one raises Crash. `changes` counts them.
    - `on_change(operation, path)` is called before each change, and may raise Crash.
    - `calls` counts all operations by name. A commit of a database is called "commit".
    - `rng` decides how much a failed fdatasync loses. None means everything.
    """

    has_vacuum_into = False  # SQLite would write a real file

    def __init__(self, rng: random.Random | None = None) -> None:
        self.names: dict[Path, File] = {}
        self.durable_names: dict[Path, File] = {}
        self.directories: dict[Path, None] = {}
        self.handles: dict[int, File | Path] = {}
        self.locks: dict[Path, int] = {}
        self.connections: dict[int, SimConnection] = {}
        self.calls: Counter[str] = Counter()
        self.faults: list[Fault] = []
        self.rng = rng
        self.room_bytes: int | None = None
        self.crash_at: int | None = None
        self.changes = 0
        self.mounts = 0  # counts the power cuts. Each one changes all inodes, as on some real file systems.
        self.on_change: Callable[[str, Path], None] | None = None
        self.down = False
        self._reading: set[int] = set()  # handles that are open for reading only
        self._next_handle = 1

    # --- for tests and the simulator

    def crash(self, rng: random.Random) -> None:
        """The machine loses power and starts again. `rng` decides which unsynced data survives."""
        used_before = self._used_bytes()
        for path in sorted({*self.names, *self.durable_names}, key=str):
            now = self.names.get(path)
            durable = self.durable_names.get(path)
            survivor = now if now is durable else rng.choice([now, durable])
            if survivor is None:
                self.names.pop(path, None)
            else:
                self.names[path] = survivor
        self.names = {path: self.names[path] for path in sorted(self.names, key=str)}
        for path, file in self.names.items():
            file.path = path
            file.crash(rng)
        self.durable_names = dict(self.names)
        self.mounts += 1
        self._revive(used_before)

    def restart(self, rng: random.Random) -> None:
        """The process is killed and starts again; the machine keeps running. Written data stays visible. Locks and
        handles are gone. `rng` decides whether a commit that was under way has happened."""
        used_before = self._used_bytes()
        for path in sorted(self.names, key=str):
            self.names[path].die(rng)
        self._revive(used_before)

    def wipe(self) -> None:
        """Erase the disk, and close all connections."""
        used_before = self._used_bytes()
        for table in (self.names, self.durable_names, self.directories):
            table.clear()
        self._revive(used_before)

    def fail(self, operation: str, error: int, *, path: str = "*", nth: int = 1, times: int | None = None) -> None:
        """Make `operation` raise OSError with the errno `error`, beginning with the `nth` call, for `times` calls or
        for ever. Only calls with a path that matches the shell pattern `path` count. `faults.clear()` ends it."""
        self.faults.append(Fault(operation, error, path, nth, times))

    def flip(self, path: Path, rng: random.Random, below: int | None = None) -> int | None:
        """Flip one durable bit of the file at `path`, before the offset `below`. Returns the offset of its byte, or
        None if there is no byte. If the byte was written since the last fdatasync, reads still return it undamaged, as
        they would from the page cache."""
        file = self.names[path]
        end = len(file.durable) if below is None else min(below, len(file.durable))
        if not end:
            return None
        offset = rng.randrange(end)
        bit = 1 << rng.randrange(8)
        file.durable[offset] ^= bit
        if offset < len(file.now) and not any(start <= offset < end for start, end in file.written):
            file.now[offset] ^= bit
        file.version += 1
        return offset

    def content(self, path: Path) -> bytes:
        """The present content of the file."""
        return bytes(self.names[path].now)

    def put(self, path: Path, content: bytes) -> None:
        """Create or replace the file durably, with its directories."""
        self.names[path] = self.durable_names[path] = self._new_file(path, content)
        self.directories.update(dict.fromkeys(path.parents))

    def copy(self) -> SimDisk:
        """Return a new disk without faults that has the current content of this one, all of it durable."""
        other = SimDisk()
        other.directories.update(self.directories)
        other.mounts = self.mounts
        for path, file in self.names.items():
            other.put(path, bytes(file.now))
            other.names[path].inode = file.inode
        return other

    # --- names

    def make_directory(self, path: Path) -> None:
        """A new directory is durable at once."""
        self._called("make_directory", path)
        if path in self.names:
            raise FileExistsError(errno.EEXIST, "File exists", str(path))
        if any(parent in self.names for parent in path.parents):
            raise NotADirectoryError(errno.ENOTDIR, "Not a directory", str(path))
        if path not in self.directories:
            self._changes("make_directory", path)
            self.directories.update(dict.fromkeys((path, *path.parents)))

    def make_private(self, path: Path) -> None:
        pass  # there are no other users

    def touch(self, path: Path) -> None:
        pass  # files have no times

    def free_bytes(self, directory: Path) -> int:
        self._called("free_bytes", directory)
        return 1 << 62 if self.room_bytes is None else self.room_bytes

    def list(self, directory: Path) -> list[str]:
        self._called("list", directory)
        self._expect_directory(directory)
        return sorted(p.name for table in (self.names, self.directories) for p in table if p.parent == directory != p)

    def exists(self, path: Path) -> bool:
        self._called("exists", path)
        return path in self.names or path in self.directories

    def is_at(self, handle: int, path: Path) -> bool:
        return self._file(handle) is self.names.get(path)

    def inode(self, path: Path) -> str:
        return f"{self.names[path].inode}-{self.mounts}" if path in self.names else ""

    def has_name(self, handle: int) -> bool:
        return self._file(handle) in self.names.values()

    def files_left(self, directory: Path) -> int:
        return sum(directory in path.parents for path in self.names)

    def rename(self, old: Path, new: Path) -> None:
        self._called("rename", old)
        file = self._existing(old)
        self._expect_directory(new.parent)
        self._changes("rename", new)
        self._give_back(self.names.get(new))
        self.names[new] = self.names.pop(old)
        file.path = new

    def remove(self, path: Path) -> None:
        self._called("remove", path)
        file = self._existing(path)
        self._changes("remove", path)
        self._give_back(file)
        del self.names[path]

    def fsync_dir(self, handle: int) -> None:
        directory = self._directory(handle)
        self._called("fsync_dir", directory)
        self._changes("fsync_dir", directory)
        own = str(directory)
        names = self.names
        durable_names = self.durable_names
        for path in [p for p in durable_names if p not in names and _directory(p) == own]:
            del durable_names[path]
        for path, file in names.items():
            if _directory(path) == own and durable_names.get(path) is not file:
                durable_names[path] = file

    # --- handles

    def open(self, path: Path) -> int:
        self._called("open", path)
        file = self.names.get(path)
        if file is None:
            if path in self.directories:
                raise IsADirectoryError(errno.EISDIR, "Is a directory", str(path))
            self._expect_directory(path.parent)
            self._changes("open", path)
            file = self.names[path] = self._new_file(path)
        return self._handle(file)

    def open_to_read(self, path: Path) -> int:
        self._called("open_to_read", path)
        handle = self._handle(self._existing(path))
        self._reading.add(handle)
        return handle

    def open_directory(self, path: Path) -> int:
        self._called("open_directory", path)
        self._expect_directory(path)
        return self._handle(path)

    def duplicate(self, handle: int) -> int:
        return self._handle(self._file(handle))

    def lock(self, path: Path) -> int:
        if path in self.locks:
            raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable", str(path))
        handle = self.locks[path] = self.open(path)
        return handle

    def close(self, handle: int) -> None:
        if self.down:
            raise Crash
        if self.handles.pop(handle, None) is None:
            raise OSError(errno.EBADF, "Bad file descriptor")
        self._reading.discard(handle)
        for path in [p for p, holder in self.locks.items() if holder == handle]:
            del self.locks[path]

    # --- contents

    def size(self, handle: int) -> int:
        return len(self._file(handle).now)

    def drop_cache(self, handle: int) -> None:
        file = self._file(handle)
        self._called("drop_cache", file.path)
        file.drop_cache()

    def pread(self, handle: int, count: int, offset: int) -> bytes:
        file = self._file(handle)
        self._called("pread", file.path)
        return bytes(file.now[offset : offset + count])

    def pwrite(self, handle: int, data: bytes, offset: int) -> int:
        """Write `data` at `offset`. If the write fails or a crash interrupts it, any part of the data may be in the
        file."""
        file = self._file(handle)
        if handle in self._reading:
            raise OSError(errno.EBADF, "Bad file descriptor")
        self.calls["pwrite"] += 1
        if self.room_bytes is not None:
            data = self._fitting(data, offset + len(data) - len(file.now))
        try:
            self._changes("pwrite", file.path)
        except Crash:
            file.write(data, offset)
            raise
        file.write(data, offset)
        if self.faults:
            self._strike("pwrite", file.path)
        return len(data)

    def truncate(self, handle: int, size: int) -> None:
        file = self._file(handle)
        self._called("truncate", file.path)
        self._changes("truncate", file.path)
        if self.room_bytes is not None:
            self.room_bytes += max(0, len(file.now) - size)
        file.truncate(size)

    def allocate(self, handle: int, size: int) -> None:
        file = self._file(handle)
        self._called("allocate", file.path)
        self._changes("allocate", file.path)
        grows = max(0, size - len(file.now))
        if self.room_bytes is not None:
            if grows > self.room_bytes:
                raise OSError(errno.ENOSPC, "No space left on device")
            self.room_bytes -= grows
        if grows:
            file.truncate(size)

    def fdatasync(self, handle: int) -> None:
        """Make the file durable. If a planned fault makes this fail, the unsynced data is lost
        (`File.fail_to_sync`)."""
        file = self._file(handle)
        try:
            self._called("fdatasync", file.path)
        except OSError:
            file.fail_to_sync(self.rng)
            raise
        self._changes("fdatasync", file.path)
        file.sync()

    def database(self, path: Path) -> sqlite3.Connection:
        """Open the SQLite database at `path`. Connections to one file see each other's commits. If two write at once,
        the second can't commit."""
        try:
            self._called("database", path)
            file = self._existing(path)
        except OSError as error:
            raise sqlite_error(sqlite3.SQLITE_CANTOPEN, "unable to open database file") from error
        self._next_handle += 1
        connection = self.connections[self._next_handle] = SimConnection(self, self._next_handle, file)
        return cast(sqlite3.Connection, connection)

    @contextmanager
    def flushing(self, path: Path, handle: int) -> Iterator[None]:
        """Does nothing. The real disk flushes a large file in the background so that it does not delay other fsyncs,
        but simulated fsyncs never delay each other."""
        yield

    def commit(self, file: File, content: bytes, durable: bool) -> None:
        """Replace the database in `file` by `content`, for a SQLite commit. Raises sqlite3.OperationalError if the disk
        is full or a planned fault strikes."""
        try:
            self._called("commit", file.path)
            grows = len(content) - len(file.now)
            if self.room_bytes is not None and grows > self.room_bytes:
                raise OSError(errno.ENOSPC, "No space left on device")
            self._changes("commit", file.path)
        except Crash:
            file.maybe = content, durable
            raise
        except OSError as error:
            if error.errno == errno.ENOSPC:
                raise sqlite_error(sqlite3.SQLITE_FULL, "database or disk is full") from error
            if error.errno == errno.EDQUOT:
                raise sqlite_error(sqlite3.SQLITE_IOERR_WRITE, "disk I/O error") from error
            file.maybe = content, durable
            raise sqlite_error(sqlite3.SQLITE_IOERR_FSYNC, "disk I/O error") from error
        if self.room_bytes is not None:
            self.room_bytes -= grows
        file.commit(content, durable)

    def expect_up(self) -> None:
        if self.down:
            raise Crash

    # --- internals

    def _called(self, operation: str, path: Path) -> None:
        if self.down:
            raise Crash
        self.calls[operation] += 1
        if self.faults:
            self._strike(operation, path)

    def _strike(self, operation: str, path: Path) -> None:
        # Ask every fault, even after one has struck, because each must count this call.
        struck = [fault for fault in self.faults if fault.strikes(operation, path)]
        if struck:
            raise OSError(struck[0].errno, f"simulated failure of {operation}", str(path))

    def _changes(self, operation: str, path: Path) -> None:
        """Count a change that is about to happen. Raises Crash instead if `crash_at` or `on_change` has planned a crash
        here."""
        self.changes += 1
        try:
            if self.on_change is not None:
                self.on_change(operation, path)
            if self.crash_at is not None and self.changes > self.crash_at:
                raise Crash
        except Crash:
            self.down = True
            raise

    def _fitting(self, data: bytes, grows: int) -> bytes:
        """Return as much of `data` as fits on the disk, and subtract that from the free space. `grows` is by how many
        bytes all of `data` would extend the file. Raises OSError if nothing fits."""
        assert self.room_bytes is not None
        grows = max(0, grows)
        if grows > self.room_bytes:
            data = data[: len(data) - grows + self.room_bytes]
            grows = self.room_bytes
            if not data:
                raise OSError(errno.ENOSPC, "No space left on device")
        self.room_bytes -= grows
        return data

    def closed(self, handle: int) -> None:
        self.connections.pop(handle, None)

    def _give_back(self, file: File | None) -> None:
        """Add the size of a deleted or replaced `file` to the free space."""
        if self.room_bytes is not None and file is not None:
            self.room_bytes += len(file.now)

    def _used_bytes(self) -> int:
        return sum(len(file.now) for file in self.names.values())

    def _revive(self, used_before: int) -> None:
        """Bring the disk back up for a new process: close all handles and locks, and recompute the free space."""
        for handle in list(self.connections):
            self.connections[handle].close()
        for table in (self.handles, self.locks, self._reading):
            table.clear()
        self.crash_at = None
        self.down = False
        if self.room_bytes is not None:
            self.room_bytes = max(0, self.room_bytes + used_before - self._used_bytes())

    def _new_file(self, path: Path, content: bytes = b"") -> File:
        self._next_handle += 1
        return File(path, content, inode=f"{path}:{self._next_handle}")

    def _handle(self, what: File | Path) -> int:
        self._next_handle += 1
        self.handles[self._next_handle] = what
        return self._next_handle

    def _file(self, handle: int) -> File:
        if self.down:
            raise Crash
        file = self.handles.get(handle)
        if type(file) is not File:
            raise OSError(errno.EBADF, "Bad file descriptor")
        return file

    def _directory(self, handle: int) -> Path:
        if self.down:
            raise Crash
        path = self.handles.get(handle)
        if path is None or type(path) is File:
            raise OSError(errno.EBADF, "Bad file descriptor")
        return cast(Path, path)

    def _existing(self, path: Path) -> File:
        file = self.names.get(path)
        if file is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
        return file

    def _expect_directory(self, path: Path) -> None:
        if path not in self.directories:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))


def _directory(path: Path) -> str:
    """`str(path.parent)`, but four times as fast."""
    return str(path).rpartition("/")[0] or "/"
