"""Authentication: a secured node finds out which user sent a request, and whether that user may make it.

Rights are checked against the state from which a request is answered, or to which it is applied:

- A write goes through the log with its user, and is checked when it is applied (state/users.py).
- A read is checked when it is answered (replica/reads.py). A node that lags may not know yet that a right was revoked,
  but then its data is also from before the revocation. A watch is checked again whenever the rights of any user change.
- An administrator's request is checked once this node has applied all writes that were acknowledged before it.
- Monitoring (`status`, `metrics`, `health` and `trace`) must work during an outage, so it is checked against the local
  state. It reveals no keys or values.

A node that has restarted applies its log only when there is a leader. Until then, it can't authenticate users whom the
unapplied entries add, change or remove. It tells such clients only that it runs and has no leader, which anybody can
also learn from `ready`.

While a running cluster is being secured, its nodes on loopback or with --insecure don't require TLS yet, and clients
without credentials may still do everything there.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, Final

from ddb import strict_json
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.removals import Removals
from ddb.errors import BadRequest, NoLeader, Unauthorized
from ddb.net.client_connection import PLAIN_REFUSED, Responder
from ddb.net.request_order import Begin, RequestOrder
from ddb.net.responders import HttpResponder, attempt
from ddb.protocol.grammar import Command, unwrapped
from ddb.protocol.operations import OPERATIONS, Action, Operation, Who
from ddb.protocol.phrases import WAITS_TO_JOIN
from ddb.replica.replica import Replica
from ddb.security.credentials import NEW_ADMIN, hash_token
from ddb.service.removed_users import RemovedUsers
from ddb.state.users import REVOKED, User

NEW: Final = f"This node can't serve requests while it {WAITS_TO_JOIN} a cluster. If this persists, check its log."
LEADERLESS: Final = "The node at {} is running but has no leader, so it can't check credentials. Start the other nodes."
LEADERLESS_METRICS: Final = (
    "# HELP ddb_has_leader Whether this node has a leader.\n# TYPE ddb_has_leader gauge\nddb_has_leader 0\n"
)
_BY_KEYS: Final = Who.BY_KEYS  # cached, because looking up an enum member on every request is slow


class Authentication:
    """Authenticates and authorizes the requests at one node. `order` keeps each connection's requests in order."""

    def __init__(
        self,
        identity: NodeIdentity,
        replica: Replica,
        removals: Removals,
        removed_users: RemovedUsers,
        order: RequestOrder,
    ) -> None:
        self._removed_users = removed_users
        self._identity = identity
        self._replica = replica
        self._removals = removals
        self._order = order

    def requires_tls(self) -> bool:
        """Whether this node refuses plain connections, and clients without credentials."""
        return self._identity.requires_tls(self._replica.raft.config)

    def begin(self, operation: Operation, begin: Begin, request: dict[str, Any], responder: Responder) -> None:
        """Authenticate the client, and then call `begin(request, responder)` once the earlier requests of its
        connection allow it. Raises a DdbError if the request is refused."""
        connection = responder.connection
        # The fast path: an authenticated user sends another read after a read, or another write after a write. The
        # handlers of these operations check the rights to the keys themselves.
        if (
            operation.who is _BY_KEYS
            and connection.ordering is operation.ordering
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
        """Whether the client has shown the certificate of a `machine` that was not removed. Such a machine may join the
        cluster, even if it is not a member now."""
        return machine != "" and machine not in self._removals.ids

    def _begin(
        self, operation: Operation, begin: Begin, request: dict[str, Any], responder: Responder, user: User | None
    ) -> None:
        if user is not None:
            begin = self._for_user(operation, begin, request, user.id)
        if operation.ordering is None:
            begin(request, responder)
        else:
            self._order.add(operation.ordering, begin, request, responder)

    def _for_user(self, operation: Operation, begin: Begin, request: dict[str, Any], user: int) -> Begin:
        """Wrap the handler `begin`, so that it runs only if `user` has the right that `operation` needs. Raises
        Forbidden if the right is checked at once and is missing."""
        if operation.takes_user:
            begin = partial(begin, user=user)
        if operation.action is Action.WRITE or operation.who in (Who.USERS, Who.BY_KEYS, Who.OWNER):
            return begin  # the rights depend on the command, so they are checked when it is applied or answered
        # These operations must work without a leader: a trace, for example, has to show an election. So check the
        # rights against the local state, without asking the leader whether that is current. So must healing a
        # fault, which may be the reason why there is no leader. That is harmless, because faults heal by themselves.
        op = request["op"]
        if operation.without_leader or (op == "fault" and request.get("do") == "heal"):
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
        """Handle `auth`: all later requests on this connection are made as the user who owns the `token`."""
        if type(responder) is HttpResponder:
            raise BadRequest("Over HTTP, authenticate each request with the header `Authorization: Bearer TOKEN`.")
        if type(request.get("token")) is not str:
            raise BadRequest("`token` must be a string. Copy it from your credentials file.")

        def known(user: User) -> None:
            responder.connection.set_user(user.id)
            responder.reply(b'{"ok":true}')

        self._find(request["token"], "auth", responder, known)

    def knows(self, token: str) -> bool:
        """Whether `token` belongs to a user, according to this node's state."""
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
        """Find out which user sent the request `op`, and call `then` with that user. An anonymous client gives None, if
        the node still allows those. Raises Unauthorized if TLS or credentials are required but missing, or the user was
        removed."""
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
                # The user was removed. Mark the connection as unauthenticated again, so that the limits on memory and
                # time for such connections apply.
                connection.set_user(None)
                raise
            then(user)
        elif requires_tls:
            raise Unauthorized(
                "Authentication required: credentials are missing or were revoked. With ddb, pass `--credentials "
                "FILE`. Over HTTP, send `Authorization: Bearer TOKEN`. Over TCP, send `auth TOKEN` or "
                '{"op":"auth","token":…}.'
            )
        else:
            then(None)

    def _find(self, token: str, op: str, responder: Responder, then: Callable[[User], None]) -> None:
        """Look up the user who owns `token`, and call `then` with it. If the local state can't be trusted for that,
        first catch up with the leader. `op` is the requested operation. The request fails with Unauthorized if no user
        has the token, and with NoLeader if this node can't tell yet."""

        def look_up() -> User:
            users = self._replica.machine.users
            user = users.with_token(hash_token(token))
            if not users.by_id and self._awaits_administrator:
                raise NoLeader("This cluster is new and has not created its administrator yet; try again.")
            if user is None and not users.by_id:  # the cluster was created without security, so it has no first user
                raise Unauthorized(f"This cluster has no users yet. {NEW_ADMIN}")
            if user is None:
                raise Unauthorized(f"{REVOKED} {NEW_ADMIN}")
            self._removed_users.check(user)
            return user

        replica = self._replica
        is_new = self._identity.cluster_id is None
        user = replica.machine.users.with_token(hash_token(token))
        if user is not None and self._changed_in_log.get(user.name, 0) <= replica.machine.applied:
            self._removed_users.check(user)
            then(user)
            return
        responder.connection.set_user(None)
        if not is_new and (not OPERATIONS[op].without_leader or replica.raft.leader is not None):
            # The user may be so new that this node does not know it yet. Catch up with the leader and look again, and
            # hold back the connection's later requests meanwhile.
            responder.connection.await_reply(responder)
            replica.reads.confirm(responder, lambda: attempt(lambda: then(look_up()), responder))
        elif op == "metrics":
            responder.reply(strict_json.encode({"ok": True, "text": LEADERLESS_METRICS}))
        else:
            raise NoLeader(NEW if is_new else LEADERLESS.format(self._identity.address), unchecked=True)

    @property
    def _awaits_administrator(self) -> bool:
        """Whether the cluster is so new that its first node (the founder) has not added the first user yet
        (cluster/founding.py).

        The founder knows that from its own data. Other nodes infer it: the log has no more entries than there were
        terms, so it holds only the empty entry with which each leader begins.
        """
        replica = self._replica
        founding = self._identity.data.identity.founding or {}
        return founding.get("admin") is not None or replica.machine.applied <= replica.raft.term

    @cached_property
    def _changed_in_log(self) -> dict[str, int]:
        """For each user whom an unapplied log entry changes or removes, the revision of the last such entry.

        After a restart, the state comes from the snapshot, where such a user still has the old rights. So `_find` does
        not trust the state for that user until this revision is applied. The log is scanned only once, when the first
        user authenticates.
        """
        log = self._replica.raft.log
        changed = {}
        for batch in log.batches(self._replica.machine.applied):
            data = batch.data or log.bytes_of(batch.first)
            entries = strict_json.decode_trusted(data).get("entries", ()) if b'["user_' in data else ()
            for revision, command in enumerate(entries, batch.first):
                match unwrapped(command):
                    case ["user_allow" | "user_remove", name, *_]:
                        changed[name] = revision
        return changed

    # --- what they may do ---------------------------------------------------------------------------------------

    def check(self, user: int, command: Command) -> None:
        """Raise Forbidden or Unauthorized if `user` may not do `command`, as far as this node knows."""
        self._replica.machine.users.require(user).rights.check(command)
