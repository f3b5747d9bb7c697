"""The handlers of writes: they check a request, and hand its command to the replica."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ddb import strict_json
from ddb.errors import BY_CODE, BadRequest, DdbError, Forbidden, Internal
from ddb.net.client_connection import Responder
from ddb.net.http_api import ANY_REV
from ddb.net.loop import Loop
from ddb.net.responders import attempt
from ddb.protocol.commands import prepare
from ddb.protocol.grammar import LEVELS, QUEUE_REPAIR_LEVEL, Command, level_of, unwrapped
from ddb.protocol.waiter import Waiter
from ddb.raft import Raft
from ddb.replica.reads import USERS, Reads, Then
from ddb.replica.writes import NEEDS_UPGRADE, Writes
from ddb.security.grants import enforceable
from ddb.service.leader_requests import Forwarding
from ddb.state.users import Users

Request = dict[str, Any]


class Writing:
    """Handles the writes at one member. `check_rights` raises an error if this node's state denies a user a command."""

    def __init__(
        self,
        raft: Raft,
        writes: Writes,
        reads: Reads,
        forwarding: Forwarding,
        check_rights: Callable[[int, Command], None],
        users: Callable[[], Users],
        loop: Loop,
    ) -> None:
        self._users = users
        self._raft = raft
        self._writes = writes
        self._reads = reads
        self._forwarding = forwarding
        self._check_rights = check_rights
        self._loop = loop

    def write(self, request: Request, responder: Responder, user: int = 0) -> None:
        """Handle a write that becomes one log entry, which is every write except `delete_range`."""
        level = self._raft.config.level
        if level < QUEUE_REPAIR_LEVEL:
            request.pop("traceback", None)  # a give-back works without it
        entry, command = prepare(request, user, level, self._writes.keep_alive)
        if "forward" in request:
            self._forwarding.check(request)
        if level < LEVELS[-1] and level < level_of(command):
            self._write_if_upgraded(level_of(command), request, responder, user)
        elif ANY_REV in request and type(request[ANY_REV]) is tuple:
            self._write_at_any_rev(request, responder, user)
        elif user:
            self._add_if_allowed(entry, command, responder, responder, user)
        else:
            self._writes.add(entry, command, responder, responder.begin_by)

    def _write_if_upgraded(self, level: int, request: Request, responder: Responder, user: int) -> None:
        """Handle a write that needs a feature `level` that the cluster does not seem to have.

        An older leader would take the write for a malformed one, so this node must refuse it. But it first catches up
        with the leader, because it may not have heard of an upgrade yet.
        """

        def write() -> None:
            if self._raft.config.level < level:
                raise BadRequest(NEEDS_UPGRADE)
            self.write(request, responder, user)

        responder.connection.await_reply(responder)  # later writes must not overtake this one
        self._reads.confirm(responder, write)

    def _write_at_any_rev(self, request: Request, responder: Responder, user: int) -> None:
        """Handle an HTTP write whose `If-Match` lists several revisions, any of which the key may have.

        A condition in the log can name only one revision. So read the key first, and if its revision is in the list,
        make that the condition. If the key changes in between, the condition rightly fails: the new revision can't be
        in the client's list.
        """
        revisions = request.pop(ANY_REV)

        def write(body: bytes) -> None:
            rev = strict_json.decode_trusted(body)["rev"]
            if rev in revisions:
                request["if"][0]["rev"] = rev
            attempt(partial(self.write, request, responder, user), responder)

        responder.connection.await_reply(responder)  # later writes must not overtake this one
        self._reads.linearizable(["get", request["key"]], Then(responder, write))

    def grant(self, request: Request, responder: Responder, user: int = 0) -> None:
        """Handle `user_add` and `user_allow`. A limit takes effect, or is refused."""
        op, name, *_, changes = unwrapped(prepare(request)[1])

        def write() -> None:
            if user:
                self._check_rights(user, [op])  # the refusal would show the rights of another user
            held = self._users().named(name).rights.by_prefix if op == "user_allow" else {}
            self.write({**request, "allow": enforceable(held, changes)}, responder, user)

        responder.connection.await_reply(responder)  # later writes must not overtake this one
        self._reads.confirm(responder, write, USERS)

    def delete_range(self, request: Request, responder: Responder, user: int = 0) -> None:
        """Handle `delete_range`. Unlike other writes, it may take several log entries (see `RangeDelete`)."""
        entry, command = prepare(request, user)
        self._forwarding.check(request)
        _, _, end = unwrapped(command)
        waiter = RangeDelete(self._writes, self._loop, end, responder, user)
        if user:
            self._add_if_allowed(entry, command, responder, waiter, user)
        else:
            self._writes.add(entry, command, waiter, responder.begin_by)

    def _add_if_allowed(self, entry: bytes, command: Command, responder: Responder, waiter: Waiter, user: int) -> None:
        """Submit a write of `user` if the user has the right to it. The result goes to `waiter`.

        The deciding check of rights is made when the entry is applied. This earlier one keeps a user without the right
        from filling the log.
        """
        try:
            self._check_rights(user, unwrapped(command))
        except Forbidden:  # the right may be so new that this node lacks it, so catch up with the leader and retry
            responder.connection.await_reply(responder)  # later writes must not overtake this one
            self._reads.confirm(
                responder, partial(self._check_and_add, entry, command, waiter, responder.begin_by, user)
            )
        else:
            self._writes.add(entry, command, waiter, responder.begin_by)

    def _check_and_add(self, entry: bytes, command: Command, waiter: Waiter, begin_by: float, user: int) -> None:
        self._check_rights(user, unwrapped(command))
        self._writes.add(entry, command, waiter, begin_by)


class RangeDelete:
    """Deletes a range of keys up to `end` in several steps, each of which is one log entry. A single large delete would
    block all other requests.

    If keys remain after half of the client's timeout, it replies with the number deleted so far and `"more":true`. It
    does so earlier if the request's `deadline` passes, because no step may begin after that.
    """

    is_writable = True

    def __init__(self, writes: Writes, loop: Loop, end: str | None, responder: Responder, user: int) -> None:
        self._writes = writes
        self._loop = loop
        self._end = end
        self._user = user
        self._responder = responder
        self.connection = responder.connection
        self._answer_at = (loop.now() + responder.reply_by) / 2
        self._deleted = 0
        self._latest: Request = {}  # the reply for the client if the deletion stops after the last finished step
        self._next = ""

    @property
    def reply_by(self) -> float:
        return self._responder.reply_by

    @property
    def done(self) -> bool:
        return self._responder.done

    def reply(self, body: bytes) -> None:
        """Handle the result of deleting one part of the range: delete the next part, or answer the client."""
        reply = strict_json.decode_trusted(body)
        if not reply["ok"]:
            # If the failed step has certainly deleted nothing, report the earlier steps as a partial success.
            is_definite = BY_CODE.get(reply["error"], Internal).definite
            self._responder.reply(strict_json.encode(self._latest) if self._latest and is_definite else body)
            return
        self._deleted += reply["deleted"]
        following = reply.pop("next")
        self._latest = {**reply, "deleted": self._deleted, "more": following is not None}
        if following is None or self._loop.now() > self._answer_at:
            self._responder.reply(strict_json.encode(self._latest))
        else:
            self._next = following
            self._loop.post(self._go_on)

    def _go_on(self) -> None:
        if not self.done:
            request = {"op": "delete_range", "start": self._next, "end": self._end}
            self._writes.add(*prepare(request, self._user), self, self._responder.begin_by)

    def fail(self, error: DdbError) -> None:
        """Handle the failure of a step. If it has certainly deleted nothing, report the earlier steps as a partial
        success. Otherwise pass the error on."""
        if self._latest and error.definite:
            self._responder.reply(strict_json.encode(self._latest))
        else:
            self._responder.fail(error)
