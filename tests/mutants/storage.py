"""Bugs of what is on disk: the log, its recovery, the snapshot and the store above it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from ddb.protocol.messages import Batch
from ddb.storage.disk import Disk
from ddb.storage.sqlite_snapshot import Meta, connect, read_meta
from tests.mutants.planting import Mutant, mutant


def unquoted(batch: Batch) -> Batch:
    """`batch`, its plain strings encoded as if they held nothing that JSON must escape."""
    for command in batch.commands or ():
        if command[0] == "put" and len(command) == 3 and type(command[2]) is str:
            command[2] = b'"%b"' % command[2].encode()
    return batch


def unverified(disk: Disk, path: Path) -> Meta:
    """What sqlite_snapshot.verify returns, without a look at the rows."""
    with closing(connect(disk, path)) as connection:
        return read_meta(connection, path)


STORAGE: list[Mutant] = [
    mutant(
        "a replay does not escape strings",
        "how to quote follows from a batch's bytes, which a restart has emptied: strings become invalid JSON",
        "ddb.replica.replica:_decoded",
        "codec.decode_batch(batch.data)",
        "__import__('tests.mutants.storage').mutants.storage.unquoted(codec.decode_batch(batch.data))",
        claim="replica/test_replica.py::test_replay_after_a_restart_produces_the_same_rows_and_history_size",
    ),
    mutant(
        "acknowledges before fsync",
        "a group counts as durable when it has been written, not when it has been synced",
        "ddb.storage.log_segment:Segment.append",
        "disk.fdatasync(self.handle)",
        "pass",
        claim="storage/test_log.py::test_enospc_from_fdatasync_is_a_permanent_failure",
    ),
    mutant(
        "fsync retried after an error",
        "a second fdatasync succeeds, and says nothing of what the first one lost",
        "ddb.storage.log_segment:Segment.append",
        "disk.fdatasync(self.handle)",
        "try:\n        disk.fdatasync(self.handle)\n    except OSError:\n        disk.fdatasync(self.handle)",
        claim="storage/test_group_commit.py::test_a_failed_fdatasync_is_reported_and_never_followed_by_a_write",
    ),
    mutant(
        "a log goes on after a failed disk",
        "the error is passed on, but the next group is written behind what may not be there",
        "ddb.storage.log:Log.sync",
        "self._unusable = str(error)",
        "pass",
        claim="storage/test_log.py::test_after_a_failed_write_or_sync_nothing_is_written_any_more",
    ),
    mutant(
        "rename without directory fsync",
        "a new segment's name is lost in a crash, and all that was acknowledged in it",
        "ddb.storage.disk:replace_durably",
        "fsync_directory(disk, path.parent)",
        "pass",
        claim="storage/test_log.py::test_a_new_log_is_empty_and_durable_before_it_is_written",
    ),
    mutant(
        "a segment gets its name before its content",
        "the header is not on disk when the segment is there",
        "ddb.storage.disk:replace_durably",
        "disk.fdatasync(handle)",
        "pass",
        claim="storage/test_log.py::test_a_new_log_is_empty_and_durable_before_it_is_written",
    ),
    mutant(
        "a bad record in the middle of the log treated as a torn tail",
        "damage before valid records is cut away, and with it what was acknowledged",
        "ddb.storage.log_segment:recover",
        "if not is_last or any(line.group > end for line in search(buffer, end)):",
        "if False:",
        claim="storage/test_log_crash.py::test_a_blanked_record_is_a_torn_write_in_the_last_group_commit_and_corruption_before_it",
    ),
    mutant(
        "a record's checksum is not compared",
        "a flipped bit in the log is read as what was written",
        "ddb.storage.log_record:line_at",
        'if crc32(payload, crc32(group + b" ")) != int(crc, 16):\n        return None',
        "pass",
        claim="storage/test_log.py::test_reading_a_batch_that_was_corrupted_on_disk_raises_an_error",
    ),
    mutant(
        "text in a value taken for a record",
        "whoever can write a value can make the log look damaged",
        "ddb.storage.log_record:search",
        "_BEGINNING.search",
        "_PREFIX.search",
        claim="storage/test_log_crash.py::test_recovery_is_not_fooled_by_a_value_that_looks_like_a_later_record",
    ),
    mutant(
        "an overruled suffix is not cut in the log",
        "the record that voids it is missing, so the log does not read as it was",
        "ddb.storage.log:Log.write",
        "self._cut(self._ending_at(first - 1))",
        "self._end = self._ending_at(first - 1)",
        claim="storage/test_log.py::test_a_batch_at_an_existing_index_replaces_the_rest_of_the_log",
    ),
    mutant(
        "a reset is not written down",
        "after a snapshot the log on disk still goes on where it ended",
        "ddb.storage.log:Log.write",
        "self._cut(reset)",
        "self._end = reset",
        claim="storage/test_log.py::test_a_reset_discards_all_earlier_entries",
    ),
    mutant(
        "a new segment forgets the vote",
        "its header says the term alone, and the segments that knew the vote are dropped",
        "ddb.storage.log:Log._active_segment",
        "Header(active.number + 1, self.hard_state, self.last)",
        "Header(active.number + 1, HardState(self.hard_state.term, None), self.last)",
        claim="storage/test_log.py::test_a_full_segment_rolls_over_to_a_new_one_whose_header_has_the_term_and_vote",
    ),
    mutant(
        "half a group stays on a full disk",
        "what was written of a group that found no room is left behind",
        "ddb.storage.log_segment:Segment.append",
        "disk.truncate(self.handle, self.end)",
        "pass",
        claim="storage/test_log.py::test_a_sync_on_a_full_disk_leaves_no_partial_write_and_can_be_retried",
    ),
    mutant(
        "drops a segment too many",
        "a segment goes whose last entries are not yet in the snapshot",
        "ddb.storage.log:Log.drop_below",
        "(oldest.last or self.base)[INDEX] > index",
        "next(iter(oldest.places), 0) > index",
        claim="storage/test_log.py::test_drop_below_deletes_whole_old_segments_but_keeps_the_active_one",
    ),
    mutant(
        "a full disk acknowledges",
        "a save in place that found no room is reported like one that did",
        "ddb.storage.group_commit:LogWriter.save",
        "self._sync_watched()\n        self.saved = self._last_save_id",
        "self.saved = self._last_save_id\n        self._sync_watched()",
        claim="storage/test_group_commit.py::test_an_inline_save_on_a_full_disk_is_handed_to_the_writer_thread",
    ),
    mutant(
        "a checkpoint knows more than the log",
        "the snapshot is written before the log on this disk holds what is in it",
        "ddb.engine.checkpoints:Checkpoints._write",
        "if begun is not None and self._raft.durable >= begun.applied:",
        "if begun is not None:",
    ),
    mutant(
        "the log is cut before the snapshot is written",
        "a crash in between leaves neither",
        "ddb.engine.checkpoints:Checkpoints._begin",
        "self._write()",
        "self._raft.compact(applied)\n    self._drop_log_below(self._raft.log.base_index)\n    self._write()",
        claim="engine/test_checkpoints.py::test_compaction_drops_log_entries_evicted_from_memory_despite_the_retention_limit",
    ),
    mutant(
        "snapshot not fsynced before the log is cut",
        "SQLite commits without fsync, and the log behind is dropped all the same",
        "ddb.storage.sqlite_snapshot:connect",
        'f"PRAGMA synchronous={SYNCHRONOUS}"',
        '"PRAGMA synchronous=OFF"',
        claim="test_store_crash.py::test_a_crash_at_any_point_in_a_checkpoint_leaves_the_old_or_new_state",
    ),
    mutant(
        "SQLite's applied index committed apart from its data",
        "a crash between the two leaves rows of one state under the index of another",
        "ddb.storage.checkpoint_writer:Checkpoint._write_changes",
        'sqlite_snapshot.write_meta(connection, self.meta)\n    connection.execute("COMMIT")',
        'connection.execute("COMMIT")\n    sqlite_snapshot.write_meta(connection, self.meta)',
        claim="test_store_crash.py::test_a_crash_at_any_point_in_a_checkpoint_leaves_the_old_or_new_state",
    ),
    mutant(
        "an installed snapshot's name is not durable",
        "the received file takes the old one's place, but a crash undoes it, and what was committed to it since is lost",
        "ddb.storage.sqlite_snapshot:finish_replacement",
        "disk.rename(successor, path)\n        fsync_directory(disk, path.parent)",
        "disk.rename(successor, path)",
        claim="test_store_crash.py::test_a_checkpoint_after_an_install_survives_a_loss_of_power",
    ),
    mutant(
        "a snapshot is installed unverified",
        "what arrived is believed, whatever happened to it on the way",
        "ddb.engine.snapshot_transfer:IncomingFile.verify",
        "if found != self.chunk.sha256:",
        "if False:",
        "ddb.engine.snapshot_transfer:IncomingFile.verify",
        "return sqlite_snapshot.verify(self._disk, self._path)",
        "return __import__('tests.mutants.storage').mutants.storage.unverified(self._disk, self._path)",
        claim="test_store_crash.py::test_a_received_copy_with_a_changed_byte_is_refused",
    ),
    mutant(
        "writes never wait for a checkpoint",
        "what has changed since it began grows in memory without end",
        "ddb.engine.checkpoints:Checkpoints.holds_writes",
        "return now %",
        "return False and now %",
        claim="engine/test_checkpoints.py::test_writes_slow_down_and_then_wait_for_a_checkpoint_that_does_not_keep_up_with_them",
    ),
    mutant(
        "a flush that failed is not told",
        "the system told nobody else of it, and what was committed is lost",
        "ddb.storage.disk:Disk.flushing",
        "for error in failures:",
        "for error in ():",
        claim="storage/test_disk.py::test_a_background_flush_error_is_raised_without_masking_another_exception",
    ),
    mutant(
        "a row's checksum is not compared",
        "a flipped bit in the snapshot is served",
        "ddb.storage.sqlite_snapshot:is_intact",
        "return bool(checksum(key, value, rev, created, version, ends_ms) == crc)",
        "return True",
        claim="test_store.py::test_no_damaged_row_is_prefetched",
    ),
    mutant(
        "a prefetched row's checksum is not compared",
        "a flipped bit in the snapshot is served after a start",
        "ddb.storage.snapshot_file:SnapshotFile.rows_of",
        "self._checked(fields[0], fields[1:])",
        "fields[1:]",
        claim="test_store.py::test_no_damaged_row_is_prefetched",
    ),
    mutant(
        "reads look past the checkpoint under way",
        "while rows are being written to the file, an older one is served",
        "ddb.store:Store.row",
        "if row is UNKNOWN and self.flushing is not None:",
        "if False:",
        claim="test_store.py::test_a_checkpoint_excludes_changes_made_after_it_began",
    ),
    mutant(
        "a checkpoint's rows do not reach the cache",
        "the cache goes on serving what the checkpoint has replaced",
        "ddb.store:Store.finish_checkpoint",
        "self._cache.absorb(memtable)",
        "pass",
        claim="test_store.py::test_a_copy_can_be_made_while_checkpoints_go_on",
    ),
    mutant(
        "a failed checkpoint's rows are lost",
        "what could not be written is not written with the next one",
        "ddb.store:Store.abandon_checkpoint",
        "self.changed = self._end_checkpoint(checkpoint).under(self.changed)",
        "self._end_checkpoint(checkpoint)",
        claim="test_store.py::test_a_full_disk_fails_a_checkpoint_and_loses_nothing",
    ),
    mutant(
        "the older layer hides the newer",
        "after a checkpoint that failed, the rows of the time before it win",
        "ddb.storage.memtable:Memtable.under",
        "{**self.rows, **newer.rows}",
        "{**newer.rows, **self.rows}",
        claim="test_store.py::test_a_full_disk_fails_a_checkpoint_and_loses_nothing",
    ),
    mutant(
        "deleted rows stay in the file",
        "a checkpoint writes what was put and forgets what was deleted",
        "ddb.storage.sqlite_rows:RowWriter.write",
        "if removed:",
        "if False:",
        claim="test_store.py::test_a_full_disk_fails_a_checkpoint_and_loses_nothing",
    ),
    mutant(
        "what a shorter value leaves of a longer one stays in the file",
        "the next read finds parts of both",
        "ddb.storage.sqlite_rows:RowWriter.write",
        "if unused:",
        "if False:",
        claim="test_store.py::test_a_value_can_be_overwritten_by_a_value_of_any_other_size",
    ),
    mutant(
        "the file does not shrink",
        "what was deleted takes its place on the disk for ever",
        "ddb.engine.checkpoints:Checkpoints._shrink",
        "elif goes_on and",
        "elif False and",
        claim="engine/test_checkpoints.py::test_the_snapshot_file_shrinks_after_old_history_is_dropped",
    ),
]
