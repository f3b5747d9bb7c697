"""Takes back the write of a failed call.

For example, `Queue.get` may fail after the cluster has deleted the item. The program never gets the item, so it must be
put back. An `Undo` holds the requests for that. Nothing here does I/O: aio/cleanup.py sends them.

Invariants:
- An undo ends only when the cluster has answered it, or with a logged warning.
- A forked child leaves an undo to its parent.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from ddb.client.runtime.owner import Owner
from ddb.client.transport.servers import ClusterView
from ddb.errors import BadRequest, DdbError, Forbidden, SessionExpired

_log = logging.getLogger("ddb.client")
Request = Mapping[str, Any]
GoesOn = Callable[[Mapping[str, Any]], bool]

_undos: Final[dict[int, Undo]] = {}  # the unfinished undos, by the `id()` of their last request


class Undo:
    """The `requests` that undo what a failed call may have done. `risk` says what happens if they can't be sent.

    A request is sent only if `goes_on` accepts the reply to the one before it. Each request is safe to repeat. So
    `close` or the end of the process can finish an undo, however far its background task has got. Two objects with the
    same last request count as one undo.
    """

    def __init__(
        self, cluster: ClusterView, timeout_s: float, requests: Sequence[Request], risk: str, goes_on: GoesOn = bool
    ) -> None:
        self.cluster = cluster
        self.timeout_s = timeout_s  # the client's default timeout
        self._requests = requests
        self._risk = risk
        self._goes_on = goes_on
        self._owner = Owner()
        self._key = id(requests[-1])
        _undos[self._key] = self

    @property
    def is_pending(self) -> bool:
        """Whether this process still has to finish the undo. It is False in a forked child."""
        return self._key in _undos and not self._owner.is_inherited

    def requests(self) -> Iterator[Request]:
        """The requests to send. Pass each reply to `answered`. Stop at an error, and pass it to `failed`."""
        return (request for request in self._requests if self.is_pending)

    def answered(self, request: Request, reply: Mapping[str, Any]) -> None:
        """Record the `reply` to a request. The undo ends after its last request, or if there is nothing to undo."""
        is_last = request is self._requests[-1]
        if is_last and reply.get("succeeded") is False:
            self.give_up("Its key has since been overwritten.")
        elif is_last or not self._goes_on(reply):
            _undos.pop(self._key, None)

    def failed(self, error: DdbError) -> None:
        """Give up if `error` is permanent. After any other error the undo stays pending."""
        if isinstance(error, SessionExpired | Forbidden | BadRequest):
            self.give_up(error.message)

    def give_up(self, reason: str) -> None:
        """Drop the undo and log its risk as a warning, unless it has already ended."""
        if _undos.pop(self._key, None):
            _log.warning("%s: %s", self._risk, reason)


def pending(cluster: ClusterView | None = None) -> list[Undo]:
    """Return the pending undos of the client that `cluster` belongs to, or those of all clients."""
    return [undo for undo in list(_undos.values()) if undo.is_pending and (cluster is None or undo.cluster is cluster)]
