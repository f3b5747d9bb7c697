"""The engine opens this member's data, and owns all that keeps it: log, store, replica and worker threads.

It knows the other members only through two functions: `send` sends a message, and `transfer_leadership` has a member
lead whose disk takes writes, and returns whether there is one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack

from ddb.config import NodeSettings
from ddb.election import STRATEGIES, Election
from ddb.engine.backup_copy import BackupCopy
from ddb.engine.checkpoints import Checkpoints
from ddb.engine.disk_space import DiskSpace
from ddb.engine.lease_expiry import LeaseExpiry
from ddb.engine.snapshot_transfer import SnapshotTransfer
from ddb.errors import CorruptStore, Fatal
from ddb.messages import Configuration, Message
from ddb.operating_system import OperatingSystem
from ddb.raft import LOST, UNSAVED_BATCHES_MAX, Raft
from ddb.raftlog import HELD_BYTES_MAX, RaftLog
from ddb.replica import Replica
from ddb.state.commands import prepare
from ddb.state.kv import StateMachine
from ddb.storage.data_directory import DataDirectory
from ddb.storage.log import Log
from ddb.store import Store
from ddb.waiter import Continuation

log = logging.getLogger("ddb.node")


class Engine:
    """The data in `data`, of the member called `name`. Raises StartupError, CorruptLog and CorruptStore."""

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
        self._losses = {folder: why for folder, why in data.reasons_set_aside().items() if why.startswith(LOST)}
        self._now = system.loop.now
        self._rng = system.rng
        self._timing = settings.timing
        self._transfer_leadership = transfer_leadership
        with ExitStack() as opened:
            raft = self._read(name, data, settings, system, opened)
            self._start(raft, data, settings, system, send, opened)
            self._opened = opened.pop_all()

    def _read(
        self, name: str, data: DataDirectory, settings: NodeSettings, system: OperatingSystem, opened: ExitStack
    ) -> Raft:
        """Read the log and the snapshot."""
        data.expect_log()
        self.log = Log(data.log_path, disk=system.disk, segment_bytes_max=settings.segment_bytes_max)
        opened.callback(self.log.close)
        data.change(born=True)
        try:
            self.store = Store.open(data.store_path, disk=system.disk, cache_bytes_max=settings.cache_bytes_max)
            opened.callback(self.store.close)
            raft_log = recovered_log(self.log, self.store)
        except CorruptStore as error:
            raise CorruptStore(
                f"{error.message} Start the node once with --repair to set its data aside and join the cluster anew."
            ) from error
        config = self.store.meta.configuration or Configuration(data.identity.cluster or "", settings.election)
        return Raft(
            data.identity.id,
            name,
            raft_log,
            self.log.hard_state,
            config,
            self._election(config.election),
            self._now(),
            self.store.meta.applied,
            settings.timing,
            settings.bounds,
            system.rng.getrandbits(48),
        )

    def _start(
        self,
        raft: Raft,
        data: DataDirectory,
        settings: NodeSettings,
        system: OperatingSystem,
        send: Callable[[Message], None],
        opened: ExitStack,
    ) -> None:
        """Start the worker threads, and build the replica."""
        store, bounds = self.store, settings.bounds
        self.log_writer = system.writer(
            self.log,
            on_saved=lambda ticket: self.replica.saved(ticket, self._now()),
            on_failure=_disk_failed,
            on_space=lambda room: self.replica.wait_for_room(not room),
        )
        opened.callback(self.log_writer.close)
        background, maintenance, verification = system.background(), system.background(), system.background()
        self.log_writer.make_room = data.ballast.give
        for worker in (background, maintenance, verification):
            opened.callback(worker.close)
        machine = StateMachine(store, store.meta.applied)
        first_ticket = system.rng.getrandbits(48)
        self.replica = Replica(raft, machine, self.log_writer, send, system.wall_ms, bounds, first_ticket)
        self.checkpoints = Checkpoints(
            self.replica, store, background.run, maintenance.run, self.log.drop_below, settings.policy, verification.run
        )
        opened.callback(self.checkpoints.close)
        self.snapshots = SnapshotTransfer(
            self.replica, store, self.checkpoints, data.path, background.run, bounds.snapshot_chunk_bytes
        )
        opened.callback(self.snapshots.close)
        self.backup = BackupCopy(self.replica, store, self.checkpoints, data.path, verification.run, system.wall_ms)
        opened.callback(self.backup.close)
        self.lease_expiry = LeaseExpiry(self.replica, self._now, system.wall_ms, settings.session_unused_s)
        self.history = self.checkpoints.history
        self.replica.checkpoints = self.checkpoints
        self.replica.snapshots = self.snapshots
        self.replica.push = system.loop.flush
        self.log_writer.on_loop_stalled = self.replica.loop_stalled
        self.replica.reads.clock = self._now
        self.replica.writes.led_since = self._now()
        store.lend_room = data.ballast.lend
        self._disk_space = DiskSpace(
            self.replica, self.checkpoints, data.ballast, self.log, maintenance.run, self._transfer_leadership
        )
        self._disk_space.look(self._now())
        log.info("%r: node %s, data in %s, %d keys", self.replica, raft.id, data.path, store.key_count)

    def _election(self, name: str) -> Election:
        return STRATEGIES[name](self._timing.election_timeout_s, self._rng)

    def use_election(self, name: str) -> None:
        """Hold elections as the cluster does."""
        raft = self.replica.raft
        if name != raft.election.name:
            log.warning("%r: the cluster holds its elections by %r; so does this node now", self.replica, name)
            raft.election = self._election(name)
            raft.election.heard_leader(self._now())

    def disconnected(self, peer: str) -> None:
        """A connection with `peer` has closed."""
        self.replica.disconnected(peer, self._now())
        self.snapshots.disconnected(peer)

    def tick(self, now: float) -> None:
        """Let time pass."""
        self.replica.tick(now)
        self.lease_expiry.tick(now)
        self.checkpoints.tick(now)
        self.snapshots.tick(now)
        self.backup.tick(now)

    def expire_requests(self, now: float) -> None:
        """Only fail the requests whose time is up. This replaces `tick` while the member may not take part."""
        self.replica.writes.expire(now)
        self.replica.reads.expire(now)

    def check_disk(self, now: float) -> None:
        """Notice a disk that is full, slow or stalled. A leader with such a disk hands over."""
        self._disk_space.look(now)
        replica = self.replica
        may_hand_over = replica.is_leader and replica.raft.transfer_to is None
        if may_hand_over and (replica.stalled or 2 * replica.raft.unsaved > UNSAVED_BATCHES_MAX):
            self._transfer_leadership()  # soon this node could take no more writes

    def ensure_administrator(self, token_hash: str, deadline: float) -> bool:
        """Whether a user has the token with this hash. If not, propose to add it as the first administrator."""
        if self.replica.machine.users.with_token(token_hash):
            return True
        request = {"op": "user_add", "name": "admin", "hash": token_hash, "allow": {"": "admin"}}
        self.replica.writes.add(*prepare(request), Continuation(deadline))
        return False

    def propose_config(self, config: Configuration, deadline: float) -> None:
        """As the leader, propose `config`, and don't wait for the outcome. Raises what Raft.change raises."""
        self.replica.writes.change(config, Continuation(deadline), self._now())

    def warnings(self) -> Iterator[str]:
        """What is wrong with the data or the disk here, and what to do."""
        replica = self.replica
        name = replica.raft.name
        if self.checkpoints.failure:
            yield self.checkpoints.failure
        for folder, loss in self._losses.items():
            if self.store.disk.exists(folder):
                yield f"{loss} Its old data is in {folder}. Take what you need from there, then move the folder away."
        if replica.read_only:
            yield f"The disk of {name} is full. Free some space for {self.path}, or delete keys."
        if not replica.raft.may_apply:
            yield f"The checkpoints of {name} are slower than the writes, so it falls behind. Check its disk."
        if self.snapshots.lacks_room:
            yield (
                f"The disk of {name} has no room for the leader's data. Free some space for {self.path}; what is "
                "called `set-aside` there is old data."
            )
        if replica.digests.disputed:
            yield (
                "The members' data differ, and no majority says whose are right. Compare `ddb export` of each node, "
                "and remove the one that is wrong."
            )

    def close(self) -> None:
        """Finish the saves under way, and close everything, the newest first. May be called twice."""
        self._opened.close()


def _disk_failed(error: BaseException) -> None:
    raise Fatal(f"The log can't be written any more ({error}); the node ends rather than promise what it can't keep.")


def recovered_log(disk_log: Log, store: Store) -> RaftLog:
    """The log as Raft sees it. It goes on where the snapshot ends, or begins anew behind that."""
    let_go = disk_log.last_before(HELD_BYTES_MAX)  # or each start would allow the log so much more
    raft_log = RaftLog(disk_log.read, *disk_log.base, disk_log.batches, let_go=let_go)
    meta = store.meta
    if raft_log.term_at(meta.applied) == meta.term:
        return raft_log
    if meta.applied < raft_log.base_index:
        raise CorruptStore(f"{store.path} ends at {meta.applied}, but the log begins after {raft_log.base_index}.")
    disk_log.write(None, [], (meta.applied, meta.term))
    disk_log.sync()
    raft_log.reset(meta.applied, meta.term)
    return raft_log
