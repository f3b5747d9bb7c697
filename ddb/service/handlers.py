"""The service: it takes each request of a client or a member, and calls the handler of its operation.

protocol/operations.py declares the operations and their properties. This file gives each one its handler.

Invariants:
- The handler of a read or write validates its fields before it waits for the cluster, so it refuses a malformed
  request at once.
- Each request gets exactly one reply, by its deadline.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ddb import strict_json, web
from ddb.cluster.cluster import Cluster
from ddb.cluster.identity import NodeIdentity
from ddb.engine.engine import Engine
from ddb.errors import BadRequest, DdbError, NoLeader, NotLeader, Overloaded, ShuttingDown
from ddb.net.calls import Calls
from ddb.net.client_connection import Responder
from ddb.net.heartbeats import Heartbeats
from ddb.net.http_api import node_routes
from ddb.net.request_order import Begin, RequestOrder
from ddb.net.responders import Tally
from ddb.net.server import Server
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.grammar import LEVELS
from ddb.protocol.help import Help
from ddb.protocol.messages import Call, CallReply
from ddb.protocol.operations import OPERATIONS, TOPICS, Action, Ordering
from ddb.protocol.unknown_fields import check_unknown
from ddb.protocol.waiter import Continuation
from ddb.replica.reads import NOTHING
from ddb.replica.writes import WRITE_WITHOUT_LEADER
from ddb.service.administration import Administration
from ddb.service.authentication import Authentication
from ddb.service.deadlines import DeadlineClock
from ddb.service.leader_requests import Forwarding
from ddb.service.live_page import LivePage
from ddb.service.metrics import Metrics
from ddb.service.reading import Reading
from ddb.service.removed_users import RemovedUsers
from ddb.service.status import Status
from ddb.service.surveys import Surveys
from ddb.service.watchers import Watchers
from ddb.service.writing import Writing
from ddb.state.queue_numbers import EARLIEST_US
from ddb.tracing.event_monitor import EventMonitor
from ddb.tracing.events import SHARE_OP, RecentEvents
from ddb.tracing.faults import Faults
from ddb.tracing.health import PAGE_ID, Health
from ddb.tracing.recorder import Recorder
from ddb.tracing.traces import Traces

TIMEOUT_S: Final = 5.0
TIMEOUT_MAX_S: Final = 3600.0
READY_S: Final = 1.0
BUSY_FACTOR: Final = 4  # a read may wait for two large writes, each of which is decoded and then applied
BUSY_MAX_S: Final = 3.0
_QUERY: Final = Action.QUERY  # cached, because looking up an enum member on every request is slow

Request = dict[str, Any]


class NodeService:
    """Answers the requests that arrive at `server`.

    `first_call_id` is a random number that differs at each start. It is the first id of forwarded requests, and the
    offset of the clock for deadlines. So replies and deadlines from before a restart can't be taken for new ones.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        engine: Engine,
        cluster: Cluster,
        server: Server,
        system: OperatingSystem,
        first_call_id: int,
    ) -> None:
        loop = system.loop
        replica = engine.replica
        state = replica.state
        self._state = state
        self._reads = replica.reads
        self._now = loop.now
        self._send = cluster.peers.send
        self._identity = identity
        self._wall_ms = system.wall_ms
        self._heartbeats = Heartbeats(loop)
        replica.on_long_work.append(lambda now: self._heartbeats.tick(now, state.is_leader))
        loop.long_requests.goes_first = lambda: replica.reads.in_flight() + replica.writes.before_long_request()
        self._clock = DeadlineClock(loop.now, first_call_id)
        self._has_certificate = identity.has_certificate
        self._is_leaving = False
        self._fence = cluster.fence
        self.order = RequestOrder()
        self._calls = Calls(identity.id, cluster.peers.send, first_call_id)
        self._forwarding = Forwarding(state, self._calls, loop.now)
        # Counts the replies to each operation. Internal errors start at 0 instead of being absent, because Prometheus
        # can only alert on the increase of a counter that it has seen before.
        self._answered = {op: Tally({"": 0, "internal": 0}) for op in OPERATIONS}
        self.operations = OPERATIONS
        self._help = Help(TOPICS)
        self.routes = {**node_routes(lambda: identity.cluster_id), **web.routes("index.html", lambda: server.pages)}
        self._removed_users = RemovedUsers(identity, replica, cluster.contacts.discovery, system.disk)
        self.authentication = Authentication(identity, replica, cluster.removals, self._removed_users, self.order)
        check_rights = self.authentication.check
        self.watchers = Watchers(replica, engine.history, loop.now, check_rights)
        self.health = Health(
            replica, engine.log_writer, engine.store, self._calls, self._answered, loop, system.wall_ms
        )
        self.status = Status(identity, engine, cluster, self.watchers, self.health, server.address[0], loop)
        self._administration = Administration(identity, replica, cluster.peers, cluster.autopilot, loop.now)
        new_recorder = partial(Recorder, replica, engine.log_writer, cluster.peers, loop.now, system.wall_ms)
        self._traces = Traces(
            state, self._calls, new_recorder, self.status.status, check_rights, loop.now, system.wall_ms
        )
        writing = Writing(
            state.raft,
            replica.writes,
            replica.reads,
            self._forwarding,
            check_rights,
            lambda: replica.machine.users,
            loop,
        )
        self._surveys = Surveys(engine, loop)
        reading = Reading(engine, self._surveys, self._forwarding, loop.now)
        metrics = Metrics(identity, engine, self.status, self.watchers, self._surveys, self._answered, server, loop)
        self._events = RecentEvents(first_call_id, self._calls, loop.now, state.raft.timing.election_timeout_s)
        self.event_monitor = EventMonitor(self._events, replica, cluster.peers, identity.started_at)
        faults = Faults(cluster.peers, loop)
        page = LivePage(state, self.health, self._events, faults, self._calls, loop.now, system.wall_ms)
        at_leader = self._forwarding.at_leader
        waiting_for_majority = self._administration.waiting_for_majority

        handlers: dict[str, Begin] = {
            **{op: writing.write for op, operation in OPERATIONS.items() if operation.action is Action.WRITE},
            "delete_range": writing.delete_range,
            "user_add": writing.grant,
            "user_allow": writing.grant,
            "get": reading.read,
            "scan": reading.read,
            "count": reading.read,
            "history": reading.read,
            "work_status": reading.work_status,
            "watch": self._watch,
            "lease_keepalive": reading.keep_alive,
            "lease_list": reading.list_leases,
            "auth": self.authentication.authenticate,
            "authority": _answer(self._administration.authority),
            "user_list": reading.list_users,
            "help": self._explain,
            "ping": self._ping,
            "ready": self._ready,
            "status": _answer(self.status.status_for),
            "metrics": metrics.answer,
            "log": _answer(self.status.log),
            "snapshot": lambda request, responder: engine.checkpoints.checkpoint(responder, loop.now()),
            "scrub": engine.scrubber.answer,
            "purge": engine.purger.answer,
            "backup": engine.backup.answer,
            "peer": cluster.admission.admit,
            "members": self._members,
            "member_remove": self._administration.confirming(
                at_leader(waiting_for_majority(self._administration.remove))
            ),
            "member_promote": at_leader(waiting_for_majority(self._administration.promote)),
            "transfer": at_leader(self._administration.transfer),
            "secure": at_leader(self._administration.secure),
            "upgrade": at_leader(self._administration.upgrade),
            "trace": self._traces.trace,
            "health": page.health,
            "fault": page.fault,
        }
        self._ops = {op: (operation, operation.known_fields, handlers[op]) for op, operation in OPERATIONS.items()}

    # --- requests of clients ------------------------------------------------------------------------------------

    def request(self, request: Request, responder: Responder) -> None:
        """Check `request`, and start its handler. Raises a DdbError if the request is invalid or refused."""
        op: Any = request.get("op")
        known = self._ops.get(op) if type(op) is str else None
        if known is None:
            raise self._help.unknown(op)
        operation, fields, begin = known
        responder.tally = self._answered[op]
        if self._is_leaving:
            if self._identity.data.identity.missing:
                raise ShuttingDown("This node's data is outdated; use another node. Its log says what to do.")
            raise ShuttingDown("This node is shutting down; use another node.")
        if self._fence.is_active and not self._fence.admits(request, responder, self.request):
            return
        # A member's introduction has other fields in each version, and the table does not list them.
        if not fields.issuperset(request) and op != "peer":
            responder.report_ignored(check_unknown(request, operation), operation)
        timeout_s = request.get("timeout")
        if timeout_s is None:
            timeout_s = TIMEOUT_S
        elif timeout_s.__class__ not in (int, float) or not 0 < timeout_s <= TIMEOUT_MAX_S:
            raise BadRequest(f"`timeout` must be greater than 0 and at most {TIMEOUT_MAX_S:g} seconds.")
        if operation.action is _QUERY:
            responder.reply_by = self._now() + timeout_s
            # A client with heartbeats sets a short timeout in order to leave a node that is cut off. Leaving one that
            # applies large writes would not help, because all nodes apply them.
            if self._state.slow_apply_s and responder.connection.has_heartbeats:
                responder.reply_by += min(BUSY_FACTOR * self._state.slow_apply_s, BUSY_MAX_S)
            if request.get("id") == PAGE_ID:
                self.health.leave_out(op)
        else:
            self._limit_time(operation.action, request, responder, timeout_s)
        ordering = operation.ordering
        if self._state.stalled and (ordering is not None or op == "ready"):
            self._refuse_at_stalled_disk(request)
        if self._has_certificate:
            self.authentication.begin(operation, begin, request, responder)
        elif ordering is None or responder.connection.ordering is ordering:
            begin(request, responder)
        else:
            self.order.add(ordering, begin, request, responder)

    def _limit_time(self, action: Action, request: Request, responder: Responder, timeout_s: float) -> None:
        """Set the time limits of a request that changes something: `begin_by`, after which it must not start, and
        `reply_by`, by which it gets a reply."""
        deadline_ms = request.get("deadline")
        if deadline_ms is None:
            # Count the timeout from the earliest time at which the request may have arrived. If this process was
            # paused, that is the start of the pause.
            sent_at = responder.connection.arrived_at
        else:
            sent_at = self._now()
            try:
                responder.begin_by = self._clock.begin_by(deadline_ms, sent_at)
            except Overloaded:
                if self._state.out_of_touch_s(sent_at):  # sending it again would not help
                    raise NoLeader(WRITE_WITHOUT_LEADER) from None
                raise
            # A forwarded request carries only one deadline to the leader, so use the earlier of the two.
            if action is Action.ADMINISTER:
                timeout_s = min(timeout_s, responder.begin_by - sent_at)
        responder.reply_by = sent_at + timeout_s
        if request.get("timeout_max") is not None:
            responder.reply_by_max = sent_at + _timeout_max_s(request["timeout_max"])

    def _refuse_at_stalled_disk(self, request: Request) -> None:
        """Send the client to another node if this is a follower whose disk has stalled. Such a follower falls behind,
        and may not even learn the leader's term. It can still serve stale reads."""
        if not self._state.is_leader and request.get("read") != "stale":
            raise ShuttingDown("This node's disk has stalled; use another node.")

    def _watch(self, request: Request, responder: Responder, user: int = 0) -> None:
        # Later requests on this connection wait: if the watch succeeds, the connection belongs to it.
        responder.connection.await_reply(responder)
        self.order.add(Ordering.READ, partial(self.watchers.watch, user=user), request, responder)

    def _explain(self, request: Request, responder: Responder) -> None:
        """Handle `help`. A client that has yet to authenticate is also told how to do that."""
        needs_token = self._has_certificate and self.authentication.lacks_credentials(responder)
        responder.reply_with_help(self._help.reply(request, needs_token))

    def _ping(self, request: Request, responder: Responder) -> None:
        """Reply with this node's name and its clock for deadlines. Start heartbeats if the client asks for them."""
        reply: Request = {"ok": True, "node": self._identity.name, "time": self._wall_ms() / 1000}
        reply["clock"] = self._clock.read_ms()
        reply["newest_level"] = LEVELS[-1]  # a client of 5.9.0 needs this to send a `ttl` or a queue's request
        if request.get("heartbeats") is True and self._heartbeats.add(responder):
            raft = self._state.raft
            reply |= {
                "heartbeats": True,
                "address": self._identity.address,
                "members": len(raft.config.members),
                "election_timeout": raft.timing.election_timeout_s,
                "leaderless": round(self._state.out_of_touch_s(self._now()), 3),
                # These let a client notice that another cluster answers here (client/transport/known_cluster.py).
                "cluster": self._identity.cluster_id,
                "addresses": [member.address for member in raft.config.members],
                "restored": raft.log.last_index > EARLIEST_US and self._fence.verdict is False,
                "ancestors": raft.config.ancestors,
            }
        responder.reply(strict_json.encode(reply))

    def _ready(self, request: Request, responder: Responder) -> None:
        """Handle `ready`: succeed if this node can serve linearizable reads.

        It tests that with a real read, which counts an empty range of keys. An unauthenticated client gets a bare "ok",
        because it must not learn the revision.
        """
        responder.reply_by = min(responder.reply_by, self._now() + READY_S)
        if self._has_certificate and self.authentication.lacks_credentials(responder):
            self._reads.confirm(responder, lambda: b'{"ok":true}')
        else:
            self._reads.linearizable(NOTHING, responder)

    def _members(self, request: Request, responder: Responder) -> None:
        """Handle `members`. Only the leader knows each member's health, so a follower forwards the request. If there is
        no leader, it answers with the list of members that it has."""
        state = self._state
        if not state.is_leader and state.leader is not None and request.get("forward") is not False:
            self._forwarding.ask_leader(request, responder)
        else:
            responder.reply(strict_json.encode({"ok": True, **self.status.members(), "rev": state.raft.config_index}))

    # --- requests of members ------------------------------------------------------------------------------------

    def on_call(self, call: Call) -> None:
        """Handle a client's request that another member has forwarded. That member has already authenticated the
        client, and keeps its requests in order."""
        now = self._now()
        reply_by = call.deadline_ms / 1000 or now + TIMEOUT_S

        def reply(body: bytes) -> None:
            self._send(CallReply(call.dst, call.src, call.ticket, strict_json.decode_trusted(body)))

        responder = Continuation(reply_by, reply, lambda error: reply(strict_json.failure(error)))
        try:
            begin = self._handler_between_members(call.request.get("op"))
            if self._is_leaving:
                raise ShuttingDown("This node is shutting down; use another node.")
            if reply_by <= now:
                raise Overloaded("The request took too long to reach the leader and was not executed; try again.")
            user = {"user": call.user} if call.user else {}
            begin({**call.request, "forward": False}, responder, **user)
        except NotLeader:  # `"forward":false` was added above and not by the client, so tell the client just to retry
            responder.fail(NoLeader("The leader has just changed; try again."))
        except DdbError as error:
            responder.fail(error)

    def _handler_between_members(self, op: object) -> Begin:
        if op == SHARE_OP:
            return self._events.receive
        if type(op) is str and op in self._ops:
            operation, _, begin = self._ops[op]
            if operation.between_members:
                return begin
        raise BadRequest("This operation can't be forwarded between members.")

    def on_call_reply(self, reply: CallReply) -> None:
        """Another member answers a request that was passed on to it."""
        leader = self._state.leader
        self._calls.answered(reply, leader.address if leader is not None else None)

    def disconnected(self, peer: str) -> None:
        """A connection with `peer` has closed."""
        self._calls.disconnected(peer)
        self._events.disconnected(peer)

    # --- time passes --------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Do the periodic work: send progress events and heartbeats, collect traces, and time out requests."""
        # A progress event tells a watcher that it is up to date. A node that is out of touch with the leader can't
        # promise that, so it sends none.
        if self._state.follows and self._state.raft.hears_leader(now):
            self.watchers.tick(now)
        self._heartbeats.tick(now, self._state.is_leader)
        self._forwarding.tick()
        self._surveys.tick()
        self._traces.tick(now)
        self._calls.expire(now)
        self._administration.tick(now)
        self._removed_users.tick(now)

    def leave(self) -> None:
        """Take no more requests, and end all watches."""
        self._is_leaving = True
        self.watchers.leave()
        self._traces.leave()


def _answer(fields: Callable[..., Request]) -> Begin:
    """Make a handler that replies at once, with the fields that `fields(request)` returns."""

    def handle(request: Request, responder: Responder, **user: int) -> None:
        responder.reply(strict_json.encode({"ok": True, **fields(request, **user)}))

    return handle


def _timeout_max_s(given: Any) -> float:
    if given.__class__ not in (int, float) or not 0 < given <= TIMEOUT_MAX_S:
        raise BadRequest(f"`timeout_max` must be greater than 0 and at most {TIMEOUT_MAX_S:g} seconds.")
    return float(given)
