"""Simulates lost replies: a real node applies the request, but the client never receives the reply."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from ddb import errors
from ddb.protocol.operations import Action, properties
from tests.support.fake_server import FakeServer, failure
from tests.support.timeouts import HANG_S

if TYPE_CHECKING:
    from tests.support.harness import NodeServer

Message = dict[str, Any]


class Relay(FakeServer):
    """A proxy for a real node. It forwards requests with `passed_on`, unless the test assigns another `answer`."""

    def __init__(self, node: NodeServer) -> None:
        super().__init__(self.passed_on)
        self.node = node
        self.opened: list[int] = []

    def passed_on(self, request: Message) -> Message:
        """Forward `request` to the node and return its reply.

        The request is given a long timeout, because a node that was just paused rejects writes with short timeouts.
        """
        reply = self.node.ask(HANG_S, **{**request, "timeout": HANG_S, "timeout_max": None, "deadline": None})
        if request["op"] == "session_open":
            self.opened.append(reply["client"])
        return reply

    def losing_first_replies(self, request: Message) -> Message | None:
        """Forward `request`, but drop the reply to the first attempt of each write. The write is still applied."""
        reply = self.passed_on(request)
        is_write = properties(request["op"]).action is Action.WRITE and not request["op"].startswith("session")
        untimed = {"timeout": 0, "timeout_max": 0, "deadline": 0}
        attempts = [one for one in self.requests if one | untimed == request | untimed]
        return None if is_write and len(attempts) == 1 else reply

    def expire(self, *clients: int) -> None:
        for client in clients or self.opened:
            self.node.ask(HANG_S, op="session_close", client=client)


def refuse_after(op: str, relay: Relay, has_healed: Callable[[], bool]) -> None:
    """Make the relay answer `no_leader` after the first `op` request, until `has_healed()` returns true."""

    def answer(request: Message) -> Message:
        is_refused = op in relay.ops[:-1] and request["op"] != "status" and not has_healed()
        return failure("no_leader") if is_refused else relay.passed_on(request)

    relay.answer = answer


def lose_reply(db: Any, op: str) -> None:
    """Make the client's next `op` call raise Timeout, even though the cluster has applied it."""
    call = db._connections.call

    async def later(reply: Awaitable[Any]) -> None:
        await reply
        raise errors.Timeout("The reply came too late.")

    def losing(request: Message, *rest: Any) -> Any:
        reply = call(request, *rest)
        if request["op"] != op:
            return reply
        db._connections.call = call
        if inspect.isawaitable(reply):
            return later(reply)
        raise errors.Timeout("The reply came too late.")

    db._connections.call = losing
