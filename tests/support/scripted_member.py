"""Runs a single cluster member, "a". The test plays the other members, and controls the clock and the disk."""

import random
from typing import NamedTuple

from ddb.election import Bully
from ddb.protocol.codec import decode_batch, encode_batch
from ddb.protocol.commands import prepare, prepare_read
from ddb.protocol.grammar import LEVELS
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Configuration,
    HardState,
    Member,
    ReadReply,
    ReadRequest,
    TimeoutNow,
    VoteReply,
)
from ddb.raft import Raft
from ddb.raftlog import RaftLog
from ddb.replica.replica import Callbacks, Replica
from ddb.replica.replica_state import ReplicaState
from ddb.state.history import History
from ddb.state.kv import StateMachine
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.replica_cluster import Asked

KEY = 'a/"b"\\🌊'
PUT = {"op": "put", "key": KEY, "value": 10**30}
GET = {"op": "get", "key": KEY}


def configuration(voters="abc", learners=""):
    members = tuple(Member(id, id, f"{id}:1", id in voters) for id in voters + learners)
    return Configuration("cluster", "bully", members, level=LEVELS[-1])


class ScriptedMember:
    """A base class with methods that drive a member step by step.

    Subclasses provide `replica`, `now`, a list of `sent` messages, and `finish_saves()`.
    """

    @property
    def raft(self):
        return self.replica.raft

    @property
    def state(self):
        return self.replica.state

    @property
    def applied(self):
        return self.replica.machine.applied

    def flush(self):
        """Finish the current turn. Return whether there is work left for another turn."""
        return self.replica.flush(self.now)

    def receive(self, *messages):
        """Handle `messages` in one turn."""
        for message in messages:
            self.replica.step(message, self.now)
        return self.flush()

    def messages(self, kind):
        return [message for message in self.sent if type(message) is kind]

    def write(self, request=PUT, timeout_s=60):
        asked = Asked(self.now + timeout_s)
        self.replica.writes.add(*prepare(request), asked)
        return asked

    def read(self, request=GET, timeout_s=60):
        asked = Asked(self.now + timeout_s)
        self.replica.reads.linearizable(prepare_read(request), asked)
        return asked

    def follow(self, leader="b"):
        """Make the member follow `leader` in a new term."""
        log = self.raft.log
        self.receive(Append(leader, "a", self.raft.term + 1, log.last_index, log.last_term, 0, 0))
        self.finish_saves()
        return self

    def append(self, *requests, commit=None, digest=None):
        """Deliver an Append from the leader with one batch per request. By default, they are all marked committed."""
        raft, last = self.raft, self.raft.log.last_index
        batches = tuple(
            decode_batch(encode_batch(index, raft.term, 0, [prepare(request)[0]]).data)
            for index, request in enumerate(requests, last + 1)
        )
        commit = last + len(batches) if commit is None else commit
        return self.receive(Append(raft.leader, "a", raft.term, last, raft.log.last_term, commit, 0, batches, digest))

    def confirm(self, index=0, request=None):
        """Deliver the leader's reply to a read index `request`, which defaults to the most recent one."""
        if self.replica.reads.waiting:
            self.flush()
        request = request or self.messages(ReadRequest)[-1]
        return self.receive(ReadReply(request.dst, "a", request.term, request.ticket, index, int(1000 * self.now)))

    def elect(self):
        """Make the member the leader. No follower has acknowledged its first entry yet."""
        self.receive(TimeoutNow("b", "a", self.raft.term))
        self.finish_saves()
        self.receive(*[VoteReply(id, "a", self.raft.term, True) for id in self.raft.config.voters[1:]])
        self.finish_saves()
        return self

    def lead(self):
        """Make the member the leader, with an entry committed and a read index confirmed."""
        self.elect()
        self.acknowledge()
        self.acknowledge()
        return self

    def acknowledge(self, by="bc", digest=None):
        """Have the followers in `by` acknowledge the leader's entire log."""
        self.flush()
        raft, round = self.raft, self.messages(Append)[-1].round
        replies = [AppendReply(id, "a", raft.term, True, raft.log.last_index, round, digest=digest) for id in by]
        return self.receive(*replies)


class Save(NamedTuple):
    hard_state: HardState | None
    batches: tuple
    reset: tuple[int, int] | None


class ManualWriter:
    """Stands in for a `LogWriter`. A save completes immediately only if both `is_quick` and `in_place` are set."""

    def __init__(self):
        self.saves = []
        self.saved = 0
        self.is_quick = False

    def save(self, hard_state, batches=(), reset=None, *, in_place=False):
        self.saves.append(Save(hard_state, tuple(batches), reset))
        if in_place and self.is_quick:
            self.saved = len(self.saves)
        return len(self.saves)


class ScriptedReplica(ScriptedMember):
    """A `Replica` that keeps its data in memory. Initially it has no known leader."""

    def __init__(self, voters="abc", learners="", bounds=None):
        self.now = 100.0
        self.read_s = 0.0  # the time it takes to answer a read
        self.apply_s = 0.0  # the time it takes to apply a batch
        self.holds_reads = False
        self.may_apply = True
        self.sent = []
        self.pushed = []  # the messages that were written to the sockets before the end of a turn
        self.looked_up = []
        self.writer = ManualWriter()
        config, election = configuration(voters, learners), Bully(0.75, random.Random(1))
        raft = Raft("a", "a", RaftLog(lambda index: b""), HardState(), config, election, self.now, bounds=bounds)
        callbacks = Callbacks(
            look_up=self._look_up,
            may_apply=lambda: self.may_apply,
            holds_read=lambda command: self.holds_reads,
            on_applied=lambda batch: self.work(self.apply_s),
            push=self._push,
        )
        state = ReplicaState(raft, self.sent.append, self.now)
        self.replica = Replica(state, StateMachine(MemoryTable()), self.writer, callbacks, lambda: 0, lambda: self.now)
        for peer in voters[1:] + learners:
            self.replica.connected(peer)

    def _look_up(self, table, command, applied, past_begins):
        self.work(self.read_s)
        self.looked_up.append(command)
        return History().answer(table, command, applied, past_begins)

    def _push(self):
        self.pushed = list(self.sent)

    def work(self, for_s):
        """Advance the clock within the current turn."""
        self.now += for_s

    def tick(self, after_s=0.0):
        self.now += after_s
        self.replica.tick(self.now)
        return self.flush()

    def finish_saves(self):
        self.writer.saved = len(self.writer.saves)
        self.replica.saved(self.writer.saved, self.now)
        return self.flush()
