"""Requests that a real node has applied, and whose replies the client does not get."""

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
    """Stands before a real node. A test can put its own `answer` in the place of `passed_on`."""

    def __init__(self, node: NodeServer) -> None:
        super().__init__(self.passed_on)
        self.node = node
        self.opened: list[int] = []

    def passed_on(self, request: Message) -> Message:
        """The node's reply. It gets a long timeout, because after a pause it refuses writes with a short one."""
        reply = self.node.ask(HANG_S, **{**request, "timeout": HANG_S, "timeout_max": None, "deadline": None})
        if request["op"] == "session_open":
            self.opened.append(reply["client"])
        return reply

    def losing_first_replies(self, request: Message) -> Message | None:
        """Each write is applied, but the reply to its first attempt is lost."""
        reply = self.passed_on(request)
        is_write = properties(request["op"]).action is Action.WRITE and not request["op"].startswith("session")
        untimed = {"timeout": 0, "timeout_max": 0, "deadline": 0}
        attempts = [one for one in self.requests if one | untimed == request | untimed]
        return None if is_write and len(attempts) == 1 else reply

    def expire(self, *clients: int) -> None:
        for client in clients or self.opened:
            self.node.ask(HANG_S, op="session_close", client=client)


def refuse_after(op: str, relay: Relay, has_healed: Callable[[], bool]) -> None:
    """Let the relay have no leader after the first request with `op`, until `has_healed()`."""

    def answer(request: Message) -> Message:
        is_refused = op in relay.ops[:-1] and request["op"] != "status" and not has_healed()
        return failure("no_leader") if is_refused else relay.passed_on(request)

    relay.answer = answer


def lose_reply(db: Any, op: str) -> None:
    """Let the first call with `op` raise Timeout, though the cluster has applied it."""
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
