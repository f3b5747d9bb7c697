"""The order in which the requests of one connection begin.

Several requests may be on their way on one connection. Reads run beside reads, and writes beside writes, which the log
orders. A request of another kind waits until all before it have their replies. So a client that sends `put` and then
`get` reads what it wrote.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ddb.net.client_connection import ClientConnection, Responder, attempt
from ddb.protocol.operations import Ordering

Begin = Callable[..., None]
"""Begins a request. Takes it and its responder, and some also take the `user` who asks."""


class RequestOrder:
    """The order on all connections of one server.

    The `state` of a connection is the ordering of its latest request that has begun. A request with the same one may
    begin at once, and need not be added here.
    """

    def __init__(self) -> None:
        self._waiting: dict[ClientConnection, tuple[Ordering, Begin, dict[str, Any], Responder]] = {}

    def add(self, ordering: Ordering, begin: Begin, request: dict[str, Any], responder: Responder) -> None:
        """Call `begin(request, responder)` when its turn comes, which may be now."""
        connection = responder.connection
        if connection.state is ordering or _is_next(responder):
            connection.state = ordering
            begin(request, responder)
        else:
            connection.await_reply(responder)  # so only one waits here, and not any number of large ones
            self._waiting[connection] = (ordering, begin, request, responder)

    def resume(self) -> bool:
        """The work of a turn is done: begin what waited for it. Returns whether there was anything."""
        if not self._waiting:
            return False
        has_begun = False
        for connection, (ordering, begin, request, responder) in list(self._waiting.items()):
            if _is_next(responder):
                has_begun = True
                connection.state = ordering
                del self._waiting[connection]
                attempt(partial(begin, request, responder), responder)
        return has_begun


def _is_next(responder: Responder) -> bool:
    """Whether everything before `responder` on its connection has its reply."""
    for other in responder.connection.pending:
        if other is responder:
            return True
        if other.out is None:
            return False
    return True  # the connection is over
