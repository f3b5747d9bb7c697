"""Authentication: a secured node finds out who asks, and whether they may.

Rights are checked against the state from which a request is answered, or to which it is applied:

- A write goes through the log with its user, and is checked when it is applied (state/users.py).
- A read is checked when it is answered (replica/reads.py). A node that lags may not know yet that a right was taken
  away, but then its data is from before that, too. A watch is checked again whenever the rights of any user change.
- What only administrators may do is checked once this node has everything that was acknowledged before.

A node that has restarted applies its log only when there is a leader. Until then it can't vouch for users that the log
adds, changes or removes. It tells them that it runs and has no leader, and nothing else: `ready` tells everybody that.

Until the node requires TLS, clients without credentials may do everything: a running cluster is being secured.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, Final

from ddb import wire
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.removals import Removals
from ddb.errors import BadRequest, NoLeader, Unauthorized
from ddb.net.client_connection import PLAIN_REFUSED, HttpResponder, Responder, attempt
from ddb.net.request_order import Begin, RequestOrder
from ddb.protocol.messages import Command
from ddb.protocol.operations import OPERATIONS, Action, Operation, Who
from ddb.replica.replica import Replica
from ddb.security.credentials import hash_token
from ddb.state.users import User

NEW: Final = "This node is new, and waits to join a cluster. Its log says why if that takes long."
LEADERLESS: Final = "The node at {} runs, but has no leader, so it can't check credentials. Start the other nodes."
LEADERLESS_METRICS: Final = (
    "# HELP ddb_has_leader Whether this node knows a leader.\n# TYPE ddb_has_leader gauge\nddb_has_leader 0\n"
)
_BY_KEYS: Final = Who.BY_KEYS  # looking up a member of an enum is slow


class Authentication:
    """The checks of one node. `order` is that of the requests on its connections."""

    def __init__(self, identity: NodeIdentity, replica: Replica, removals: Removals, order: RequestOrder) -> None:
        self._identity = identity
        self._replica = replica
        self._removals = removals
        self._order = order

    def requires_tls(self) -> bool:
        """Whether this node refuses plain connections, and clients without credentials."""
        return self._identity.requires_tls(self._replica.raft.config)

    def begin(self, operation: Operation, begin: Begin, request: dict[str, Any], responder: Responder) -> None:
        """Call `begin(request, responder)` in its turn, if the client may do that. Raises a DdbError."""
        connection = responder.connection
        # The usual case: a known user goes on with reads or with writes of keys, whose handlers check the rights.
        if (
            operation.who is _BY_KEYS
            and connection.state is operation.ordering
            and connection.user in self._replica.machine.users.by_id
            and connection.is_encrypted
            and not connection.is_local
            and type(responder) is not HttpResponder
        ):
            begin(request, responder, user=connection.user)
            return
        asks_as_machine = request["op"] == "status" and connection.user is None and self._admits(connection.machine)
        if operation.who is Who.ANYONE or connection.is_local or asks_as_machine:
            self._begin(operation, begin, request, responder, None)
        else:
            self._identify(request["op"], responder, partial(self._begin, operation, begin, request, responder))

    def _admits(self, machine: str) -> bool:
        """Whether `machine` has a certificate, and was not removed. It may join, also if it is no member now."""
        return machine != "" and machine not in self._removals.ids

    def _begin(
        self, operation: Operation, begin: Begin, request: dict[str, Any], responder: Responder, user: User | None
    ) -> None:
        if user is not None:
            begin = self._for_user(operation, begin, request["op"], user.id)
        if operation.ordering is None:
            begin(request, responder)
        else:
            self._order.add(operation.ordering, begin, request, responder)

    def _for_user(self, operation: Operation, begin: Begin, op: str, user: int) -> Begin:
        """`begin`, for a `user` who has the right that `operation` declares. Raises Forbidden."""
        if operation.takes_user:
            begin = partial(begin, user=user)
        if operation.action is Action.WRITE or operation.who in (Who.USERS, Who.BY_KEYS, Who.OWNER):
            return begin  # any check needs the command, so it is made when that is applied or answered
        if operation.without_leader or operation.takes_user:  # a trace has to show an election, too
            self.check(user, [op])
            return begin
        return partial(self._begin_checked, begin, user)

    def _begin_checked(self, begin: Begin, user: int, request: dict[str, Any], responder: Responder) -> None:
        def checked() -> None:
            self.check(user, [request["op"]])
            begin(request, responder)

        self._replica.reads.confirm(responder, partial(attempt, checked, responder))

    # --- who asks -----------------------------------------------------------------------------------------------

    def authenticate(self, request: dict[str, Any], responder: Responder) -> None:
        """The op `auth`: the later requests of this connection are those of the user with the `token`."""
        if type(responder) is HttpResponder:
            raise BadRequest("Over HTTP, each request says who asks: send the header `Authorization: Bearer TOKEN`.")
        if type(request.get("token")) is not str:
            raise BadRequest("`token` is the secret in your credentials file.")

        def known(user: User) -> None:
            responder.connection.set_user(user.id)
            responder.reply(b'{"ok":true}')

        self._find(request["token"], "auth", responder, known)

    def knows(self, token: str) -> bool:
        """Whether somebody has this `token`."""
        return self._replica.machine.users.with_token(hash_token(token)) is not None

    def lacks_credentials(self, responder: Responder) -> bool:
        """Whether the client of `responder` lacks the credentials that it would need for `status`."""
        connection = responder.connection
        users = self._replica.machine.users
        if connection.is_local or not self.requires_tls():
            return False
        if not connection.is_encrypted:
            return True
        if type(responder) is HttpResponder:
            return responder.token is None or users.with_token(hash_token(responder.token)) is None
        return connection.user not in users.by_id

    def _identify(self, op: str, responder: Responder, then: Callable[[User | None], None]) -> None:
        """Call `then` with the user who asks for `op` at `responder`, or with None if it is nobody, and that is
        allowed. Raises Unauthorized."""
        connection = responder.connection
        requires_tls = self.requires_tls()

        def known(user: User) -> None:
            connection.set_user(user.id)
            then(user)

        if requires_tls and not connection.is_encrypted:
            raise Unauthorized(PLAIN_REFUSED)
        if type(responder) is HttpResponder:  # a proxy may send the requests of several users on one connection
            if responder.token is not None:
                self._find(responder.token, op, responder, known)
                return
            connection.set_user(None)
        if connection.user is not None:
            try:
                user = self._replica.machine.users.require(connection.user)
            except Unauthorized:
                connection.set_user(None)  # so that it can't hold much, nor for long
                raise
            then(user)
        elif requires_tls:
            raise Unauthorized(
                'Say first who you are: {"op":"auth","token":…}, or over HTTP `Authorization: Bearer …`.'
            )
        else:
            then(None)

    def _find(self, token: str, op: str, responder: Responder, then: Callable[[User], None]) -> None:
        """Call `then` with the user who has this `token`, and asks for `op`. Raises Unauthorized and NoLeader."""

        def look_up() -> User:
            users = self._replica.machine.users
            user = users.with_token(hash_token(token))
            if not users.by_id and self._awaits_administrator:
                raise NoLeader("This cluster is new, and its first node has yet to add the administrator; try again.")
            if user is None and not users.by_id:  # the data is that of a cluster that was not secured
                raise Unauthorized(
                    "This cluster has no users yet. Make an administrator on the host of a node: "
                    "ddb --server DATA-DIR/ddb.sock user add NAME --admin"
                )
            if user is None:
                raise Unauthorized("This token is invalid or was revoked; ask an administrator for new credentials.")
            return user

        replica = self._replica
        is_new = self._identity.cluster_id is None
        user = replica.machine.users.with_token(hash_token(token))
        if user is not None and self._changed_in_log.get(user.name, 0) <= replica.machine.applied:
            then(user)
            return
        responder.connection.set_user(None)
        if not is_new and (not OPERATIONS[op].without_leader or replica.raft.leader is not None):
            responder.connection.await_reply(responder)  # the user may be so new that this node does not know it yet
            replica.reads.confirm(responder, lambda: attempt(lambda: then(look_up()), responder))
        elif op == "metrics":
            responder.reply(wire.encode({"ok": True, "text": LEADERLESS_METRICS}))
        else:
            raise NoLeader(NEW if is_new else LEADERLESS.format(self._identity.address), unchecked=True)

    @property
    def _awaits_administrator(self) -> bool:
        """Whether the founder has yet to add the first user (cluster/founding.py). Other nodes only see that the log
        has nothing but the entry with which each term begins."""
        replica = self._replica
        founding = self._identity.data.identity.founding or {}
        return founding.get("admin") is not None or replica.machine.applied <= replica.raft.term

    @cached_property
    def _changed_in_log(self) -> dict[str, int]:
        """The users that the log changes or removes, each with the last revision that does, as far as that was not
        applied when the first user came. The snapshot alone would give them back their rights after a restart."""
        log = self._replica.raft.log
        changed = {}
        for batch in log.batches(self._replica.machine.applied):
            data = batch.data or log.bytes_of(batch.first)
            entries = wire.decode_trusted(data).get("entries", ()) if b'["user_' in data else ()
            for revision, command in enumerate(entries, batch.first):
                while command[0] in ("as", "once"):
                    command = command[-1]
                if command[0] in ("user_allow", "user_remove"):
                    changed[command[1]] = revision
        return changed

    # --- what they may do ---------------------------------------------------------------------------------------

    def check(self, user: int, command: Command) -> None:
        """Raise Forbidden or Unauthorized if `user` may not do `command`, as far as this node knows."""
        self._replica.machine.users.require(user).rights.check(command)
