"""Snapshots that one member sends to another.

A member whose log ends before the leader's log begins, or whose data proved wrong, gets a copy of the leader's last
checkpoint, and then the log entries that follow it (Raft §7). The copy travels in chunks. The receiver acknowledges
each chunk with the offset up to which it has written the file. A smaller offset than before means that it has started
over. If no acknowledgement comes, the sender sends an empty chunk as a *probe*. It resends chunks only if the answer to
the probe shows that they were lost.

A receiver whose disk is full keeps the chunk that did not fit, and answers nothing until it has written that chunk. So
the sender only probes meanwhile.

Invariants:
- A snapshot replaces nothing before its SHA-256, every row's checksum and the digest of all rows have been verified.
- The leader keeps the log entries that follow a snapshot while it sends the snapshot. Afterwards it keeps them until
  the receiver has caught up, but for a minute at most (log_retention.py).
"""

from __future__ import annotations

import hashlib
import logging
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from ddb.config import Bounds
from ddb.engine.checkpoints import RETRY_S, Background, Checkpoints
from ddb.engine.log_retention import WHOLE_LOG
from ddb.errors import CorruptStore
from ddb.protocol.messages import InstallSnapshot, SnapshotReply, SnapshotRequest
from ddb.raft_state import Ready
from ddb.replica.replica import Replica
from ddb.replication import Sending
from ddb.storage import sqlite_snapshot
from ddb.storage.disk import NO_SPACE, Disk, read_file, remove_if_there, write_all
from ddb.storage.sqlite_snapshot import Copy, Meta, corrupt
from ddb.store import Store
from ddb.util.terminal import DETAIL

log = logging.getLogger(__name__)

# The sender waits once this many chunks are unacknowledged. That is enough to keep sending while the receiver waits for
# an fdatasync.
CHUNKS_IN_FLIGHT: Final = 48
# A member gets at most this many chunks per iteration of the event loop. More would delay the loop's other work.
CHUNKS_AT_ONCE: Final = 2
SEND_TIMEOUT_S: Final = 60.0  # a transfer is given up after this long without progress
# After this long without an acknowledgement, the sender sends an empty chunk as a *probe*. The answer shows whether
# chunks were lost, which happens if there was no connection when they were sent.
PROBE_AFTER_S: Final = 0.25
REQUEST_EVERY_S: Final = 2.0
# Some file systems, such as NFS, report a full disk only at the fdatasync. The whole file must then be sent again, and
# the receiver lets this much time pass first.
RECEIVE_AGAIN_S: Final = 30.0
SYNC_EVERY_BYTES: Final = 32 << 20  # the receiver syncs this often, to avoid one very long sync at the end


@dataclass(slots=True)
class _Sending:
    """The progress of sending the snapshot to one member."""

    next: int  # offset of the next chunk
    acknowledged: int
    deadline: float
    probe_at: float
    has_probed: bool = False  # whether a probe was sent since the last acknowledgement
    window_chunks: int = 1  # becomes CHUNKS_IN_FLIGHT once the receiver has shown that it can write a chunk


class SnapshotTransfer:
    """Sends snapshots to other members, and receives them. The outgoing copy and the incoming file are kept in
    `directory`."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        checkpoints: Checkpoints,
        directory: Path,
        background: Background,
        chunk_bytes: int = Bounds().snapshot_chunk_bytes,
    ) -> None:
        self._replica = replica
        self._state = replica.state
        self._raft = replica.raft
        self._store = store
        self._disk = store.disk
        self._checkpoints = checkpoints
        self._retention = checkpoints.retention
        self._background = background
        self._chunk_bytes = chunk_bytes
        self._copy_path = directory / "outgoing.db"
        self._incoming_path = directory / "incoming.db"
        for path in (self._copy_path, self._incoming_path):
            remove_if_there(self._disk, path)
        self._now = 0.0
        self._wanted_by: set[str] = set()
        # The snapshot to send must cover this log index, which was the applied index when a member was found to need
        # it. Waiting for the latest index instead might never end, because writes keep coming.
        self._wanted_index = 0
        self._copying = False
        self._copy: Copy | None = None
        self._copy_retry_at = 0.0  # when to try again after making a copy has failed
        self._sendings: dict[str, _Sending] = {}
        self._incoming: IncomingFile | None = None
        self.lacks_space = False  # whether this member's disk is too full for the leader's snapshot
        self._request_at = 0.0
        self._receive_at = 0.0

    def work(self, ready: Ready, now: float) -> None:
        """Do the snapshot work that Raft hands over in `ready`: serve the members that need a snapshot, and handle the
        chunks and acknowledgements that have arrived."""
        for peer in ready.needs_snapshot:
            if peer not in self._wanted_by:
                self._wanted_by.add(peer)
                # For a member that only lags, the running checkpoint is recent enough. Waiting for another checkpoint
                # would double the delay.
                progress = self._raft.progress.get(peer)
                if not (self._store.checkpointing and progress and progress.sending is Sending.SNAPSHOT):
                    self._wanted_index = self._replica.machine.applied
        if self._wanted_by:
            self._serve(now)
        for m in ready.chunks:
            if type(m) is InstallSnapshot:
                self._on_chunk(m)
            elif type(m) is SnapshotReply:
                self._on_acknowledged(m, now)
        try:
            for peer, sending in self._sendings.items():
                self._send_chunks(peer, sending)
        except FileNotFoundError:
            self.abort(f"another program deleted {self._copy_path}")

    def abort(self, why: str) -> None:
        """End all transfers, and remove their files. A member that still needs a snapshot gets a new copy."""
        for peer in list(self._sendings):
            self._give_up(peer, why)
        self.close()

    def tick(self, now: float) -> None:
        """Probe the receivers that have gone silent, or give their transfers up. Retry the install of a received
        snapshot that had to wait. If this member's data is corrupt, ask the leader for a snapshot."""
        self._now = now
        self._retention.tick(now)
        for peer, sending in list(self._sendings.items()):
            if not self._state.is_leader:
                self._give_up(peer, "this node is no longer the leader")
            elif now >= sending.deadline:
                self._give_up(peer, "timed out waiting for a response")
            elif now >= sending.probe_at and self._copy is not None:
                # The chunks may only be slow. To send them again would make a slow link even slower.
                sending.probe_at = now + PROBE_AFTER_S
                sending.has_probed = True
                self._send_chunk(peer, self._copy, sending.next, b"")
        if not self._state.is_leader:
            self._wanted_by.clear()
        if not self._sendings and not self._wanted_by:
            self._drop_copy()
        if self._incoming is not None and self._incoming.meta is not None:
            self._install(self._incoming, self._incoming.meta)
        file = self._incoming
        leader = self._raft.leader
        if file is not None and not file.is_complete and leader not in (None, file.chunk.src):
            self._stop_receiving()  # a former leader sends no more
        # The leader may give a transfer up without saying so, so a partial file is no reason to stop asking.
        has_one = self._incoming is not None and self._incoming.is_complete
        needs_one = self._state.corrupt and not has_one and leader != self._raft.id
        if needs_one and leader is not None and now >= self._request_at and self._raft.term_is_durable:
            self._request_at = now + REQUEST_EVERY_S
            self._state.send(SnapshotRequest(self._raft.id, leader, self._raft.term))

    def disconnected(self, peer: str) -> None:
        """Abort the transfers to and from `peer`, whose connection broke. A new transfer starts from the beginning."""
        if peer in self._wanted_by:
            self._wanted_by.discard(peer)
            self._raft.snapshot_sent(peer, None)
        if peer in self._sendings:
            self._give_up(peer, "connection lost")
        if self._incoming is not None and self._incoming.chunk.src == peer and not self._incoming.is_complete:
            self._stop_receiving()

    def close(self) -> None:
        """Remove the outgoing copy of the snapshot and the incoming file. May be called twice."""
        self._drop_copy()
        self._stop_receiving()

    # --- sending ------------------------------------------------------------------------------------------------

    def _serve(self, now: float) -> None:
        """Start sending a copy of the snapshot to the members that need it. If there is no copy yet, make one, and
        write a checkpoint first if the last one is too old."""
        if self._copy is not None:
            for peer in sorted(self._wanted_by - self._sendings.keys()):
                rev = self._copy.meta.applied
                log.info("%r: sending the snapshot at revision %d to %s", self._replica, rev, peer, extra=DETAIL)
                self._replica.narrator.sending_snapshot(peer)
                self._sendings[peer] = _Sending(0, 0, now + SEND_TIMEOUT_S, now + PROBE_AFTER_S)
            self._wanted_by.clear()
        elif not (self._copying or self._store.checkpointing or self._state.corrupt or now < self._copy_retry_at):
            if self._store.meta.applied < max(self._wanted_index, 1) and now >= self._checkpoints.retry_at:
                self._checkpoints.checkpoint(None, now)
            elif self._store.meta.applied:
                self._copying = True
                self._retention.pin(WHOLE_LOG)  # the copy's index is not known until the copy is finished
                make = partial(sqlite_snapshot.copy, self._disk, self._store.path, self._copy_path)
                self._checkpoints.use_file(make, self._copied, self._background)

    def _copied(self, copy: Copy | None, error: Exception | None) -> None:
        self._copying = False
        if copy is not None:
            self._copy = copy
            self._retention.pin(copy.meta.applied)
            return
        self._retention.unpin()
        log.error("%r: could not copy the snapshot: %s", self._replica, error)
        self._copy_retry_at = self._now + RETRY_S

    def _send_chunks(self, peer: str, sending: _Sending) -> None:
        copy = self._copy
        if copy is None or not self._state.is_leader:
            return  # a chunk carries the current term, so its receiver would take this node for the leader
        window_end = min(sending.acknowledged + sending.window_chunks * self._chunk_bytes, copy.size_bytes)
        for _ in range(CHUNKS_AT_ONCE):
            if sending.next >= window_end:
                return
            data = read_file(self._disk, copy.path, sending.next, self._chunk_bytes)
            self._send_chunk(peer, copy, sending.next, data)
            sending.next += len(data)

    def _send_chunk(self, peer: str, copy: Copy, offset: int, data: bytes) -> None:
        raft = self._raft
        meta = copy.meta
        self._state.send(
            InstallSnapshot(
                raft.id, peer, raft.term, meta.applied, meta.term, offset, copy.size_bytes, copy.sha256, data
            )
        )

    def _on_acknowledged(self, m: SnapshotReply, now: float) -> None:
        sending = self._sendings.get(m.src)
        copy = self._copy
        if sending is None or copy is None or m.index != copy.meta.applied:
            return
        sending.probe_at = now + PROBE_AFTER_S
        # Only progress extends the deadline, or a receiver with a full disk would keep the transfer open for ever.
        if m.offset > sending.acknowledged or m.offset >= copy.size_bytes:
            sending.deadline = now + SEND_TIMEOUT_S
        if m.installed:
            log.info("%r: %s installed the snapshot at revision %d", self._replica, m.src, m.index)
            del self._sendings[m.src]
            self._retention.keep_for(m.src, now)
            self._raft.snapshot_sent(m.src, m.index)
            return
        if m.offset < sending.acknowledged == copy.size_bytes:
            self._give_up(m.src, "the receiver rejected the file; rechecking the local snapshot")
            if not self._sendings:
                self._drop_copy()
            self._checkpoints.verify()
            return
        if m.offset > sending.acknowledged:
            sending.next = max(sending.next, m.offset)  # the receiver may have a part from an earlier transfer
            sending.window_chunks = CHUNKS_IN_FLIGHT
        elif m.offset < sending.acknowledged or sending.has_probed:
            # The receiver has started over. Or the probe has arrived, so the chunks sent before it were lost.
            sending.next = m.offset
            sending.window_chunks = 1
        sending.has_probed = False
        sending.acknowledged = m.offset

    def _give_up(self, peer: str, why: str) -> None:
        log.warning("%r: aborted the snapshot transfer to %s: %s", self._replica, peer, why)
        del self._sendings[peer]
        self._raft.snapshot_sent(peer, None)

    def _drop_copy(self) -> None:
        if self._copy is not None:
            remove_if_there(self._disk, self._copy.path)
            self._copy = None
            self._retention.unpin()

    # --- receiving ----------------------------------------------------------------------------------------------

    def _on_chunk(self, m: InstallSnapshot) -> None:
        file = self._incoming
        if self._is_useless(m.index):
            self._acknowledge(m, m.size, installed=True)
            return
        if self._now < self._receive_at:
            return
        self._request_at = self._now + REQUEST_EVERY_S
        # A newer snapshot must wait for space, too, unless it is so small that it fits in place of this part.
        if file is not None and file.unwritten is not None and m.size > file.written:
            self._write(file, *file.unwritten)
            return
        if file is None or not file.includes(m):
            if file is not None and file.is_complete:
                return  # it is being verified; the sender will try again
            self._stop_receiving()
            log.info("%r: receiving the snapshot at revision %d (%d bytes)", self._replica, m.index, m.size)
            file = IncomingFile(self._disk, self._incoming_path, m)
            self._incoming = file
        if m.offset == file.received and not file.is_complete:
            self._write(file, m.data, m.offset)
        else:
            self._acknowledge(m, file.written)

    def _is_useless(self, index: int) -> bool:
        """Whether a snapshot at `index` is of no use, because this member has committed that far and its data is
        sound."""
        return index <= self._raft.commit and not self._state.corrupt

    def _write(self, file: IncomingFile, data: bytes, offset: int) -> None:
        """Have the worker thread write a chunk, and acknowledge the chunk only afterwards. So the sender's
        CHUNKS_IN_FLIGHT limits how many chunks wait in this member's memory."""
        file.received = offset + len(data)

        def written(upto: int | None, error: Exception | None) -> None:
            if file is not self._incoming:
                return
            if upto is not None:
                if upto < offset:
                    return  # an earlier chunk did not fit
                file.unwritten = None
                file.received = max(file.received, upto)
                self.lacks_space = False
                self._acknowledge(file.chunk, upto)
                if upto >= file.chunk.size and not file.is_complete:
                    file.is_complete = True
                    self._background(file.verify, self._on_verified)
                return
            file.received = file.written  # a chunk that is not acknowledged is sent again
            if _is_no_space(error):
                file.unwritten = (data, offset)
                self._report_full_disk()
            elif isinstance(error, CorruptStore):
                self._refuse(error)
            elif error is not None:
                raise error

        self._background(lambda: file.write(data, offset), written)

    def _report_full_disk(self) -> None:
        if not self.lacks_space:
            log.error(
                "%r: no space for the leader's snapshot; free some disk space to resume the transfer", self._replica
            )
        self.lacks_space = True

    def _acknowledge(self, m: InstallSnapshot, offset: int, installed: bool = False) -> None:
        if installed and m.index > self._raft.durable:
            return  # this member's log is not durable up to that index yet; the leader will probe again
        reply = SnapshotReply(self._raft.id, m.src, self._raft.term, m.index, offset, installed)
        if self._raft.term_is_durable:
            self._state.send(reply)
        else:
            self._raft.send(reply)  # Raft holds the reply back until the term is on disk

    def _on_verified(self, meta: Meta | None, error: Exception | None) -> None:
        if self._incoming is None:
            return
        if meta is None or meta.applied != self._incoming.chunk.index or meta.configuration is None:
            self._refuse(error)
        else:
            self._incoming.meta = meta
            self._install(self._incoming, meta)

    def _refuse(self, error: Exception | None) -> None:
        log.error("%r: rejected the received snapshot: %s", self._replica, error or "not the expected snapshot")
        if error is not None and _is_no_space(error.__cause__):
            self._receive_at = self._now + RECEIVE_AGAIN_S
            self._report_full_disk()
        self._stop_receiving()

    def _install(self, file: IncomingFile, meta: Meta) -> None:
        fits = self._raft.log.base_index <= meta.applied
        if not self._is_useless(meta.applied) and fits:
            if not self._checkpoints.install(self._incoming_path, meta):
                return  # the next tick tries again
            log.info("%r: installed the snapshot at revision %d", self._replica, meta.applied, extra=DETAIL)
            self._replica.narrator.installed_snapshot()
        self._stop_receiving()
        self._acknowledge(file.chunk, file.chunk.size, installed=True)

    def _stop_receiving(self) -> None:
        file = self._incoming
        self._incoming = None
        if file is not None:
            self._background(file.drop, lambda result, error: None)  # if this fails, the next start removes the file


def _is_no_space(error: BaseException | None) -> bool:
    return isinstance(error, OSError) and error.errno in NO_SPACE


class IncomingFile:
    """A snapshot that is being received into the file `path`. `chunk` is any one of its chunks, and identifies it.

    A worker thread calls the methods. It writes and hashes the bytes while the event loop decodes more chunks.

    The bytes are written in order, each once. A failed fdatasync is not tried again: the file must be sent anew.
    """

    def __init__(self, disk: Disk, path: Path, chunk: InstallSnapshot) -> None:
        self.chunk = chunk
        self.received = 0  # the number of bytes handed to the worker thread
        self.written = 0  # the number of bytes that the worker thread has written
        self.unwritten: tuple[bytes, int] | None = None  # the chunk that found the disk full, and its offset
        self.is_complete = False
        self.meta: Meta | None = None  # set once the file is verified
        self._disk = disk
        self._path = path
        self._hash = hashlib.sha256()
        self._handle: int | None = None

    def includes(self, m: InstallSnapshot) -> bool:
        """Whether `m` is a chunk of this file."""
        one = self.chunk
        return (one.src, one.index, one.size, one.sha256) == (m.src, m.index, m.size, m.sha256)

    def write(self, data: bytes, offset: int) -> int:
        """Append `data` if `offset` is the current end of the file. Returns how many bytes the file has.

        Raises OSError if the write fails; the caller may then pass `data` again. Raises CorruptStore if an fdatasync
        fails, because earlier bytes may then be lost.
        """
        if offset == self.written:
            if self._handle is None:
                self._handle = self._disk.open(self._path)
                self._disk.truncate(self._handle, 0)
            write_all(self._disk, self._handle, data, offset)
            self._hash.update(data)
            self.written += len(data)
            if self.written // SYNC_EVERY_BYTES > offset // SYNC_EVERY_BYTES:
                self._sync(self._handle)
        return self.written

    def verify(self) -> Meta:
        """Make the complete file durable, and verify its hash and its rows. Returns the snapshot's `Meta`. Raises
        CorruptStore if the file is damaged, and StartupError or OSError if it can't be read."""
        if self._handle is not None:
            self._sync(self._handle)
        self._close()
        found = self._hash.hexdigest()
        if found != self.chunk.sha256:
            raise corrupt(self._path, f"its SHA-256 is {found}, not {self.chunk.sha256}")
        return sqlite_snapshot.verify(self._disk, self._path)

    def drop(self) -> None:
        """Remove the file, unless it was installed as the snapshot. May be called twice. Raises OSError."""
        self._close()
        remove_if_there(self._disk, self._path)

    def _sync(self, handle: int) -> None:
        try:
            self._disk.fdatasync(handle)
        except OSError as error:
            raise corrupt(self._path, f"fsync failed ({error})") from error

    def _close(self) -> None:
        if self._handle is not None:
            self._disk.close(self._handle)
            self._handle = None
