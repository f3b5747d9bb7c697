"""Authentication: a secured node finds out who asks, and whether they may.

Rights are checked against the state from which a request is answered, or to which it is applied:

- A write goes through the log with its user, and is checked when it is applied (security/users.py).
- A read is checked when it is answered (reads.py). A node that lags may not know yet that a right was taken away, but
  then its data are from before that, too. A watch is checked again whenever the rights of any user change.
- What only administrators may do is checked once this node has everything that was acknowledged before.

While plain access is not closed, clients without credentials may do everything: a running cluster is being secured.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from ddb.errors import BadRequest, NoLeader, Unauthorized
from ddb.messages import Command
from ddb.net.client_connection import PLAIN_REFUSED
from ddb.net.replies import HttpResponder, Responder, attempt
from ddb.net.request_order import Begin, Kind, RequestOrder
from ddb.security.credentials import hash_token
from ddb.security.rights import FOR_ALL
from ddb.security.users import User
from ddb.state.commands import READS, WRITES

if TYPE_CHECKING:
    from ddb.node import Node

WITHOUT_CREDENTIALS: Final = frozenset({"auth", "peer", "ready"})
"""Members show a certificate instead."""
BY_USER: Final = WRITES | READS | {"history", "watch", "lease_keepalive", "lease_list", "status", "trace"}
"""The service tells these for which user they are done, and they check the rights."""


class Authentication:
    """The checks of one node. `order` is that of the requests on its connections."""

    def __init__(self, node: Node, order: RequestOrder) -> None:
        self._node = node
        self._order = order

    def begin(self, kind: Kind | None, begin: Begin, request: dict[str, Any], responder: Responder) -> None:
        """Call `begin(request, responder)` in its turn, if the client may do that. Raises a DdbError."""
        op, connection = request["op"], responder.connection
        asks_as_machine = op == "status" and connection.user is None and self._admits(connection.machine)
        if op in WITHOUT_CREDENTIALS or connection.is_local or asks_as_machine:
            self._begin(kind, begin, request, responder, None)
        else:
            self._identify(responder, partial(self._begin, kind, begin, request, responder))

    def _admits(self, machine: str) -> bool:
        """Whether `machine` has a certificate, and was not removed. It may join, also if it is no member now."""
        return machine != "" and machine not in self._node.removed

    def _begin(
        self, kind: Kind | None, begin: Begin, request: dict[str, Any], responder: Responder, user: User | None
    ) -> None:
        op = request["op"]
        if user is not None and op in BY_USER:
            begin = partial(begin, user=user.id)
        elif user is not None and op == "metrics":  # they also tell that there is no leader
            self.check(user.id, [op])
        elif user is not None and op not in FOR_ALL:
            begin = partial(self._begin_checked, begin, user.id)
        if kind is None:
            begin(request, responder)
        else:
            self._order.add(kind, begin, request, responder)

    def _begin_checked(self, begin: Begin, user: int, request: dict[str, Any], responder: Responder) -> None:
        def checked() -> None:
            self.check(user, [request["op"]])
            begin(request, responder)

        self._node.replica.reads.confirm(responder, partial(attempt, checked, responder))

    # --- who asks -----------------------------------------------------------------------------------------------

    def authenticate(self, request: dict[str, Any], responder: Responder) -> None:
        """The op `auth`: the later requests of this connection are those of the user with the `token`."""
        if type(responder) is HttpResponder:
            raise BadRequest("Over HTTP, each request says who asks: send the header `Authorization: Bearer TOKEN`.")
        if type(request.get("token")) is not str:
            raise BadRequest("`token` is the secret in your credentials file.")

        def known(user: User) -> None:
            responder.connection.belong_to(user.id)
            responder.reply(b'{"ok":true}')

        self._find(request["token"], responder, known)

    def is_stranger(self, responder: Responder) -> bool:
        """Whether the client of `responder` lacks the credentials that it would need for `status`."""
        connection, users = responder.connection, self._node.replica.machine.users
        if connection.is_local or not self._node.is_closed:
            return False
        if not connection.is_encrypted:
            return True
        if type(responder) is HttpResponder:
            return responder.token is None or users.with_token(hash_token(responder.token)) is None
        return connection.user not in users.by_id

    def _identify(self, responder: Responder, then: Callable[[User | None], None]) -> None:
        """Call `then` with the user who has sent the request of `responder`, or with None if it is nobody, and that is
        allowed. Raises Unauthorized."""
        connection, is_closed = responder.connection, self._node.is_closed

        def known(user: User) -> None:
            connection.belong_to(user.id)
            then(user)

        if is_closed and not connection.is_encrypted:
            raise Unauthorized(PLAIN_REFUSED)
        if type(responder) is HttpResponder:  # a proxy may send the requests of several users on one connection
            if responder.token is not None:
                self._find(responder.token, responder, known)
                return
            connection.belong_to(None)
        if connection.user is not None:
            try:
                user = self._node.replica.machine.users.require(connection.user)
            except Unauthorized:
                connection.belong_to(None)  # so that it can't hold much, nor for long
                raise
            then(user)
        elif is_closed:
            raise Unauthorized(
                'Say first who you are: {"op":"auth","token":…}, or over HTTP `Authorization: Bearer …`.'
            )
        else:
            then(None)

    def _find(self, token: str, responder: Responder, then: Callable[[User], None]) -> None:
        """Call `then` with the user who has this `token`. Raises Unauthorized."""

        if self._node.cluster is None:
            raise NoLeader("This node is new, and waits to join a cluster. Its log says why if that takes long.")

        def look_up() -> User:
            users = self._node.replica.machine.users
            user = users.with_token(hash_token(token))
            if user is None:
                responder.connection.belong_to(None)
            if user is None and not users.by_id:  # the data are those of a cluster that was not secured
                raise Unauthorized(
                    "This cluster has no users yet. Make an administrator on the host of a node: "
                    "ddb --server DATA-DIR/ddb.sock user add NAME --admin"
                )
            if user is None:
                raise Unauthorized("Nobody has this token (any more); ask an administrator for new credentials.")
            return user

        try:
            user = look_up()
        except Unauthorized:  # the user may be so new that this node does not know it yet
            responder.connection.await_reply(responder)
            self._node.replica.reads.confirm(responder, lambda: attempt(lambda: then(look_up()), responder))
        else:
            then(user)

    # --- what they may do ---------------------------------------------------------------------------------------

    def check(self, user: int, command: Command) -> None:
        """Raise Forbidden or Unauthorized if `user` may not do `command`, as far as this node knows."""
        self._node.replica.machine.users.require(user).rights.check(command)
