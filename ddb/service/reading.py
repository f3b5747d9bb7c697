"""The handlers of reads: of keys, queues, leases and users."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ddb import strict_json
from ddb.engine.engine import Engine
from ddb.engine.overdue_keys import STANDS_FOR
from ddb.errors import BadRequest, CorruptStore, DdbError, NoLeader, TooLarge
from ddb.net.client_connection import Responder
from ddb.protocol.commands import is_brief, named_queue, prefix_end, prepare_read, whole
from ddb.protocol.grammar import Command
from ddb.protocol.recipe_lines import ROOT
from ddb.protocol.waiter import Waiter
from ddb.replica.in_doubt import SETTLES
from ddb.replica.reads import NOTHING, USERS, Then
from ddb.service.leader_requests import Forwarding
from ddb.service.surveys import Surveys
from ddb.state.history import prepare_history
from ddb.state.table import VALUE

# If the database has more keys than this, a worker thread counts the keys of a range. Counting this many on the event
# loop blocks it for about 10 ms.
COUNTED_AT_ONCE: Final = 200_000
# The store tracks the total, so this range needs no counting.
ALL_KEYS: Final[dict[str, Any]] = {"start": "", "end": None}
PREVIEW_BYTES: Final = 1000
_VALUE_FIELD: Final = b',"value":'  # no key contains this, because a quote in it is escaped

Request = dict[str, Any]


class Reading:
    """Handles the reads at one member, from its own state if it can, and otherwise by forwarding them to the leader."""

    def __init__(self, engine: Engine, surveys: Surveys, forwarding: Forwarding, now: Callable[[], float]) -> None:
        self._engine = engine
        self._surveys = surveys
        self._replica = replica = engine.replica
        self._state = replica.state
        self._reads = replica.reads
        self._checkpoints = engine.checkpoints
        self._lease_expiry = engine.lease_expiry
        self._forwarding = forwarding
        self._keep_alive_at_leader = forwarding.at_leader(engine.lease_expiry.answer_keepalive)
        self._now = now

    @property
    def _must_ask_leader(self) -> bool:
        """Whether reads must go to the leader. A follower whose disk is full can't save new entries, so it would never
        catch up far enough to answer them."""
        state = self._state
        return state.log_waits and state.leader is not None and not state.is_leader

    # --- keys ---------------------------------------------------------------------------------------------------

    def read(self, request: Request, responder: Responder, user: int = 0) -> None:
        """Handle `get`, `scan`, `count` and `history`."""
        op = request["op"]
        is_of_the_past = op == "history" or request.get("rev") is not None
        asked = prepare_history(request) if is_of_the_past else prepare_read(request)
        command = asked
        reader: Waiter = responder
        if op == "count" and asked[1] != ALL_KEYS and self._replica.machine.table.count() > COUNTED_AT_ONCE:
            if is_of_the_past:
                raise TooLarge("The database has too many keys to count a range at a past revision. Omit `rev`.")
            command = ["count", {**ALL_KEYS, STANDS_FOR: asked[1], SETTLES: asked[1]}]
            reader = Then(responder, partial(self._count, asked[1], responder))
        elif "brief" in request and is_brief(request):
            reader = Then(responder, partial(self._brief, request["key"]))
        self._begin(request, responder, user, ["as", user, asked, command] if user else command, reader)

    def work_status(self, request: Request, responder: Responder, user: int = 0) -> None:
        """Handle `work_status`. An empty count first checks the rights, and waits until this node is up to date."""
        prefix = named_queue(request)
        asked = ["count", {"start": prefix, "end": prefix_end(prefix)}] if prefix else NOTHING

        def survey(body: bytes) -> None:
            reply = strict_json.decode_trusted(body)
            del reply["count"]
            self._surveys.add(self._surveys.work_status(prefix, user, reply, responder), responder)

        empty = ["count", {**NOTHING[1], SETTLES: asked[1] if prefix else {"start": ROOT, "end": prefix_end(ROOT)}}]
        command = ["as", user, asked, empty] if user else empty
        self._begin(request, responder, user, command, Then(responder, survey))

    def _begin(self, request: Request, responder: Responder, user: int, command: Command, reader: Waiter) -> None:
        mode = request.get("read")
        if mode is None or mode == "linearizable":
            if self._must_ask_leader:
                self._forwarding.ask_leader(request, responder, user)
            else:
                self._reads.linearizable(command, reader)
        elif mode == "stale":
            self._read_stale(command, reader, request.get("max_lag"))
        else:
            raise BadRequest('`read` must be "linearizable" or "stale".')

    def _read_stale(self, command: Command, reader: Waiter, max_lag_s: Any) -> None:
        if max_lag_s is None:
            max_lag_s = math.inf
        elif max_lag_s.__class__ not in (int, float) or max_lag_s < 0:
            raise BadRequest("`max_lag` is a number of seconds and must be 0 or greater.")
        self._reads.stale(command, reader, self._now(), max_lag_s)

    def _brief(self, key: str, body: bytes) -> bytes:
        """Add the age to `body`, the reply to a get of `key` that was made just now, and cut a long value short."""
        row = self._replica.machine.table.row(key)
        if row is None:
            return body
        fields = self._engine.activity.age(key, row).fields("age")
        if len(value := row[VALUE]) > PREVIEW_BYTES:
            start = body.index(_VALUE_FIELD)
            body = body[:start] + body[start + len(_VALUE_FIELD) + len(value) :]
            fields |= {"preview": value[:PREVIEW_BYTES].decode(errors="ignore"), "bytes": len(value)}
        return strict_json.splice(body, strict_json.encode(fields)[1:-1])

    def _count(self, range: Request, responder: Responder, body: bytes) -> None:
        """Count the keys of a large range in a worker thread, and reply with the result.

        `body` is the reply to a count of all keys, which was made first to check the rights and to wait until this node
        is up to date. The reply to the client is that body, with the count replaced.
        """

        def counted(count: int | None, error: Exception | None) -> None:
            if isinstance(error, CorruptStore):
                self._replica.mark_corrupt(error.message)
            if isinstance(error, DdbError):
                responder.fail(NoLeader("This node could not count the keys; use another node."))
            elif error is not None:
                raise error
            else:
                responder.reply(strict_json.encode({**strict_json.decode_trusted(body), "count": count}))

        self._checkpoints.count(range["start"], range["end"], counted)

    # --- leases and users ---------------------------------------------------------------------------------------

    def keep_alive(self, request: Request, responder: Responder, user: int = 0) -> None:
        """Handle `lease_keepalive`. Only the leader tracks when leases expire, so a follower forwards it."""
        whole(request, "lease")  # validate the field here, so that a follower forwards no invalid request
        self._keep_alive_at_leader(request, responder, user=user)

    def list_leases(self, request: Request, responder: Responder, user: int = 0) -> None:
        """Handle `lease_list`."""
        if self._must_ask_leader:
            self._forwarding.ask_leader(request, responder, user)
        else:
            self._lease_expiry.answer_list(request, responder, user)

    def list_users(self, request: Request, responder: Responder) -> None:
        """Handle `user_list`: reply with the name and the rights of each user."""

        def listed() -> bytes:
            machine = self._replica.machine
            users = sorted(machine.users.by_id.values(), key=lambda user: user.name)
            shown = [{"name": user.name, "allow": user.rights.by_prefix} for user in users]
            return strict_json.encode({"ok": True, "users": shown, "rev": machine.applied})

        self._reads.confirm(responder, listed, USERS)
