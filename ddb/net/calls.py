"""Requests that a member passes on to the leader, and the replies."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ddb import strict_json
from ddb.errors import Timeout
from ddb.protocol.messages import Call, CallReply, Message
from ddb.protocol.waiter import Waiter


class Calls:
    """The requests that this member has sent to other members, usually the leader, and whose replies it awaits.

    Each request gets an id, counted up from `first_id`. That number must differ after each restart. Otherwise a late
    reply to the previous process could be mistaken for the reply to a new request.
    """

    def __init__(self, own_id: str, send: Callable[[Message], None], first_id: int) -> None:
        self._own_id = own_id
        self._send = send
        self._last_id = first_id
        # By request id: the member that was asked, and the waiter that gets its reply.
        self._waiting: dict[int, tuple[str, Waiter]] = {}

    def ask(self, member: str, request: dict[str, Any], deadline_ms: int, waiter: Waiter, user: int = 0) -> None:
        """Send the `request` of `user` to `member`, and give its reply to `waiter`. `deadline_ms` is a time on that
        member's clock, or 0 for the default timeout."""
        self._last_id += 1
        self._waiting[self._last_id] = (member, waiter)
        self._send(Call(self._own_id, member, self._last_id, deadline_ms, request, user))

    def answered(self, reply: CallReply, leader: str | None) -> None:
        """Pass a member's `reply` on to the client that waits for it. A successful reply also gets the address of the
        `leader`, so that the client can go there directly next time."""
        _, waiter = self._waiting.pop(reply.ticket, (None, None))
        if waiter is not None:
            extra = {"leader": leader} if leader is not None else {}
            waiter.reply(
                strict_json.encode({"ok": True, **extra, **reply.reply} if reply.reply.get("ok") else reply.reply)
            )

    def disconnected(self, member: str) -> None:
        """Fail all requests that were sent to `member`. The connection has broken, so their replies will never come."""
        for id in [id for id, (asked, _) in self._waiting.items() if asked == member]:
            self._waiting.pop(id)[1].fail(
                Timeout("Lost the connection to the leader. The change may or may not have been applied.")
            )

    def expire(self, now: float) -> None:
        for id in [id for id, (_, waiter) in self._waiting.items() if waiter.reply_by <= now]:
            self._waiting.pop(id)[1].fail(
                Timeout("Timed out waiting for the leader. The request may or may not have been executed.")
            )
