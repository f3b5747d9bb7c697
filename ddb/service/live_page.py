"""The operations `health` and `fault`, which the dashboard uses. Each request names a member, and the node that
receives it passes it on to that member."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ddb import strict_json
from ddb.errors import BadRequest
from ddb.net.calls import Calls
from ddb.net.client_connection import Responder
from ddb.protocol.waiter import Continuation
from ddb.replica.replica_state import ReplicaState
from ddb.service.administration import named_member
from ddb.tracing.events import RecentEvents
from ddb.tracing.faults import Faults, are_offered
from ddb.tracing.health import Health
from ddb.tracing.timeline import timeline

Request = dict[str, Any]


class LivePage:
    """Handles `health` and `fault`. `health` and `faults` serve this member itself, and `calls` reaches the others."""

    def __init__(
        self,
        state: ReplicaState,
        health: Health,
        events: RecentEvents,
        faults: Faults,
        calls: Calls,
        now: Callable[[], float],
        wall_ms: Callable[[], int],
    ) -> None:
        self._state = state
        self._health = health
        self._faults = faults
        self._calls = calls
        self._events = events
        self._now = now
        self._wall_ms = wall_ms

    def health(self, request: Request, responder: Responder) -> None:
        """Reply with the health samples of the last hour, of the named member or else of this one."""
        raft = self._state.raft
        id = raft.id if request.get("name") is None else named_member(raft.config, request, "name").id
        if id == raft.id:
            more = {"timeline": self._timeline()} if request.get("timeline") is True else {}
            responder.reply(strict_json.encode({"ok": True, "samples": list(self._health.samples), **more}))
        else:
            self._calls.ask(id, request, 0, responder)

    def _timeline(self) -> dict[str, Any]:
        raft = self._state.raft
        now, wall_ms = self._now(), self._wall_ms()
        events = self._events.in_order()
        return {
            "now": wall_ms,
            "since": wall_ms - round(1000 * (now - events[0].at)) if events else wall_ms,
            "has_leader": raft.hears_leader(now),
            "entries": timeline(events, raft.id, {member.id for member in raft.config.members}, now, wall_ms),
        }

    def fault(self, request: Request, responder: Responder) -> None:
        """Inject a fault into the named node, or heal it. This works only in a local cluster, as `ddb up` runs it.

        The request is normally passed on to that node, because only the node itself knows whether `ddb up` runs it. A
        dead node can't be asked, so this node requests its restart.
        """
        if not are_offered():
            raise BadRequest("Only nodes that `ddb up` runs can be broken for a lesson.")
        raft = self._state.raft
        member = named_member(raft.config, request, "name")
        if "isolated" in request:
            if type(request["isolated"]) is not bool or "do" in request or member.id != raft.id:
                raise BadRequest(
                    "`isolated` must be true or false, can't be combined with `do`, and must be sent directly to the "
                    "target node."
                )
            self._faults.set_isolated(request["isolated"])
            responder.reply(b'{"ok":true}')
        elif member.id == raft.id or request.get("do") == "restart":
            self._faults.inject(request.get("do"), member.name, member.id == raft.id)
            responder.reply(b'{"ok":true}')
        elif request.get("do") in ("prolong", "heal"):
            # The member may be dead, frozen or isolated. `ddb up` handles the first two cases, and the member itself
            # the third. So tell both, and wait for neither.
            self._faults.inject(request["do"], member.name, is_own=False)
            self._calls.ask(member.id, request, 0, Continuation(responder.reply_by))
            responder.reply(b'{"ok":true}')
        elif self._state.reaches(member.id):
            self._calls.ask(member.id, request, 0, responder)
        else:
            raise BadRequest(f"{member.name} can't be reached, so it can only be restarted.")
