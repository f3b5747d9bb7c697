"""Finishes the releases that failed during an outage. A lease doesn't age without a leader, so its lock would otherwise
stay held for a whole time to live after the cluster is back.

Invariant: a late release can't affect a later holder. Its requests name only its own lease, and a cluster never reuses
a lease's id. A cluster that was wiped does, so a release is dropped if another cluster has replaced its own.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, NamedTuple

from ddb.client.retrying import may_pass
from ddb.client.runtime import uwsgi
from ddb.client.runtime.aio import Background, Monitor
from ddb.client.runtime.owner import renewed_after_fork
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.availability import EMPTY_READ
from ddb.client.transport.timeouts import brief_s
from ddb.errors import DdbError

PAUSE_S: Final = 0.25
PATIENCE: Final = 4  # each request gets this many brief timeouts, however long or short the client's own timeout is

Recording = Callable[[float], Coroutine[Any, Any, None]]
"""Stores a result within the given timeout, or raises a DdbError. It must be safe to repeat."""


class Release(NamedTuple):
    """The `requests` that end a lease of the cluster `cluster_id`. The last one revokes it. They wait until `record`
    has stored the result of the work under that lease, or others would take the work for unfinished."""

    cluster_id: object
    requests: Sequence[dict[str, Any]]
    record: Recording | None = None


class LateReleases:
    """The unfinished releases of one client. One background task sends them, and ends when none is left."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._state = Monitor()
        self._renew()
        renewed_after_fork.add(self)

    def _renew(self) -> None:
        """A forked child leaves the releases to its parent."""
        self._releases: dict[int, Release] = {}  # by lease
        self._background: Background | None = None

    def add(self, lease: int, release: Release) -> None:
        """Keep trying `release` until the cluster answers it or the client is closed."""
        with self._state.lock, contextlib.suppress(RuntimeError):  # no thread can start, so the lease expires
            self._releases[lease] = release
            is_running = self._background is not None and not self._background.stands_still
            if not (is_running or self._connections.cluster.closed or uwsgi.will_fork()):
                self._background = Background(self._run, "ddb-late-releases")

    async def _run(self, background: Background) -> None:
        while True:
            await background.sleep(PAUSE_S)
            with contextlib.suppress(DdbError):
                await self._send(PATIENCE * brief_s(self._connections.cluster.round_trip_s()))
            with self._state.lock:
                if not self._releases:
                    self._background = None
                    return

    async def _send(self, timeout_s: float) -> None:
        """Find out which cluster serves now, and then give its releases a single attempt. A retry might reach another
        cluster."""
        await self._connections.call(EMPTY_READ, None, timeout_s)
        with self._state.lock:
            known = self._connections.cluster.known.id
            self._releases = {lease: one for lease, one in self._releases.items() if one.cluster_id in (known, None)}
            releases = self._releases.copy()
        for lease, release in releases.copy().items():
            try:
                if release.record is not None:
                    await release.record(timeout_s)
            except DdbError as error:
                if may_pass(error):
                    del releases[lease]
        requests = [request for release in releases.values() for request in release.requests]
        outcomes = await self._connections.call_many(requests, timeout_s, len(requests))
        with self._state.lock:
            for request, outcome in zip(requests, outcomes, strict=True):
                if request["op"] == "lease_revoke" and not may_pass(outcome):
                    self._releases.pop(request["lease"], None)

    async def finish(self) -> None:
        """Try once more if the cluster is back, because the client is about to close."""
        if self._releases and self._connections.cluster.state == "connected":
            with contextlib.suppress(DdbError):
                await self._send(brief_s(self._connections.cluster.round_trip_s()))

    async def close(self) -> None:
        """End the background task."""
        if (background := self._background) is not None:
            await background.stop()
