"""Files, as ddb uses them.

The log, the snapshot, the data directory and the registry touch files only through a `Disk`. The simulator substitutes
a disk that tears writes, loses unsynced data and runs out of space (tools/sim/disk.py). Nothing here retries: every
method may raise OSError.

Written data is durable only after an fdatasync of its file, and a file's *name* only after an fsync of its directory.
Before that, a crash may leave any subset of the written sectors, and any subset of the names (Pillai et al., "All File
Systems Are Not Created Equal", OSDI 2014). So a file that must be whole is written under another name, synced and
renamed: see `replace_durably`.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final
from urllib.parse import quote

DATABASE_BUSY_TIMEOUT_S: Final = 0.5  # SQLite waits this long for a lock on the database, and then fails
FLUSH_EVERY_S: Final = 0.01
PAUSE_S: Final = 0.0005  # long enough for a waiting thread to get Python's global lock
EXT4_OWN_BYTES: Final = 16 << 20
# Linux's request for an inode's *generation*, which changes when a new file reuses the number of a deleted one.
FS_IOC_GETVERSION: Final = 0x80087601
NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
UNREADABLE: Final = frozenset({errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO)})
"""The error numbers of a read that hit a bad sector, or a checksum error in the file system."""


def _full_fsync(handle: int) -> None:
    """Sync a file on macOS, where a plain fsync leaves data in the drive's cache, and a power cut would lose it."""
    try:
        fcntl.fcntl(handle, fcntl.F_FULLFSYNC)  # type: ignore[attr-defined, unused-ignore]
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
            raise
        os.fsync(handle)  # some file systems, such as network ones, don't support F_FULLFSYNC


_fsync = _full_fsync if hasattr(fcntl, "F_FULLFSYNC") else os.fsync
_fdatasync = getattr(os, "fdatasync", _fsync)


@cache
def _has_reserve_for_root(device: int) -> bool:
    """Whether the file system on `device` lets this process, which runs as root, use its reserved blocks."""
    with contextlib.suppress(OSError):
        if os.stat("/proc").st_uid != 0:  # the host's root owns /proc, and a rootless container's root is another user
            return False
        for mount in Path("/proc/self/mountinfo").read_bytes().splitlines():
            _, _, number, *_, kind, _, options = mount.split(b" ")
            if number == b"%d:%d" % (os.major(device), os.minor(device)):
                return kind in (b"ext2", b"ext3", b"ext4", b"overlay") and b"resuid=" not in options
    return False


class Disk:
    """The operating system's files. Open ones are small integers, the *handles*."""

    has_vacuum_into = sqlite3.sqlite_version_info >= (3, 27)  # whether SQLite can compact a database into a new file

    # -- names

    def make_directory(self, path: Path) -> None:
        """Create the directory `path` and any missing parents, durably. It may exist already."""
        missing = [p for p in (path, *path.parents) if not p.exists()]
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for made in missing:
            fsync_directory(self, made.parent)

    def make_private(self, path: Path) -> None:
        """Let nobody but its owner use the file or directory `path`."""
        os.chmod(path, 0o700 if path.is_dir() else 0o600)

    def list(self, directory: Path) -> list[str]:
        """The names in `directory`, in any order."""
        return os.listdir(directory)

    def exists(self, path: Path) -> bool:
        """Whether there is a file or a directory at `path`."""
        try:
            os.stat(path)  # not Path.exists, which returns False if permission is denied
        except FileNotFoundError, NotADirectoryError:
            return False
        return True

    def is_at(self, handle: int, path: Path) -> bool:
        """Whether `path` still leads to the open file `handle`."""
        try:
            # Like SQLite, ignore the device, for which an overlay file system may give two different numbers.
            return os.stat(path).st_ino == os.fstat(handle).st_ino
        except FileNotFoundError, NotADirectoryError:
            return False

    def inode(self, path: Path) -> str:
        """Identify the file at `path`: a rename keeps the result, and a copy gets another. "" if there is no file."""
        try:
            handle = self.open_to_read(path)
        except FileNotFoundError:
            return ""
        try:
            generation = b""
            if sys.platform == "linux":
                with contextlib.suppress(OSError):  # not every file system has generations
                    generation = fcntl.ioctl(handle, FS_IOC_GETVERSION, bytes(8))
            return f"{os.fstat(handle).st_ino}-{generation.hex()}"
        finally:
            os.close(handle)

    def has_name(self, handle: int) -> bool:
        """Whether the open file `handle` has a name anywhere, and so outlives its handles."""
        return os.fstat(handle).st_nlink > 0

    def free_bytes(self, directory: Path) -> int:
        """How many bytes new files in `directory` may take."""
        status = os.statvfs(directory)
        if not status.f_blocks:  # some network and FUSE file systems report no size
            return sys.maxsize
        # Root may use the blocks that ext4 keeps from other users, except for those that ext4 needs itself.
        root_bytes = status.f_bfree * status.f_frsize - EXT4_OWN_BYTES if os.geteuid() == 0 else 0
        user_bytes = status.f_bavail * status.f_frsize
        # btrfs keeps blocks from root, too. It reports no inodes, which reveals it even under an overlay.
        if root_bytes > user_bytes and status.f_files and _has_reserve_for_root(os.stat(directory).st_dev):
            return root_bytes
        return user_bytes

    def files_left(self, directory: Path) -> int:
        """A number that keeps falling while a program deletes `directory`, or a tree that contained it."""
        for path in (directory, *directory.parents):
            with contextlib.suppress(OSError):
                free_inodes = os.statvfs(path).f_ffree
                if path != directory:  # the tree around it may be too large to count
                    return -free_inodes
                return sum(1 + len(files) for _, _, files in os.walk(path))
        return 0

    def touch(self, path: Path) -> None:
        """Set the modification time of the file at `path` to the present."""
        os.utime(path)

    def rename(self, old: Path, new: Path) -> None:
        """Rename `old` to `new`, replacing any file of that name."""
        os.rename(old, new)

    def remove(self, path: Path) -> None:
        """Remove the name `path`. Raises FileNotFoundError if it is not there."""
        os.remove(path)

    def fsync_dir(self, handle: int) -> None:
        """Return when the names in the directory are durable."""
        _fsync(handle)

    # -- handles

    def open(self, path: Path) -> int:
        """Open `path` for reading and writing; if it is not there, create it for its owner alone."""
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def open_to_read(self, path: Path) -> int:
        """Open `path` for reading alone. Raises FileNotFoundError if it is not there."""
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def open_directory(self, path: Path) -> int:
        """Open the directory `path` for `fsync_dir`."""
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def lock(self, path: Path) -> int:
        """Open `path`, and lock it for this process until the handle is closed or the process ends. Raises
        BlockingIOError if another process has it locked.

        Never lock a file that SQLite opens. On macOS, NFS and SMB, this lock conflicts with those of SQLite.
        """
        handle = self.open(path)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BaseException:
            os.close(handle)
            raise
        return handle

    def duplicate(self, handle: int) -> int:
        """Another handle of the open file `handle`."""
        return os.dup(handle)

    def close(self, handle: int) -> None:
        """Close the file or directory that is open as `handle`."""
        os.close(handle)

    # -- contents

    def size(self, handle: int) -> int:
        """The file's length in bytes."""
        return os.fstat(handle).st_size

    def drop_cache(self, handle: int) -> None:
        """Drop the file from the operating system's cache, if possible, so that the next reads come from the disk."""
        if sys.platform != "darwin" and hasattr(os, "posix_fadvise"):
            os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)

    def pread(self, handle: int, count: int, offset: int) -> bytes:
        """`count` bytes from `offset` on, or fewer at the file's end."""
        data = os.pread(handle, count, offset)
        while len(data) < count:  # one read returns 2 GiB at most
            more = os.pread(handle, count - len(data), offset + len(data))
            if not more:
                break
            data += more
        return data

    def pwrite(self, handle: int, data: bytes, offset: int) -> int:
        """Write `data` at `offset`. Returns how many bytes were written, which may be fewer."""
        return os.pwrite(handle, data, offset)

    def truncate(self, handle: int, size: int) -> None:
        """Make the file `size` bytes long."""
        os.ftruncate(handle, size)

    def allocate(self, handle: int, size: int) -> None:
        """Make the file at least `size` bytes long, with space on the medium for all of them. After an OSError, a part
        may have been allocated."""
        if hasattr(os, "posix_fallocate"):
            try:
                os.posix_fallocate(handle, 0, size)
                if os.fstat(handle).st_blocks * 512 >= size:
                    return  # the check is for ZFS, where posix_fallocate succeeds without reserving space
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS):
                    raise  # the three errors above only mean that the file system lacks posix_fallocate
        write_all(self, handle, os.urandom(size), 0)  # zeros might be compressed to nothing

    def fdatasync(self, handle: int) -> None:
        """Return when the file's contents and length are durable."""
        _fdatasync(handle)

    # -- databases

    def database(self, path: Path) -> sqlite3.Connection:
        """A connection, in autocommit mode, to the SQLite database in the existing file `path`. Raises sqlite3.Error.

        While the connection is open, this process must not close any other descriptor of the file. POSIX would then
        release all of the process's locks on the file. Another program that opens the database would think that it is
        alone, and remove the write-ahead log that this connection writes to.
        """
        name = quote(os.fsencode(os.path.abspath(path)))  # a path may contain bytes that are not UTF-8
        return sqlite3.connect(
            # The URI has an explicit empty host. Otherwise SQLite would take `tmp` in the path //tmp/x for a host.
            f"file://{name}?mode=rw",
            uri=True,
            isolation_level=None,
            check_same_thread=False,
            timeout=DATABASE_BUSY_TIMEOUT_S,
        )

    @contextlib.contextmanager
    def flushing(self, path: Path, handle: int) -> Iterator[None]:
        """Sync the database at `path` every few milliseconds, on a background thread, for the duration of the `with`
        block. `handle` is the open database file.

        Otherwise SQLite would sync a whole checkpoint at once, and the next fsync of the Raft log would wait behind
        hundreds of megabytes.

        Raises OSError at the end if a sync failed. The system may report such a failure only once, so SQLite's own
        fsync might not see it.
        """
        ended = threading.Event()
        failures: list[OSError] = []

        def flush() -> None:
            try:
                while not ended.wait(FLUSH_EVERY_S):
                    try:
                        # Closing this descriptor is safe, because SQLite holds no locks on the -wal file.
                        wal = os.open(f"{path}-wal", os.O_RDWR | os.O_CLOEXEC)
                    except OSError:
                        pass  # the file is missing, or no descriptor is free; SQLite syncs it at the commit
                    else:
                        try:
                            _fdatasync(wal)
                        finally:
                            os.close(wal)
                    _fdatasync(handle)
            except OSError as error:
                failures.append(error)

        flusher = threading.Thread(target=flush, name="flusher", daemon=True)
        flusher.start()
        try:
            yield
        finally:
            ended.set()
            flusher.join()
        for error in failures:
            raise OSError(error.errno, error.strerror, str(path)) from error


def pause(factor: int = 1) -> None:
    """Sleep briefly, so that the event loop gets Python's global lock. Workers call this every few hundred rows."""
    time.sleep(factor * PAUSE_S)


def write_all(disk: Disk, handle: int, data: bytes, offset: int) -> None:
    """Write all of `data` at `offset`. After an OSError, a part of it may be there."""
    written = 0
    while written < len(data):
        written += disk.pwrite(handle, data[written:] if written else data, offset + written)


def read_file(disk: Disk, path: Path, offset: int = 0, count: int | None = None) -> bytes:
    """The content of the file at `path`, or `count` bytes of it from `offset` on. Raises FileNotFoundError."""
    handle = disk.open_to_read(path)
    try:
        return disk.pread(handle, disk.size(handle) if count is None else count, offset)
    finally:
        disk.close(handle)


def remove_if_there(disk: Disk, path: Path) -> None:
    """Remove the name `path`, if it is there."""
    with contextlib.suppress(FileNotFoundError):
        disk.remove(path)


def remove_database(disk: Disk, path: Path) -> None:
    """Remove the closed SQLite database at `path`, and its side files, which would damage the next database of that
    name."""
    for suffix in ("", "-wal", "-shm", "-journal"):
        remove_if_there(disk, Path(f"{path}{suffix}"))


def fsync_directory(disk: Disk, path: Path) -> None:
    """Make the names in the directory `path` durable."""
    handle = disk.open_directory(path)
    try:
        disk.fsync_dir(handle)
    finally:
        disk.close(handle)


def replace_durably(disk: Disk, path: Path, data: bytes) -> None:
    """Make `data` the whole content of the file `path`, durably. A crash or an OSError leaves the old content or the
    new."""
    beside = path.with_suffix(".new")
    handle = disk.open(beside)
    try:
        disk.truncate(handle, 0)  # an interrupted earlier call may have left data in this file
        write_all(disk, handle, data, 0)
        disk.fdatasync(handle)
    finally:
        disk.close(handle)
    disk.rename(beside, path)
    fsync_directory(disk, path.parent)
