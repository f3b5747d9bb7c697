"""What a client may ask of a node: one table of operations (docs/protocol.md).

Invariants:
- A request is checked completely before it waits for anything, so a wrong one fails at once.
- Each request gets exactly one reply, by its deadline.
- A follower passes on what only the leader can do, unless the request says `"forward":false`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

from ddb import web, wire
from ddb.errors import (
    BY_CODE,
    BadRequest,
    CorruptStore,
    DdbError,
    Forbidden,
    Internal,
    NoLeader,
    NotLeader,
    Overloaded,
    ShuttingDown,
    TooLarge,
)
from ddb.messages import Call, CallReply, Command
from ddb.net.calls import Calls
from ddb.net.http_api import ANY_REV, node_routes
from ddb.net.replies import Responder, Tally, attempt
from ddb.net.request_order import Begin, Kind, RequestOrder
from ddb.reads import NOTHING, Then
from ddb.security.credentials import hash_token
from ddb.service import metrics
from ddb.service import status as node_status
from ddb.service.administration import NOT_SECURED, Administration
from ddb.service.authentication import Authentication
from ddb.service.watchers import Watchers
from ddb.state.commands import WRITES, prepare, prepare_read, whole
from ddb.state.history import prepare_history
from ddb.tracing.health import Health
from ddb.tracing.traces import Traces
from ddb.waiter import Continuation, Waiter

if TYPE_CHECKING:
    from ddb.node import Node

TIMEOUT_S: Final = 5.0
TIMEOUT_MAX_S: Final = 3600.0
READY_S: Final = 1.0
COUNTED_AT_ONCE: Final = 200_000  # keys: some 10 ms
ALL_KEYS: Final[dict[str, Any]] = {"start": "", "end": None}  # their number is known
PASSED_ON: Final = frozenset(
    {"op", "key", "prefix", "start", "end", "limit", "reverse", "keys_only", "rev", "from", "to", "lease", "name"}
)
"""The leader is told only these fields of a request, and nothing else that came along."""
READS: Final = ("get", "scan", "count", "history")
RULING: Final = ("member_remove", "member_promote", "transfer", "secure", "upgrade")
CHANGES: Final = frozenset({*WRITES, *RULING})
BETWEEN_MEMBERS: Final = (
    *READS, *RULING, "lease_keepalive", "lease_list", "members", "ping", "trace", "health", "fault"
)  # fmt: skip
"""Members may ask these of each other. Mostly, only the leader can answer."""

Request = dict[str, Any]


class NodeService:
    """The operations of `node`."""

    def __init__(self, node: Node) -> None:
        self.routes = {**node_routes(), **web.routes("index.html", lambda: node.server.pages)}
        self._node = node
        self._is_leaving = False
        self._is_secured = node.is_secured
        self._order = RequestOrder()
        self._calls = Calls(node.id, lambda message: node.peers.send(message), node.system.rng.getrandbits(48))
        self.health = Health(node, self._calls)
        self._authentication = Authentication(node, self._order)
        self._traces = Traces(node, self._calls, partial(node_status.status, node), self._authentication.check)
        self._administration = administration = Administration(node, self._calls)
        # What each operation does, and of which kind it is if it must wait for requests before it on its connection.
        self._ops: dict[str, tuple[Kind | None, Begin]] = {
            **dict.fromkeys(WRITES, (Kind.WRITE, self._write)),
            "delete_range": (Kind.RANGE_DELETE, self._delete_range),
            **dict.fromkeys(READS, (Kind.READ, self._read)),
            "watch": (None, self._watch),
            "lease_keepalive": (Kind.READ, self._keep_alive),
            "lease_list": (Kind.READ, self._list_leases),
            "user_list": (Kind.READ, self._list_users),
            "ready": (None, self._ready),
            "ping": _told(lambda request: {"node": node.name, "time": node.system.wall_ms() / 1000}),
            "status": (None, self._status),
            "metrics": _told(lambda request: {"text": metrics.of_node(node)}),
            "members": (None, self._members),
            "log": _told(lambda request: node_status.log(node, request)),
            "authority": _told(self._authority),
            "auth": (None, self._authentication.authenticate),
            "peer": (None, lambda request, responder: node.admission.admit(request, responder)),
            "member_remove": (None, partial(self._at_leader, administration.remove)),
            "member_promote": (None, partial(self._at_leader, administration.promote)),
            "transfer": (None, partial(self._at_leader, administration.transfer)),
            "secure": (None, partial(self._at_leader, administration.secure)),
            "upgrade": (None, partial(self._at_leader, administration.upgrade)),
            "snapshot": (None, lambda request, responder: node.engine.checkpoints.checkpoint(responder, node.now())),
            "backup": (None, lambda request, responder: node.engine.backup.answer(request, responder)),
            "trace": (None, self._traces.trace),
            "health": (None, administration.health),
            "fault": (None, administration.fault),
        }
        self.answered = {op: Tally({"": 0, "internal": 0}) for op in self._ops}  # an alert waits for an increase

    @cached_property
    def watching(self) -> Watchers:
        """The watchers of this node."""
        node = self._node
        return Watchers(node.engine.replica, node.engine.checkpoints.history, node.now, self._authentication.check)

    def request(self, request: Request, responder: Responder) -> None:
        """Begin to answer `request`. Raises what is wrong with it."""
        op: Any = request.get("op")
        known = self._ops.get(op) if type(op) is str else None
        if known is None:
            raise _unknown(op)
        responder.tally = self.answered[op]
        if self._is_leaving:
            raise ShuttingDown("This node is leaving; ask another.")
        timeout_s = request.get("timeout")
        if timeout_s is None:
            timeout_s = TIMEOUT_S
        elif timeout_s.__class__ not in (int, float) or not 0 < timeout_s <= TIMEOUT_MAX_S:
            raise BadRequest(f"`timeout` is a number of seconds above 0 and up to {TIMEOUT_MAX_S:g}.")
        if op in CHANGES:
            responder.deadline += timeout_s  # from when it arrived, which is long ago if the process stood still
        else:
            responder.deadline = self._node.now() + timeout_s
        kind, begin = known
        if self._node.engine.replica.stalled and (kind is not None or op == "ready"):
            self._refuse_at_stalled_disk(request)
        if self._is_secured:
            self._authentication.begin(kind, begin, request, responder)
        elif kind is None or responder.connection.state is kind:
            begin(request, responder)
        else:
            self._order.add(kind, begin, request, responder)

    def _refuse_at_stalled_disk(self, request: Request) -> None:
        """A follower that can't save falls behind, and may not even learn the leader's term. Its clients should not
        wait for it."""
        if not self._node.engine.replica.is_leader and request.get("read") != "stale":
            raise ShuttingDown("The disk of this node has stalled; ask another.")

    def knows(self, token: str) -> bool:
        """Whether somebody has this `token`."""
        return self._node.engine.replica.machine.users.with_token(hash_token(token)) is not None

    def flushed(self) -> bool:
        """The turn's work is done: begin the requests that waited for it. Returns whether there were any."""
        return self._order.go_on()

    def tick(self, now: float) -> None:
        """Let time pass."""
        if self._node.engine.replica.follows:  # else watchers must not believe that they miss nothing
            self.watching.tick(now)
        self._traces.tick(now)
        self._calls.expire(now)
        self._administration.tick(now)

    def leave(self) -> None:
        """Take no more requests, and end all watches."""
        self._is_leaving = True
        self.watching.leave()
        self._traces.leave()

    # --- writes -------------------------------------------------------------------------------------------------

    def _write(self, request: Request, responder: Responder, user: int = 0) -> None:
        entry, command = prepare(request, user)
        if "forward" in request:
            self._check_forward(request)
        if ANY_REV in request and type(request[ANY_REV]) is tuple:
            self._write_at_any_rev(request, responder, user)
        elif user:
            self._add_if_allowed(entry, command, responder, responder, user)
        else:
            self._node.engine.replica.writes.add(entry, command, responder)

    def _write_at_any_rev(self, request: Request, responder: Responder, user: int) -> None:
        """Write if the key has one of several revisions. The log has no "or", so read which one it has, and make that
        the condition. If the key changes meanwhile, it gets a revision that the client can't have known."""
        revisions = request.pop(ANY_REV)

        def write(body: bytes) -> None:
            if (rev := wire.decode_trusted(body)["rev"]) in revisions:
                request["if"][0]["rev"] = rev
            attempt(partial(self._write, request, responder, user), responder)

        responder.connection.await_reply(responder)  # later writes must not overtake this one
        self._node.engine.replica.reads.linearizable(["get", request["key"]], Then(responder, write))

    def _delete_range(self, request: Request, responder: Responder, user: int = 0) -> None:
        entry, command = prepare(request, user)
        self._check_forward(request)
        end = command[-1][-1] if user else command[-1]
        waiter = RangeDelete(self._node, end, responder, user)
        if user:
            self._add_if_allowed(entry, command, responder, waiter, user)
        else:
            self._node.engine.replica.writes.add(entry, command, waiter)

    def _add_if_allowed(self, entry: bytes, command: Command, responder: Responder, waiter: Waiter, user: int) -> None:
        """Have a write of a `user` done, whose result `waiter` gets. It is checked when it is applied, but a user who
        may not do it must not fill the log."""
        replica = self._node.engine.replica

        def add_if_allowed() -> None:
            self._authentication.check(user, command[-1])
            replica.writes.add(entry, command, waiter)

        try:
            add_if_allowed()
        except Forbidden:  # unless the right is so new that this node does not know it yet
            responder.connection.await_reply(responder)  # later writes must not overtake this one
            replica.reads.confirm(responder, add_if_allowed)

    # --- reads --------------------------------------------------------------------------------------------------

    def _read(self, request: Request, responder: Responder, user: int = 0) -> None:
        op, node = request["op"], self._node
        is_of_the_past = op == "history" or request.get("rev") is not None
        command = asked = prepare_history(request) if is_of_the_past else prepare_read(request)
        reader: Waiter = responder
        if op == "count" and command[1] != ALL_KEYS and node.engine.replica.machine.table.count() > COUNTED_AT_ONCE:
            if is_of_the_past:
                raise TooLarge("There are too many keys here to count them as they were; ask without `rev`.")
            command, reader = ["count", ALL_KEYS], Then(responder, partial(self._count, command[1], responder))
        if user:
            command = ["as", user, asked, command]
        mode = request.get("read")
        if mode is None or mode == "linearizable":
            if self._must_ask_leader:
                self._ask_leader(request, responder, user)
            else:
                node.engine.replica.reads.linearizable(command, reader)
        elif mode == "stale":
            now = node.now()
            max_lag_s = request.get("max_lag")
            if max_lag_s is not None:
                if max_lag_s.__class__ not in (int, float) or max_lag_s < 0:
                    raise BadRequest("`max_lag` is a number of seconds.")
                if node.engine.replica.reads.lag_s(now) > max_lag_s:
                    raise NoLeader(f"The data here may be older than {max_lag_s} s; ask another node.")
            node.engine.replica.reads.stale(command, reader, now)
        else:
            raise BadRequest('`read` is "linearizable" or "stale".')

    def _count(self, range: Request, responder: Responder, body: bytes) -> None:
        """Have a worker thread count the keys of a large range that are there now. `body` is the reply to a count of
        all keys."""

        def counted(count: int | None, error: Exception | None) -> None:
            if isinstance(error, CorruptStore):
                self._node.engine.replica.distrust(error.message)
            if isinstance(error, DdbError):
                responder.fail(NoLeader("The keys could not be counted here; ask another node."))
            elif error is not None:
                raise error
            else:
                responder.reply(wire.encode({**wire.decode_trusted(body), "count": count}))

        self._node.engine.checkpoints.count(range["start"], range["end"], counted)

    def _watch(self, request: Request, responder: Responder, user: int = 0) -> None:
        # Later requests on this connection wait: if the watch succeeds, the connection belongs to it.
        responder.connection.await_reply(responder)
        self._order.add(Kind.READ, partial(self.watching.watch, user=user), request, responder)

    def _keep_alive(self, request: Request, responder: Responder, user: int = 0) -> None:
        whole(request, "lease")  # raises what is wrong with it, also at a follower
        self._at_leader(partial(self._node.engine.lease_expiry.answer_keepalive, user=user), request, responder, user)

    def _list_leases(self, request: Request, responder: Responder, user: int = 0) -> None:
        if self._must_ask_leader:
            self._ask_leader(request, responder, user)
        else:
            self._node.engine.lease_expiry.answer_list(request, responder, user)

    def _list_users(self, request: Request, responder: Responder) -> None:
        replica = self._node.engine.replica

        def listed() -> bytes:
            users = sorted(replica.machine.users.by_id.values(), key=lambda user: user.name)
            shown = [{"name": user.name, "allow": user.rights.by_prefix} for user in users]
            return wire.encode({"ok": True, "users": shown, "rev": replica.machine.applied})

        replica.reads.confirm(responder, listed)

    def _authority(self, request: Request) -> Request:
        """The certificate by which clients know the machines of this cluster."""
        certificate = self._node.certificate
        if certificate is None:
            raise BadRequest(NOT_SECURED.format(self._node.name))
        return {"authority": certificate.authority}

    def _ready(self, request: Request, responder: Responder) -> None:
        """Whether linearizable reads can be served here. The proof is a count of no keys. A stranger must not learn its
        revision."""
        responder.deadline = min(responder.deadline, self._node.now() + READY_S)
        reads = self._node.engine.replica.reads
        if self._is_secured and self._authentication.is_stranger(responder):
            reads.confirm(responder, lambda: b'{"ok":true}')
        else:
            reads.linearizable(NOTHING, responder)

    def _status(self, request: Request, responder: Responder, user: int = 0) -> None:
        responder.reply(wire.encode({"ok": True, **node_status.status_for(self._node, user)}))

    def _members(self, request: Request, responder: Responder) -> None:
        """The leader knows more. Without one, the bare list is better than nothing."""
        replica = self._node.engine.replica
        if not replica.is_leader and replica.leader is not None and request.get("forward") is not False:
            self._ask_leader(request, responder)
        else:
            reply = {"ok": True, **node_status.members(self._node), "rev": replica.raft.config_index}
            responder.reply(wire.encode(reply))

    # --- the leader ---------------------------------------------------------------------------------------------

    @property
    def _must_ask_leader(self) -> bool:
        """Whether this node falls behind, because its full disk can't take the log."""
        replica = self._node.engine.replica
        return replica.log_waits and replica.leader is not None and not replica.is_leader

    def _check_forward(self, request: Request) -> None:
        if request.get("forward") is False and not self._node.engine.replica.is_leader:
            leader = self._node.engine.replica.leader
            if leader is None:
                raise NoLeader("This node knows no leader now; try again.")
            raise NotLeader(f"The leader is {leader.name!r}; ask it.", leader=leader.address)

    def _at_leader(
        self, handle: Callable[[Request, Responder], None], request: Request, responder: Responder, user: int = 0
    ) -> None:
        """Handle the request if this node leads, or else pass it on."""
        self._check_forward(request)
        if not self._node.engine.replica.is_leader:
            self._ask_leader(request, responder, user)
        elif responder.deadline <= self._node.now():
            raise Overloaded("The request waited too long, and nothing was done; try again.")
        else:
            handle(request, responder)

    def _ask_leader(self, request: Request, responder: Responder, user: int = 0) -> None:
        leader = self._node.engine.replica.leader
        if leader is None:
            raise NoLeader("This node knows no leader now; try again.")
        known = {name: value for name, value in request.items() if name in PASSED_ON}
        self._calls.ask(leader.id, known, self._node.engine.replica.leaders_ms(responder.deadline), responder, user)

    def on_call(self, call: Call) -> None:
        """A follower passes on a client's request."""
        now = self._node.now()
        deadline = call.deadline_ms / 1000 or now + TIMEOUT_S

        def reply(body: bytes) -> None:
            self._node.peers.send(CallReply(call.dst, call.src, call.ticket, wire.decode_trusted(body)))

        responder: Any = Continuation(deadline, reply, lambda error: reply(wire.failure(error)))
        try:
            if call.request.get("op") not in BETWEEN_MEMBERS:
                raise BadRequest("Members don't ask this of each other.")
            if self._is_leaving:
                raise ShuttingDown("This node is leaving; ask another.")
            if deadline <= now:
                raise Overloaded("The request took too long to reach the leader, and nothing was done; try again.")
            _, begin = self._ops[call.request["op"]]  # the member that passed it on keeps the order
            user = {"user": call.user} if call.user else {}
            begin({**call.request, "forward": False}, responder, **user)
        except NotLeader:  # the client has not said `"forward":false`, so it should just try again
            responder.fail(NoLeader("The leader has just changed; try again."))
        except DdbError as error:
            responder.fail(error)

    def on_call_reply(self, reply: CallReply) -> None:
        """The leader answers a request that was passed on to it."""
        leader = self._node.engine.replica.leader
        self._calls.answered(reply, leader.address if leader is not None else None)

    def disconnected(self, peer: str) -> None:
        """The connection to `peer` broke."""
        self._calls.disconnected(peer)


class RangeDelete:
    """Deletes a range up to `end` for the client at `responder`, in steps that are entries of their own, because a
    large one would hold up everything else. After half of the client's time it answers how far it has come."""

    has_room = True

    def __init__(self, node: Node, end: str | None, responder: Responder, user: int) -> None:
        self.deadline = responder.deadline
        self._node = node
        self._end = end
        self._user = user
        self._responder = responder
        self._answer_at = (node.now() + responder.deadline) / 2
        self._deleted = 0
        self._latest: Request = {}  # the reply to the latest step
        self._next = ""

    @property
    def done(self) -> bool:
        return self._responder.done

    def reply(self, body: bytes) -> None:
        """One step is done."""
        reply = wire.decode_trusted(body)
        if not reply["ok"]:
            is_definite = BY_CODE.get(reply["error"], Internal).definite  # this step was surely not done
            self._responder.reply(wire.encode(self._latest) if self._latest and is_definite else body)
            return
        self._deleted += reply["deleted"]
        following = reply.pop("next")
        self._latest = {**reply, "deleted": self._deleted, "more": following is not None}
        if following is None or self._node.now() > self._answer_at:
            self._responder.reply(wire.encode(self._latest))
        else:
            self._next = following
            self._node.loop.post(self._go_on)

    def _go_on(self) -> None:
        if not self.done:
            request = {"op": "delete_range", "start": self._next, "end": self._end}
            self._node.engine.replica.writes.add(*prepare(request, self._user), self)

    def fail(self, error: DdbError) -> None:
        """One step failed."""
        if self._latest and error.definite:
            self._responder.reply(wire.encode(self._latest))
        else:
            self._responder.fail(error)


def _told(answer: Callable[[Request], Request]) -> tuple[None, Begin]:
    """An operation that is answered at once, with what `answer` returns."""
    return None, lambda request, responder: responder.reply(wire.encode({"ok": True, **answer(request)}))


def _unknown(op: Any) -> BadRequest:
    if type(op) is not str:
        return BadRequest('The request needs an `op`, a string like "get".')
    return BadRequest(f"There is no operation {op[:60]!r}; docs/protocol.md lists them.")
