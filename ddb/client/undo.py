"""A call that fails may have done a write that must not stay, such as taking an item from a queue. An `Undo` holds the
requests that take it back. Nothing here does I/O: aio/cleanup.py sends them.

Invariants:
- An undo ends with its last reply, or with a logged warning.
- A forked process leaves it to its parent.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from ddb.client.runtime.owner import Owner
from ddb.client.transport.servers import ClusterView
from ddb.errors import BadRequest, DdbError, Forbidden, SessionExpired

_log = logging.getLogger("ddb.client")
Request = Mapping[str, Any]

_undos: Final[dict[int, Undo]] = {}  # the unfinished ones, by the identity of their last request


class Undo:
    """The `requests` that undo what a failed call may have done. `risk` says what happens if they can't be sent.

    A request is sent only if the one before it `succeeded`. Each may be repeated. So `close` and the end of the process
    can finish an undo, however far its background task has got. Two objects with the same last request are one undo.
    """

    def __init__(self, cluster: ClusterView, timeout_s: float, requests: Sequence[Request], risk: str) -> None:
        self.cluster = cluster
        self.timeout_s = timeout_s  # of the client
        self._requests = requests
        self._risk = risk
        self._owner = Owner()
        self._key = id(requests[-1])
        _undos[self._key] = self

    @property
    def is_pending(self) -> bool:
        """Whether this process still has to finish it."""
        return self._key in _undos and not self._owner.is_inherited

    def requests(self) -> Iterator[Request]:
        """The requests to send. Pass each reply to `answered`. Stop at an error, and pass it to `failed`."""
        return (request for request in self._requests if self.is_pending)

    def answered(self, request: Request, reply: Mapping[str, Any]) -> None:
        """Note the `reply` to one of the requests."""
        if request is self._requests[-1] or not reply["succeeded"]:
            _undos.pop(self._key, None)

    def failed(self, error: DdbError) -> None:
        """Give up, unless another try may help."""
        if isinstance(error, SessionExpired | Forbidden | BadRequest):
            self.give_up(error.message)

    def give_up(self, reason: str) -> None:
        """Log the risk, unless the undo has ended."""
        if _undos.pop(self._key, None):
            _log.warning("%s: %s", self._risk, reason)


def pending(cluster: ClusterView | None = None) -> list[Undo]:
    """The pending undos of the client that has the knowledge `cluster`, or of all clients."""
    return [undo for undo in list(_undos.values()) if undo.is_pending and (cluster is None or undo.cluster is cluster)]
