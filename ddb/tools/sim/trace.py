"""Observers of a simulated node: `Trace` prints all that it does, and `RareEvents` counts unusual situations.

The counts show which situations a set of seeds has covered. tests/tools/sim/test_run.py expects each of them to occur.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import fields
from typing import Any

from ddb.node import Node
from ddb.protocol.messages import Append, Batch, ElectionReply, InstallSnapshot, Message, Role, TimeoutNow, VoteRequest
from ddb.state.kv import StateMachine
from ddb.tracing.observer import Observer


class Trace(Observer):
    """Writes a line for each message, save, applied batch and change of role."""

    def __init__(self, host: str, node: Node, write: Callable[[str], None]) -> None:
        self._host = host
        self._raft = node.engine.replica.raft
        self._write = write
        self._role = self._raft.role
        self._saving: list[tuple[int, Sequence[Batch]]] = []

    def sending(self, message: Any) -> None:
        self._write(f"{self._host} > {message.dst.partition('.')[0]}  {brief(message)}")

    def receiving(self, message: Any, now: float) -> None:
        self._write(f"{self._host} < {message.src.partition('.')[0]}  {brief(message)}")

    def saving(self, save_id: int, batches: Sequence[Batch]) -> None:
        self._saving.append((save_id, batches))

    def saved(self, save_id: int) -> None:
        while self._saving and self._saving[0][0] <= save_id:
            for batch in self._saving.pop(0)[1]:
                self._write(f"{self._host} has saved {batch!r}")

    def applied(self, machine: StateMachine, batch: Batch, replies: list[bytes]) -> None:
        self._write(f"{self._host} applies {batch!r}")

    def turn_done(self) -> None:
        if self._raft.role is not self._role:
            self._role = self._raft.role
            self._write(f"{self._host} is {self._role.value} in term {self._raft.term}")


def brief(message: Message) -> str:
    """`message` in one line, without empty fields and checksums."""
    parts = []
    for part in fields(message):
        value = getattr(message, part.name)
        if part.name in ("src", "dst", "sha256", "digest") or value in (None, False, 0, ()):
            continue
        if isinstance(value, bytes):
            value = f"{len(value)} bytes"
        elif isinstance(value, tuple):
            value = " ".join(v.decode() if isinstance(v, bytes) else repr(v) for v in value)
        parts.append(f"{part.name}={value}")
    return f"{type(message).__name__}({', '.join(parts)})"


class RareEvents(Observer):
    """Calls `count(event)` for rare situations in Raft, such as a follower overwriting conflicting entries."""

    def __init__(self, node: Node, count: Callable[[str], None]) -> None:
        self._raft = node.engine.replica.raft
        self._count = count
        # The term in which the node led after the last iteration of its event loop, or 0 if it did not lead.
        self._leading_in = 0
        self._voters = set(self._raft.config.voters)

    def sending(self, message: Any) -> None:
        if type(message) is TimeoutNow:
            self._count("leadership transferred")

    def receiving(self, message: Any, now: float) -> None:
        m, kind, raft = message, type(message), self._raft
        if kind is Append:
            if m.term < raft.term:
                self._count("append of an old leader refused")
            elif any(raft.log.term_at(batch.first) not in (None, batch.term) for batch in m.batches):
                self._count("conflicting entries overwritten")
        elif kind is ElectionReply and m.answer == "alive":
            self._count("election left to a higher rank")
        elif kind is VoteRequest and m.term > raft.term and raft.hears_leader(now):
            self._count("candidate ignored because a leader is heard")
        elif kind is InstallSnapshot and m.index <= raft.commit:
            self._count("old snapshot refused")

    def restored(self, machine: StateMachine) -> None:
        self._count("snapshot installed")

    def turn_done(self) -> None:
        raft = self._raft
        leading_in = raft.term if raft.role is Role.LEADER else 0
        if leading_in != self._leading_in:
            if not leading_in and raft.term == self._leading_in:
                self._count("leader stepped down by itself")
            if leading_in and any(batch.term < raft.term for batch in raft.log.batches(raft.commit)[:-1]):
                self._count("elected with uncommitted entries of older terms")  # as in figure 8 of the Raft paper
            self._leading_in = leading_in
        voters = set(raft.config.voters)
        if voters != self._voters:
            if voters - self._voters and self._voters:
                self._count("learner promoted")
            if self._voters - voters:
                self._count("voter removed")
            self._voters = voters
