"""The engine opens this member's data, and owns the parts that maintain it: log, store, replica and worker threads.

It knows the other members only through two functions. `send` sends a message. `transfer_leadership` hands the
leadership to a member whose disk takes writes, and returns whether there is one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

from ddb.activity.activity import Activity
from ddb.config import NodeSettings
from ddb.election import STRATEGIES, Election
from ddb.engine.backup_copy import BackupCopy
from ddb.engine.checkpoints import Background, Checkpoints
from ddb.engine.disk_space import DiskSpace
from ddb.engine.idleness import Idleness
from ddb.engine.key_expiry import KeyExpiry
from ddb.engine.lease_expiry import LeaseExpiry
from ddb.engine.missing_files import MissingFiles
from ddb.engine.outdated_copy import record_progress, record_start, record_stop
from ddb.engine.purge import Purger
from ddb.engine.scrub import Scrubber
from ddb.engine.snapshot_transfer import SnapshotTransfer
from ddb.errors import CorruptStore, Fatal
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.commands import prepare
from ddb.protocol.grammar import LEVEL_MIN
from ddb.protocol.messages import Batch, Configuration, Message
from ddb.protocol.phrases import LOST, WIPED
from ddb.protocol.waiter import Continuation
from ddb.raft import UNSAVED_BATCHES_MAX, Raft
from ddb.raftlog import HELD_BYTES_MAX, RaftLog
from ddb.replica.full_disks import WorkerBudget
from ddb.replica.replica import Callbacks, Replica
from ddb.replica.replica_state import ReplicaState
from ddb.state.history import History
from ddb.state.kv import Change, StateMachine
from ddb.storage import log_segment
from ddb.storage.data_directory import DataDirectory
from ddb.storage.log import Log
from ddb.store import Store
from ddb.util.terminal import plainly

log = logging.getLogger("ddb.node")


class Engine:
    """Opens the data directory `data` of the member called `name`. Raises CorruptLog or CorruptStore if the data is
    damaged, and StartupError if it can't be used for another reason.

    Each step of the start registers its files and threads with the ExitStack `opened`, which closes them if a later
    step fails.
    """

    def __init__(
        self,
        name: str,
        data: DataDirectory,
        settings: NodeSettings,
        system: OperatingSystem,
        send: Callable[[Message], None],
        transfer_leadership: Callable[[], bool],
    ) -> None:
        self.path = data.path
        self.accident = ""  # which files the previous node of this process has missed, and written again
        self.has_stopped_in_order = False  # if not, the state in memory may be half changed
        reasons = data.reasons_set_aside()
        self._losses = {folder: why for folder, why in reasons.items() if why.startswith((LOST, WIPED))}
        self._data = data
        self._recorded = (0, 0.0)  # the log's last index at the latest `record_progress`, and the time
        self._ballast = data.ballast
        self._settings = settings
        self._system = system
        self._now = system.loop.now
        self._transfer_leadership = transfer_leadership
        with ExitStack() as opened:
            raft_log = self._open_files(data, opened)
            self.missing_files = MissingFiles(data, self.log, self.store, system.wall_ms)
            opened.callback(self.missing_files.replace_truncated_log, lambda: self._write_log_anew(data.log_path))
            raft = self._new_raft(name, data, raft_log)
            self._start_replica(ReplicaState(raft, send, self._now()), data, opened)
            self._start_upkeep(data, opened)
            # The number of keys is not known yet, because the entries after the snapshot are applied later.
            held = f"up to revision {raft_log.last_index}" if raft_log.last_index else "empty"
            found = "its existing" if raft_log.last_index else "an empty"
            starting = plainly(f"Starting node {name} with {found} data directory ({data.path}).")
            log.info("%r: node %s, data in %s, %s", self.replica, raft.id, data.path, held, extra=starting)
            self._opened = ExitStack()
            self._opened.callback(self.missing_files.save)
            self._opened.enter_context(opened.pop_all())
            self._opened.callback(self.missing_files.hold)

    # --- start --------------------------------------------------------------------------------------------------

    def _open_files(self, data: DataDirectory, opened: ExitStack) -> RaftLog:
        """Open the log and the snapshot. Returns the log as Raft sees it."""
        disk = self._system.disk
        data.expect_log()
        self.log = Log(data.log_path, disk=disk, segment_bytes_max=self._settings.segment_bytes_max)
        opened.callback(self.log.close)
        record_start(data, self.log, self._system, self._settings)
        opened.callback(record_stop, data, self.log, disk)
        try:
            self.store = Store.open(data.store_path, disk=disk, cache_bytes_max=self._settings.cache_bytes_max)
            opened.callback(self.store.close)
            self.store.lend_space = data.ballast.lend
            return recovered_log(self.log, self.store)
        except CorruptStore as error:
            raise CorruptStore(
                f"{error.message} A temporary read error looks the same, so try again first. If the error persists, "
                "start the node once with --repair to set its data aside and rejoin the cluster."
            ) from error

    def _new_raft(self, name: str, data: DataDirectory, raft_log: RaftLog) -> Raft:
        """Build this member's `Raft` from the term, the vote, the log and the configuration on disk."""
        settings = self._settings
        meta = self.store.meta
        config = meta.configuration or Configuration(data.identity.cluster or "", settings.election)
        return Raft(
            data.identity.id,
            name,
            raft_log,
            self.log.hard_state,
            config,
            self._election(config.election),
            self._now(),
            meta.applied,
            settings.timing,
            settings.bounds,
            first_pre_vote_id=self._system.rng.getrandbits(48),
            level_min=LEVEL_MIN,
        )

    def _start_replica(self, state: ReplicaState, data: DataDirectory, opened: ExitStack) -> None:
        """Start the log's writer, and build the history, the state machine and the replica."""
        system = self._system
        self.log_writer = system.writer(
            self.log,
            on_saved=lambda save_id: self.replica.saved(save_id, self._now()),
            on_failure=_disk_failed,
            on_space=lambda has_space: state.set_log_waits(not has_space),
        )
        opened.callback(self.log_writer.close)
        self.log_writer.free_up_space = data.ballast.give

        self.history = History(self.store.meta.applied, self._settings.policy, self.store)
        self.history.read_table = self.store.listings.answer
        self.history.versions = self.store.versions.records
        self.history.version_gaps = self.store.versions.gaps
        self.history.trimmed = self.store.versions.trimmed
        self.history.revision_before = lambda at_ms, applied: self.activity.times.revision_before(at_ms, applied)
        self.store.versions.policy = self._settings.policy
        self.store.versions.wall_ms = system.wall_ms
        machine = self._load_machine()

        # Other parts need the replica, so they are built after it. The lambdas look them up late,
        # which is safe because the replica calls none of them before its first flush.
        callbacks = Callbacks(
            look_up=self.history.answer,
            may_apply=lambda: self.checkpoints.may_apply,
            holds_writes=lambda now, may_use_reserve: self.checkpoints.holds_writes(now, may_use_reserve),
            holds_ttl=lambda: self.key_expiry.holds_ttl(),
            holds_read=lambda command: self.key_expiry.holds_read(command),
            clear_way=lambda writes: self.key_expiry.clear_way(writes),
            on_applied=lambda batch: self.checkpoints.applied(batch),
            on_ready=lambda ready, now: self.snapshots.work(ready, now),
            push=system.loop.flush,
        )
        first_request_id = system.rng.getrandbits(48)
        self.replica = Replica(state, machine, self.log_writer, callbacks, system.wall_ms, self._now, first_request_id)
        self.replica.writes.worker_budget = WorkerBudget(data.ballast.size_bytes)
        self.history.clock_ms = self.replica.clock.read_ms
        self.history.wall_ms = system.wall_ms
        self.history.leads_in = lambda term: state.is_leader and self.replica.raft.term == term
        self.log_writer.on_loop_held_up = self.replica.loop_held_up
        self.log_writer.on_loop_stalled = self.replica.loop_stalled

    def _load_machine(self) -> StateMachine:
        """Build the state machine for the store's snapshot, at the start or after the leader has sent one."""
        machine = StateMachine(self.store, self.store.meta.applied)
        machine.on_changes = self._take_changes
        self.activity = Activity(machine, self.store, self._system.wall_ms)
        self.store.times_to_save = self.activity.to_save
        return machine

    def _take_changes(self, batch: Batch, changes: list[Change]) -> None:
        page = self.history.take(batch, changes)
        self.store.versions.take(page, self.replica.machine.leases.of)
        self.activity.take(batch, changes)

    def _start_upkeep(self, data: DataDirectory, opened: ExitStack) -> None:
        """Start the worker threads, and build the parts for checkpoints, snapshots, backups, expiry and disk space."""
        settings = self._settings
        wall_ms = self._system.wall_ms
        replica = self.replica
        store = self.store
        background = self._start_worker(opened)  # for work that a client or another member waits for
        maintenance = self._start_worker(opened)  # for checkpoints, and for dropping the log
        verification = self._start_worker(opened)  # for verifying the snapshot and for backups; may take minutes

        self.checkpoints = Checkpoints(
            replica,
            store,
            self.history,
            background,
            maintenance,
            self.log.drop_below,
            self._load_machine,
            settings.policy,
            verification,
        )
        opened.callback(self.checkpoints.close)
        chunk_bytes = settings.bounds.snapshot_chunk_bytes
        self.snapshots = SnapshotTransfer(replica, store, self.checkpoints, data.path, background, chunk_bytes)
        opened.callback(self.snapshots.close)
        self.backup = BackupCopy(replica, store, self.checkpoints, data.path, verification, wall_ms)
        opened.callback(self.backup.close)
        self.scrubber = Scrubber(replica, store, self.checkpoints, self.backup, verification, self._system)
        self.lease_expiry = LeaseExpiry(replica, self._now, wall_ms, settings.session_unused_s)
        self.purger = Purger(
            data, self.log, store, replica, self.checkpoints, self.snapshots, self.backup, self.lease_expiry
        )
        self._idleness = Idleness(self.replica)
        self.key_expiry = KeyExpiry(replica, store, wall_ms)
        self._disk_space = DiskSpace(
            replica, self.checkpoints, data.ballast, self.log, maintenance, self._transfer_leadership
        )
        self._disk_space.check(self._now())

    def _start_worker(self, opened: ExitStack) -> Background:
        worker = self._system.background()
        opened.callback(worker.close)
        return worker.run

    def _election(self, name: str) -> Election:
        return STRATEGIES[name](self._settings.timing.election_timeout_s, self._system.rng)

    # --- what the node tells the engine -------------------------------------------------------------------------

    def use_election(self, name: str) -> None:
        """Switch to the election strategy `name`, which the cluster uses, if this node was started with another one."""
        raft = self.replica.raft
        if name != raft.election.name:
            log.warning("%r: switching to the cluster's election strategy, %r", self.replica, name)
            raft.election = self._election(name)
            raft.election.heard_leader(self._now())

    def disconnected(self, peer: str) -> None:
        """Tell the replica and the snapshot transfer that a connection with `peer` has closed."""
        self.replica.disconnected(peer, self._now())
        self.snapshots.disconnected(peer)

    def tick(self, now: float) -> None:
        """Let each part do its timed work, such as heartbeats, lease expiry and checkpoints. The node calls this every
        `Timing.tick_s`, and less often while it is idle."""
        if self.log.last[0] != self._recorded[0] and now >= self._recorded[1] + 1.0:
            self._recorded = self.log.last[0], now
            record_progress(self._data, self._system.disk)
        self.replica.tick(now)
        self.lease_expiry.tick(now)
        self.key_expiry.tick(now)
        self.purger.tick(now)  # before the next checkpoint begins, because a purge waits for a moment without one
        self.checkpoints.tick(now)
        self.snapshots.tick(now)
        self.backup.tick(now)
        self.scrubber.tick(now)  # last, so that it sees what the others are waiting for

    def check_idle(self) -> bool:
        """Return whether the member has had nothing to do since the previous call, so that its tick may rest."""
        times_keys = self.key_expiry.has_keys and self.replica.state.is_leader
        return self._idleness.check(self._now()) and self.checkpoints.is_idle and not times_keys

    def rest_s(self) -> float:
        """How long the idle member can wait for its next `tick`."""
        return self._idleness.rest_s(self._now())

    def expire_requests(self, now: float) -> None:
        """Fail the requests that have timed out. The node calls this instead of `tick` while the member may not take
        part in the cluster."""
        self.replica.writes.expire(now)
        self.replica.reads.expire(now)
        self.purger.tick(now)
        self.scrubber.tick(now)

    def check_disk(self, now: float) -> None:
        """Notice a disk that is full, slow or stalled. A leader with such a disk hands the leadership to another
        member."""
        self._disk_space.check(now)
        state = self.replica.state
        may_hand_over = state.is_leader and state.raft.transfer_to is None
        if may_hand_over and (state.stalled or 2 * state.raft.unsaved > UNSAVED_BATCHES_MAX):
            self._transfer_leadership()  # soon this node could take no more writes

    # --- what the node asks of it -------------------------------------------------------------------------------

    def ensure_administrator(self, token_hash: str, deadline: float) -> bool:
        """Return whether a user with this token hash exists. If not, propose an administrator "admin" with it."""
        if self.replica.machine.users.with_token(token_hash):
            return True
        request = {"op": "user_add", "name": "admin", "hash": token_hash, "allow": {"": "admin"}}
        self.replica.writes.add(*prepare(request), Continuation(deadline))
        return False

    def propose_config(self, config: Configuration, deadline: float) -> None:
        """As the leader, propose `config`, and don't wait for the outcome. Raises NoLeader, Overloaded or BadRequest if
        `Raft.change` refuses the change."""
        self.replica.writes.change(config, Continuation(deadline), self._now())

    def warnings(self) -> Iterator[str]:
        """Yield a message for each problem with this member's data or disk. Each says what the operator can do."""
        replica = self.replica
        name = replica.raft.name
        if self.accident:
            yield (
                f"{self.accident} {name} saved its data. Stop that program from modifying the directory, then restart "
                f"{name}."
            )
        if self.missing_files.warning:
            yield f"{self.missing_files.warning} Restart {name} when convenient."
        if self.checkpoints.failure:
            yield self.checkpoints.failure
        if damage := self.scrubber.warning:
            yield damage
        for folder, loss in self._losses.items():
            if self.store.disk.exists(folder):
                what = "The node's data from that time" if loss.startswith(WIPED) else "Its old data"
                yield f"{loss} {what} is in {folder}. Recover what you need, then move that folder elsewhere."
        if self._ballast.size_bytes < self._ballast.wanted_bytes:
            yield (
                f"A --ballast of {self._ballast.wanted_bytes >> 20:,} MiB would fill the disk on {name}, so only "
                f"{self._ballast.size_bytes >> 20:,} MiB is reserved. Lower --ballast or free some space, then "
                f"restart {name}."
            )
        if replica.state.read_only:
            yield f"The disk on {name} is full. Free some space for {self.path}, or delete keys."
        if not replica.raft.may_apply:
            yield f"{name} is falling behind because its checkpoints can't keep up with writes. Check its disk."
        if self.snapshots.lacks_space:
            yield (
                f"The disk on {name} has no space for the leader's data. Free some space for {self.path}; any "
                "`set-aside` folders in it contain old data."
            )
        if replica.digests.disputed:
            yield (
                "The members' data differs, and no majority agrees on one version. Compare the output of `ddb export` "
                "from each node, then remove the node with the wrong data."
            )

    # --- end ----------------------------------------------------------------------------------------------------

    def _write_log_anew(self, directory: Path) -> Path:
        """Save the state in memory as a checkpoint, and the entries after it as a new log. All threads have ended."""
        raft = self.replica.raft
        is_saved = self.log.last == (raft.log.last_index, raft.log.last_term)
        if not self.has_stopped_in_order or self.replica.state.corrupt or not is_saved:
            raise CorruptStore("Could not rebuild the log from the data in memory.")
        applied = self.replica.machine.applied
        term = raft.log.term_at(applied) or 0
        self.store.write_last_checkpoint(applied, term, raft.config_at(applied))
        batches = [raft.log.bytes_of(batch.first) for batch in raft.log.batches(applied)]
        return log_segment.replace_all(self.store.disk, directory, self.log.hard_state, (applied, term), batches)

    def close(self) -> None:
        """Finish the saves under way, and close all files and threads in the reverse order of opening. May be called
        twice."""
        self._opened.close()


def _disk_failed(error: BaseException) -> None:
    raise Fatal(f"Could not write to the log ({error}). The node is stopping because it can't store writes durably.")


def recovered_log(disk_log: Log, store: Store) -> RaftLog:
    """Build Raft's log in memory from the log on disk, so that it fits the snapshot in `store`.

    The log may lack the snapshot's last entry, for example after a crash during the install of a leader's snapshot. The
    log is then reset to begin after the snapshot. Raises CorruptStore if entries between the two are missing.
    """
    # Count the older entries as evicted from memory, so that the next checkpoint may drop them. Otherwise the retained
    # log could grow by HELD_BYTES_MAX with each restart.
    evicted_index = disk_log.last_before(HELD_BYTES_MAX)
    raft_log = RaftLog(disk_log.read, *disk_log.base, disk_log.batches, evicted_index=evicted_index)
    meta = store.meta
    if raft_log.term_at(meta.applied) == meta.term:
        return raft_log
    if meta.applied < raft_log.base_index:
        raise CorruptStore(
            f"{store.path} ends at revision {meta.applied}, but the log begins after revision {raft_log.base_index}."
        )
    disk_log.write(None, [], (meta.applied, meta.term))
    disk_log.sync()
    raft_log.reset(meta.applied, meta.term)
    return raft_log
