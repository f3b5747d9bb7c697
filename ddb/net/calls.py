"""Requests that a member passes on to the leader, and the replies."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ddb import wire
from ddb.errors import Timeout
from ddb.protocol.messages import Call, CallReply, Message
from ddb.protocol.waiter import Waiter


class Calls:
    """The requests that one member has passed on. No earlier incarnation should have used the ids after
    `first_id`, because the leader may still answer that one."""

    def __init__(self, own_id: str, send: Callable[[Message], None], first_id: int) -> None:
        self._own_id = own_id
        self._send = send
        self._last_id = first_id
        self._waiting: dict[int, tuple[str, Waiter]] = {}  # by id: the member that was asked, and who waits

    def ask(self, member: str, request: dict[str, Any], deadline_ms: int, waiter: Waiter, user: int = 0) -> None:
        """Have `member` answer the `request` of `user` before `deadline_ms` by its clock."""
        self._last_id += 1
        self._waiting[self._last_id] = (member, waiter)
        self._send(Call(self._own_id, member, self._last_id, deadline_ms, request, user))

    def answered(self, reply: CallReply, leader: str | None) -> None:
        """The reply to one of them has come. The client is told the address of the `leader`."""
        _, waiter = self._waiting.pop(reply.ticket, (None, None))
        if waiter is not None:
            extra = {"leader": leader} if leader is not None else {}
            waiter.reply(wire.encode({"ok": True, **extra, **reply.reply} if reply.reply.get("ok") else reply.reply))

    def disconnected(self, member: str) -> None:
        """What was passed on to `member` gets no reply any more."""
        for id in [id for id, (asked, _) in self._waiting.items() if asked == member]:
            self._waiting.pop(id)[1].fail(
                Timeout("The leader was lost meanwhile; the change may have been made or not.")
            )

    def expire(self, now: float) -> None:
        for id in [id for id, (_, waiter) in self._waiting.items() if waiter.deadline <= now]:
            self._waiting.pop(id)[1].fail(
                Timeout("The leader has not answered in time; a change may have been made or not.")
            )
