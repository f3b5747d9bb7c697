"""The order in which the requests of one connection begin.

A client may send several requests without waiting for the replies (pipelining). Consecutive reads run concurrently. So
do consecutive writes, which the log keeps in order. But a request of another kind than the one before it waits until
all earlier requests have their replies. So a client that sends `put` and then `get` reads what it wrote.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ddb.net.client_connection import ClientConnection, Responder
from ddb.net.responders import attempt
from ddb.protocol.operations import Ordering

Begin = Callable[..., None]
"""A handler that starts a request. Its arguments are the request and its responder, and for some the `user` id."""


class RequestOrder:
    """Holds back each request that must wait for earlier ones on its connection.

    `connection.ordering` is the `Ordering` (such as read or write) of the request that began last on that connection. A
    request with the same ordering may begin at once, so callers may skip `add` for it.
    """

    def __init__(self) -> None:
        self._waiting: dict[ClientConnection, tuple[Ordering, Begin, dict[str, Any], Responder]] = {}

    def add(self, ordering: Ordering, begin: Begin, request: dict[str, Any], responder: Responder) -> None:
        """Call `begin(request, responder)` now, or as soon as the earlier requests of its connection allow it."""
        connection = responder.connection
        if connection.ordering is ordering or _is_next(responder):
            connection.ordering = ordering
            begin(request, responder)
        else:
            # Pause the connection, so that at most one request of each client waits here and takes memory.
            connection.await_reply(responder)
            self._waiting[connection] = (ordering, begin, request, responder)

    def resume(self) -> bool:
        """Begin the waiting requests whose predecessors have all been answered. Returns whether any has begun."""
        if not self._waiting:
            return False
        has_begun = False
        for connection, (ordering, begin, request, responder) in list(self._waiting.items()):
            if _is_next(responder):
                has_begun = True
                connection.ordering = ordering
                del self._waiting[connection]
                attempt(partial(begin, request, responder), responder)
        return has_begun


def _is_next(responder: Responder) -> bool:
    """Whether all earlier requests on the connection of `responder` have been answered."""
    for other in responder.connection.pending:
        if other is responder:
            return True
        if other.out is None:
            return False
    return True  # the connection has closed, and emptied its queue
