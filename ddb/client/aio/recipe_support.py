"""What a recipe may use of its client, beyond the public methods. No recipe reaches past this into the client."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ddb.client.aio.core import Core
from ddb.errors import DdbError


class RecipeSupport:
    """The parts of `db` that programs have no use for, and therefore don't see. `Core` and its bases explain each."""

    def __init__(self, db: Core) -> None:
        self._db = db
        # What the client knows of the nodes, and its way to them.
        self.cluster = db._cluster
        self.connections = db._connections
        # Requests. `send` and `numbering` keep a write's sequence number, so that the recipe can repeat the write.
        self.ask = db._ask
        self.read = db._read
        self.send = db._send
        self.numbering = db._numbering
        self.open_watch = db._open_watch
        # Leases that are granted ahead of time, to save a round trip.
        self.take_prefetched = db._take_prefetched
        self.end_and_prefetch = db._end_and_prefetch
        self.reuse_or_end = db._reuse_or_end
        # Cleaning up after a failed write, and other background work.
        self.begin_risk = db._begin_risk
        self.end_risk = db._end_risk
        self.undo = db._undo
        self.starter = db._starter
        self.was_empty = db._was_empty

    @property
    def brief_s(self) -> float:
        """The timeout of a request that is not worth a long wait."""
        return self._db._brief_s

    async def call_outside_sessions(self, request: Mapping[str, Any], timeout_s: float | None) -> dict[str, Any]:
        """Send a write that is safe to repeat, and retry it until it is answered. It gets no sequence number, even in a
        session's block or with `exactly_once`."""
        return await self.connections.call(request, None, timeout_s, repeat=True)

    async def read_stale_at_leader[T](
        self, request: Mapping[str, Any], read: Callable[[dict[str, Any]], T]
    ) -> T | None:
        """Send `request` to the leader as a stale read, and `read` the reply. The leader then need not ask a majority
        whether it still leads. Returns None if no leader is known, or if it does not serve the request soon."""
        leader = self.cluster.leader
        if leader not in self.cluster.servers:  # a call to an unlisted address would skip the check of the cluster's id
            return None
        try:
            return await self.ask({**request, "read": "stale"}, read, min(self._db.timeout_s, self.brief_s), leader)
        except DdbError:
            return None
