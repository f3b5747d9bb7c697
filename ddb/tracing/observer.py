"""Hooks that show what a running node does, for the dashboard (recorder.py) and for the simulator.

`observe` wraps a few methods of the replica at run time, so that each also calls an `Observer`. The core has no code
for this, so a node that nobody observes has no overhead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ddb.protocol.messages import Batch
from ddb.raft_state import Ready
from ddb.replica.replica import Replica
from ddb.state.kv import StateMachine
from ddb.storage.group_commit import LogWriter

Undo = Callable[[], None]


class Observer:
    """Callbacks for each step that a node takes. An observer must not change the node. Those of the simulator raise an
    error if they see an invariant broken."""

    def sending(self, message: Any) -> None:
        """The node sends `message` to another member."""

    def receiving(self, message: Any, now: float) -> None:
        """Raft is about to handle `message`."""

    def received(self, message: Any, now: float) -> None:
        """Raft has handled `message`."""

    def asking(self, request_id: int) -> None:
        """The node asks for the index that a linearizable read must wait for."""

    def ready(self, ready: Ready) -> None:
        """Raft has returned `ready`: the messages to send, and the entries to save and to apply."""

    def saving(self, save_id: int, batches: Sequence[Batch]) -> None:
        """The node has begun to save `batches`. They are durable when `save_id` is reported as saved."""

    def saved(self, save_id: int) -> None:
        """All saves up to `save_id` are durable."""

    def applied(self, machine: StateMachine, batch: Batch, replies: list[bytes]) -> None:
        """The state machine has applied `batch`, with these replies to its entries."""

    def restored(self, machine: StateMachine) -> None:
        """A snapshot has replaced the state machine."""

    def turn_done(self) -> None:
        """The node has finished one iteration of its event loop."""


def observe(replica: Replica, log_writer: LogWriter, observer: Observer) -> Undo:
    """Attach `observer` to a node. Returns a function that detaches it again."""
    raft = replica.raft
    hooks = [
        hook(replica.state, "send", before=observer.sending),
        hook(raft, "step", before=observer.receiving, after=lambda _, *args: observer.received(*args)),
        hook(raft, "read", before=observer.asking),
        hook(raft, "ready", after=lambda ready, now: observer.ready(ready)),
        hook(
            log_writer,
            "save",
            after=lambda save_id, _, batches=(), *rest, **more: observer.saving(save_id, batches),
        ),
        hook(replica, "saved", before=lambda save_id, now: observer.saved(save_id)),
        hook(replica, "restored", after=lambda _, machine: observer.restored(machine)),
        hook(
            replica.writes,
            "applied",
            before=lambda batch, replies, now: observer.applied(replica.machine, batch, replies),
        ),
    ]

    def undo() -> None:
        for one in reversed(hooks):
            one()

    return undo


def hook(
    owner: object, name: str, *, before: Callable[..., Any] | None = None, after: Callable[..., Any] | None = None
) -> Undo:
    """Wrap the method `name` of the object `owner`, so that each call runs `before(*arguments)` first and
    `after(result, *arguments)` last.

    Returns a function that removes the hook. Several hooks on one method must be removed in reverse order.
    """
    method = getattr(owner, name)
    is_own = name in vars(owner)

    def hooked(*args: Any, **options: Any) -> Any:
        if before is not None:
            before(*args, **options)
        result = method(*args, **options)
        if after is not None:
            after(result, *args, **options)
        return result

    def undo() -> None:
        if is_own:
            setattr(owner, name, method)
        else:
            delattr(owner, name)

    setattr(owner, name, hooked)
    return undo
