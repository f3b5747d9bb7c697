"""Bugs of watches and history."""

from __future__ import annotations

from tests.mutants.planting import Mutant, mutant

HISTORY = "ddb.state.history:History."
WATCHERS = "ddb.service.watchers:Watchers."
FILE = "ddb.storage.snapshot_file:SnapshotFile."
IN_HISTORY = "state/test_history.py::"
IN_WATCHERS = "service/test_watchers.py::"

WATCHES: list[Mutant] = [
    mutant(
        "only a leader has watches",
        "a follower does not send changes to its watchers",
        WATCHERS + "turn",
        "for page in pages:",
        "for page in pages if self._replica.state.is_leader else ():",
    ),
    mutant(
        "no watches after a snapshot",
        "after a snapshot was installed, changes no longer reach the history",
        "ddb.engine.checkpoints:Checkpoints.install",
        "self._replica.restored(self._load_machine())",
        "machine = self._load_machine(); machine.on_changes = None; self._replica.restored(machine)",
    ),
    mutant(
        "watchers stay live while a snapshot is installed",
        "the watchers miss the changes between the old state and the new one",
        WATCHERS + "_on_reset",
        "self._stop_live(sent_rev)",
        "pass",
        claim=IN_WATCHERS + "test_a_live_watcher_gets_the_changes_that_a_snapshot_brings",
    ),
    mutant(
        "a full connection loses changes",
        "a watcher that is slow for a moment misses what came meanwhile",
        WATCHERS + "_fall_behind",
        "watcher.live = False",
        "pass",
        claim=IN_WATCHERS + "test_changes_that_find_no_room_are_sent_later",
    ),
    mutant(
        "a change is repeated on resumption",
        "a watch from a revision begins with the revision before it",
        WATCHERS + "_begin",
        "max(wanted.first, 1) - 1",
        "max(wanted.first, 2) - 2",
        claim=IN_WATCHERS + "test_a_watch_from_a_revision_begins_at_once_and_includes_it",
    ),
    mutant(
        "changes from the history are sent twice",
        "a watcher that has just caught up gets the last changes again",
        WATCHERS + "_deliver",
        "if watcher.seen < rev:",
        "if True:",
        claim=IN_WATCHERS + "test_changes_that_were_read_from_the_history_are_not_sent_again",
    ),
    mutant(
        "file and memory overlap",
        "changes that both the file and memory have are sent twice",
        HISTORY + "records",
        "self._read(after, min(self.base, upto), start, end, reverse=False)",
        "self._read(after, self.stored.history_span[1], start, end, reverse=False)",
        claim=IN_HISTORY + "test_the_last_entries_survive_checkpoints_and_restarts",
    ),
    mutant(
        "compacted watches are accepted",
        "a watch from a revision that is gone begins with the oldest one, without an error",
        WATCHERS + "_begin",
        "if seen < self._history.floor:",
        "if False:",
        WATCHERS + "_catch_up",
        "if watcher.seen < history.floor:",
        "if False:",
        claim=IN_WATCHERS + "test_a_watch_from_before_the_history_gets_the_oldest_revision",
    ),
    mutant(
        "a gap in history is not noticed",
        "changes in the file count although memory has dropped the ones after them",
        HISTORY + "floor",
        "stored_floor < self.base <= stored_last",
        "stored_floor < self.base",
        claim=IN_HISTORY + "test_after_a_gap_the_file_is_ignored",
    ),
    mutant(
        "history is read from a file that has just forgotten it",
        "a worker's checkpoint drops the oldest between two reads, and the reader goes on behind the gap",
        FILE + "_changes",
        "or low < kept.first_id(kept.floor + 1)",
        "",
        claim=IN_HISTORY + "test_a_reader_gets_an_error_if_a_checkpoint_drops_what_it_reads",
    ),
    mutant(
        "history is not in the snapshot",
        "a checkpoint writes no history, so a restart forgets it",
        "ddb.engine.checkpoints:Checkpoints.checkpoint",
        "extract = self._history.extract(applied)",
        "extract = None",
        claim="engine/test_snapshot_transfer.py::test_a_checkpoint_takes_history_along_and_a_snapshot_brings_it",
    ),
    mutant(
        "changes of one revision overwrite one another on disk",
        "of an entry with several changes the file keeps the last one",
        "ddb.storage.sqlite_history:write",
        "max(id + 1, before.first_id(rev))",
        "before.first_id(rev)",
        claim=IN_HISTORY + "test_a_revision_is_never_split_between_file_and_memory",
    ),
    mutant(
        "a prefix misses the key that equals it",
        "a watcher of the prefix a gets no changes of the key a",
        "ddb.service.watchers:WatchIndex.find",
        "if length <= len(key):",
        "if length < len(key):",
        claim=IN_WATCHERS + "test_the_index_finds_the_same_watchers_as_a_full_search",
    ),
    mutant(
        "a short key matches a longer prefix",
        "a watcher of a prefix gets changes twice if the key is shorter than another prefix",
        "ddb.service.watchers:WatchIndex.find",
        "if length <= len(key):",
        "if True:",
        claim=IN_WATCHERS + "test_the_index_finds_the_same_watchers_as_a_full_search",
    ),
    mutant(
        "a revision is split at the end of a turn",
        "a watcher misses the changes of a revision that did not fit into its turn",
        "ddb.service.history_index:HistoryIndex._read",
        "if rev != upto and (",
        "if (",
        claim=IN_WATCHERS + "test_a_turn_never_ends_within_a_revision",
    ),
    mutant(
        "progress ahead of the events",
        "a progress event says that everything was sent, and events of that revision follow",
        WATCHERS + "_send_progress",
        "if watcher.stream.is_writable:",
        "if True:",
        claim=IN_WATCHERS + "test_events_come_after_the_replies_to_earlier_requests",
    ),
    mutant(
        "progress before the pages of this turn",
        "a progress event counts changes that were applied in this turn and not sent yet",
        WATCHERS + "tick",
        "self.turn()",
        "pass",
        claim=IN_WATCHERS + "test_progress_waits_for_what_was_applied_in_this_turn",
    ),
    mutant(
        "a watch begins without confirmation",
        "a member that lags sends its new watchers changes that were acknowledged before they asked",
        WATCHERS + "watch",
        "self._replica.reads.confirm(responder, lambda: self._begin(wanted, responder, user))",
        "self._begin(wanted, responder, user)",
        claim=IN_WATCHERS + "test_a_watch_without_from_begins_at_the_confirmed_revision",
    ),
    mutant(
        "an id on each event of a revision",
        "a browser that resumes after the first change of a transaction never gets the second",
        "ddb.net.streams:Stream.send",
        "last = number == len(events) or events[number].rev != event.rev",
        "last = True",
        claim=IN_WATCHERS + "test_only_the_last_event_of_a_revision_carries_its_id",
    ),
]
