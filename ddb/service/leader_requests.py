"""Requests that only the leader can answer: a follower passes them on, unless they say `"forward":false`.

Writes don't go through this module. A follower forwards them in batches (replica/writes.py).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from ddb.errors import NoLeader, NotLeader, Overloaded
from ddb.net.calls import Calls
from ddb.net.client_connection import Responder
from ddb.net.request_order import Begin
from ddb.protocol.messages import Member
from ddb.protocol.operations import OPERATIONS, Retry, properties
from ddb.replica.replica_state import ReplicaState

FORWARDED_FIELDS: Final = frozenset(
    {"op", *(field for operation in OPERATIONS.values() if operation.between_members for field in operation.fields)}
)
"""The fields of a request that are forwarded to the leader. Any others that the client sent are dropped."""

Request = dict[str, Any]


class Forwarding:
    """Forwards requests from this member to the leader."""

    def __init__(self, state: ReplicaState, calls: Calls, now: Callable[[], float]) -> None:
        self._state = state
        self._calls = calls
        self._now = now
        # Forwarded requests that are safe to retry, each with the id of the leader that it was sent to.
        self._retryable: list[tuple[str, Responder]] = []

    def check(self, request: Request) -> None:
        """Raise NotLeader or NoLeader if `request` forbids forwarding, and this member does not lead."""
        if request.get("forward") is False and not self._state.is_leader:
            leader = self._leader()
            raise NotLeader(f"This node is not the leader. Send the request to {leader.name!r}.", leader=leader.address)

    def at_leader(self, handler: Begin) -> Begin:
        """A handler that calls `handler` if this member leads, and otherwise passes the request on."""

        def handle(request: Request, responder: Responder, **user: int) -> None:
            self.check(request)
            if not self._state.is_leader:
                self.ask_leader(request, responder, **user)
            elif responder.reply_by <= self._now():
                raise Overloaded("The request was queued for too long and was not executed; try again.")
            else:
                handler(request, responder, **user)

        return handle

    def ask_leader(self, request: Request, responder: Responder, user: int = 0) -> None:
        """Forward `request` to the leader, whose reply goes to `responder`. Raises NoLeader if none is known."""
        known = {name: value for name, value in request.items() if name in FORWARDED_FIELDS}
        leader = self._leader().id
        self._calls.ask(leader, known, self._state.leaders_ms(responder.reply_by), responder, user)
        if properties(request["op"]).retry is Retry.HARMLESS:
            self._retryable.append((leader, responder))

    def tick(self) -> None:
        """Fail the retryable requests that were sent to a leader that has since been replaced, so that their clients
        retry. A frozen leader keeps its connections open, so a lease keep-alive would otherwise wait until its
        deadline."""
        for asked, responder in self._retryable:
            if self._state.raft.leader not in (None, asked):
                responder.fail(NoLeader("The leader has just changed; try again."))
        self._retryable = [(asked, responder) for asked, responder in self._retryable if not responder.done]

    def _leader(self) -> Member:
        leader = self._state.leader
        if leader is None:
            raise NoLeader("This node currently has no leader; try again.")
        return leader
