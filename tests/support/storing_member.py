"""A member with a real store and real checkpoints on a simulated disk, but without consensus."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

from ddb.config import CheckpointPolicy
from ddb.engine.checkpoints import Background, Checkpoints
from ddb.protocol.codec import encode_batch
from ddb.protocol.messages import Configuration
from ddb.protocol.messages import Member as Voter
from ddb.state.history import History
from ddb.state.kv import StateMachine
from ddb.store import Store
from ddb.tools.sim.disk import SimDisk

HOME = Path("/data/n2")


def at_once(work: Callable[[], Any], done: Callable[[Any, Exception | None], None]) -> None:
    """Run `work` synchronously and pass its outcome to `done`. This is a stand-in for a `Background` worker."""
    try:
        result = work()
    except Exception as error:
        done(None, error)
    else:
        done(result, None)


class StoringMember:
    """A member that applies batches and writes checkpoints, either immediately or when `maintenance` runs the job."""

    def __init__(
        self,
        disk: SimDisk,
        maintenance: Background = at_once,
        policy: CheckpointPolicy | None = None,
        drop_log_below: Callable[[int], object] = lambda index: None,
        last_index: int = 0,
    ) -> None:
        self.store = Store.open(HOME / "state.db", disk=disk)
        self.machine = StateMachine(self.store, self.store.meta.applied)
        self.replica = mock.MagicMock(
            digests=mock.Mock(disputed=False), state=mock.MagicMock(corrupt=False), machine=self.machine
        )
        self.replica.clock.leaders_ms = lambda: 0
        self.replica.raft.durable = 1 << 62
        self.replica.raft.log.base_index = 1 << 62  # there is no log to compact
        self.replica.raft.log.evicted_index = 0
        self.replica.raft.log.last_index = last_index
        self.replica.raft.log.term_at = lambda index: 3
        config = Configuration("c", "bully", (Voter("id1", "n1", "10.0.0.1:8050", True),))
        self.replica.raft.config_at = lambda index: config
        self.history = History(self.machine.applied, policy, self.store)
        self.machine.on_changes = self.history.take
        self.checkpoints = Checkpoints(
            self.replica,
            self.store,
            self.history,
            at_once,
            maintenance,
            drop_log_below,
            loader(self.store, self.history),
            policy,
        )

    def put(self, count: int, key: str = "k") -> None:
        for _ in range(count):
            first = self.machine.applied + 1
            batch = encode_batch(first, 3, 0, [b'["put","k",%d]' % first])
            self.machine.apply_batch(replace(batch, commands=[["put", key.format(first), b"%d" % first]]))

    def close(self) -> None:
        self.checkpoints.close()
        self.store.close()


def loader(store, history):
    """Return the callback that `Checkpoints` uses to create a state machine after installing a snapshot."""

    def load():
        machine = StateMachine(store, store.meta.applied)
        machine.on_changes = history.take
        return machine

    return load
