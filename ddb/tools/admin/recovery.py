"""Creating a new cluster from old data.

`ddb restore` uses a backup. `ddb recover` uses one node's data, after a majority has been lost for good. Both only
prepare a data directory. At its next start, the node founds the cluster as its only member, and other nodes join as
new members.

Invariants:
- A single write of identity.json commits the change. If the command is interrupted, the directory has the old state
  or the new one.
- No revision is issued twice, because people use them as fencing tokens. The new cluster begins at the number of
  microseconds since 1970. No cluster makes a million revisions a second, so none can have got that far.
- The numbers of queues' items jump with the revisions (state/queue_numbers.py).
- The cluster has a new id. So members of the old cluster are refused, and can't bring back stale data.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO, Final

from ddb.cluster.repair import ask
from ddb.engine.engine import recovered_log
from ddb.engine.migration import migrate
from ddb.errors import CorruptStore, StartupError
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Configuration
from ddb.protocol.phrases import LOST
from ddb.security.tls import machine_of
from ddb.state.queue_numbers import EARLIEST_US
from ddb.storage import sqlite_snapshot
from ddb.storage.data_directory import RESTORING, DataDirectory
from ddb.storage.disk import Disk, fsync_directory, read_file, write_all
from ddb.storage.log import Log
from ddb.storage.sqlite_snapshot import Meta
from ddb.store import Store
from ddb.tools.admin.other_files import BEGINNING_BYTES, SQLITE_MAGIC, is_truncated, what_else

COPIED_BYTES: Final = 1 << 20  # a backup is copied in chunks of this size


class OwnersDisk(Disk):
    """A disk for commands that may run as root. It gives each new file or folder to the owner of its parent directory,
    so that the user who runs the node can still use it."""

    def open(self, path: Path) -> int:
        """Like `Disk.open`. If run as root, it also gives the file to the owner of its directory."""
        handle = super().open(path)
        _give_to_owner(path)
        return handle

    def make_directory(self, path: Path) -> None:
        """Like `Disk.make_directory`. If run as root, it also gives a new directory to the owner of its parent."""
        is_new = not path.exists()
        super().make_directory(path)
        if is_new:
            _give_to_owner(path)


def _give_to_owner(path: Path) -> None:
    if os.geteuid() == 0:
        owner = path.parent.stat()
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def restore(file: Path, directory: Path, disk: Disk | None = None, stream: BinaryIO | None = None) -> Meta:
    """Fill the empty `directory` with the data for a new cluster, from the backup `file`. If the backup comes from a
    `stream`, `file` only names it in errors.

    Returns the metadata of the backup. Raises a DdbError if `directory` holds a node's data, or if `file` is damaged
    or no backup. Raises OSError if a file can't be read or written.
    """
    disk = disk or OwnersDisk()
    with ExitStack() as opened:
        if stream is None:
            source = disk.open_to_read(file)
            opened.callback(disk.close, source)

        def read(offset: int) -> bytes:
            return stream.read(COPIED_BYTES) if stream else disk.pread(source, COPIED_BYTES, offset)

        with closing(DataDirectory(directory, disk=disk)) as data:
            if data.identity.cluster is not None or disk.exists(data.log_path) or disk.exists(data.store_path):
                raise StartupError(f"{directory} already holds a node's data; give an empty directory.")
            data.change(founding=RESTORING)
            try:
                beginning, size = _copy(disk, read, data.store_path)
                meta = sqlite_snapshot.verify(disk, data.store_path)
                if meta.configuration is None:
                    raise StartupError(f"{file} holds no cluster data.")
            except BaseException as error:
                data.undo_restore()
                if isinstance(error, CorruptStore):
                    if is_truncated(beginning, size):
                        raise sqlite_snapshot.corrupt(file, f"it is truncated after {size:,} bytes") from error
                    if other := what_else(beginning):
                        raise StartupError(f"{file} is not a backup. {other}") from error
                    raise CorruptStore(error.message.replace(str(data.store_path), str(file))) from error
                raise
            _begin_cluster(data, meta.configuration, meta.applied)
            return meta


def _copy(disk: Disk, read: Callable[[int], bytes], path: Path) -> tuple[bytes, int]:
    """Write the chunks that `read(offset)` returns to `path`. Returns the beginning of the copy, and its size."""
    beginning, size = b"", 0
    handle = disk.open(path)
    try:
        disk.truncate(handle, 0)
        while chunk := read(size):
            write_all(disk, handle, chunk, size)
            size += len(chunk)
            beginning = beginning or chunk[:BEGINNING_BYTES]
            if not beginning.startswith(SQLITE_MAGIC):  # it will fail verification, and may be endless
                break
        disk.fdatasync(handle)
    finally:
        disk.close(handle)
    fsync_directory(disk, path.parent)
    return beginning, size


class Recovery:
    """The data of a stopped node, which may become a new cluster. Use it in a `with` statement.

    The attributes `last` and `term` are the revision and the Raft term of the node's newest log entry. `at_ms` is the
    time of its last write, or 0 if that is unknown.
    """

    def __init__(self, directory: Path, disk: Disk | None = None) -> None:
        """Raises StartupError if `directory` has no cluster data, or if its node is a majority by itself and so needs
        no recovery."""
        disk = disk or OwnersDisk()
        if not disk.exists(directory / "identity.json"):
            raise StartupError(f"{directory} holds no cluster data.")
        migrate(directory, disk)
        why = directory / "why.txt"
        self._is_quarantined = disk.exists(why) and read_file(disk, why).startswith(LOST.encode())
        self._data = DataDirectory(directory, disk=disk)
        try:
            if self._data.identity.cluster is None:
                raise StartupError(f"{directory} holds no cluster data.")
            self._data.expect_log()
            with Log(self._data.log_path, disk=disk) as log, Store.open(self._data.store_path, disk=disk) as store:
                if not store.verified:
                    store.verify()
                batches = recovered_log(log, store).batches()
                self.last, self.term = max(log.last, (store.meta.applied, store.meta.term))
                configurations = [store.meta.configuration, *(batch.config for batch in batches)]
            self.at_ms = max((batch.at_ms for batch in batches), default=0)
            self.configuration = next((one for one in reversed(configurations) if one), Configuration(""))
            identity = self._data.identity
            if self.configuration.voters in ((), (identity.id,)) or self.configuration.cluster != identity.cluster:
                raise StartupError(f"The node in {directory} is a majority by itself. Just start it.")
        except BaseException:
            self.close()
            raise

    def others(self) -> Iterator[dict[str, Any]]:
        """Yield the status of each other running member. Raises StartupError if one of them serves clients, because the
        cluster then needs no recovery."""
        if self._is_quarantined:  # the node set this data aside and rejoined, so the old cluster may well be running
            return
        for member in self.configuration.members:
            if member.id == self._data.identity.id:
                continue
            address = parse_address(member.address)
            status = ask(self._data.path, address, "status")  # the members refuse this request if our node was removed
            if status.get("id", member.id) == member.id and ask(self._data.path, address, "ready"):
                raise StartupError(
                    f"The cluster has a majority or was already recovered: {member.name} at {member.address} "
                    "is serving requests. Start this node normally or, to join a recovered cluster, with an empty "
                    "data directory."
                )
            if status.get("cluster") == self.configuration.cluster:
                yield status

    def begin_cluster(self) -> None:
        """Make the node found a new cluster with this data at its next start. Raises StartupError if this machine's
        clock is behind, because the new revisions are taken from it."""
        _begin_cluster(self._data, self.configuration, self.last)

    def close(self) -> None:
        """Release the data directory. May be called twice."""
        self._data.close()

    def __enter__(self) -> Recovery:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _begin_cluster(data: DataDirectory, old: Configuration, last: int) -> None:
    """Prepare `data` so that the node founds a new cluster at its next start. `old` is the configuration of the cluster
    that the data came from, and `last` is the data's last revision."""
    at_us = time.time_ns() // 1000
    if at_us <= max(last, EARLIEST_US):
        raise StartupError("This machine's clock is behind the timestamps in the data. Correct the clock and retry.")
    cluster = str(uuid.uuid4())
    own = (data.identity.id, machine_of(data.identity.id))
    removed = tuple(name for name in old.removed if name not in own)
    config = replace(old, cluster=cluster, members=(), removed=removed)
    founding = {**config.to_json(), "at": at_us // 1000, "last": at_us, "former": old.cluster}
    data.change(cluster=cluster, founding=founding, seen={}, missing=None, born=bool(data.identity.born))
