"""With `fail_fast`, a background task finds out when an outage begins and ends, so that no call has to.

Whenever no call has been served for LOOK_EVERY_S, the task sends a small read, called a *probe*. If probes fail for
longer than a failover takes, the cluster counts as down until a probe succeeds. transport/availability.py stores this
verdict, and each call checks it.
"""

from __future__ import annotations

import contextlib
import logging
import math
import weakref
from typing import Final

from ddb.client.runtime import uwsgi
from ddb.client.runtime.aio import Background, Closing, Monitor, close_with, current_request, resume_after_fork
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.availability import PROBE, is_outage
from ddb.client.transport.routing import SWITCH_ROUND_TRIPS
from ddb.client.transport.timeouts import FAR_S, brief_s
from ddb.errors import DdbError
from ddb.util import real_time as time

_log = logging.getLogger("ddb.client")
LOOK_EVERY_S: Final = 0.5
# The verdict stays valid this long after a probe's timeout. That gives a forked child time to start its own monitor.
GRACE_S: Final = 1.5
MOMENT_S: Final = 0.001
ELECTION_SAVES: Final = 3  # an election takes this many saves in a row: two votes, and the new leader's first entry


class OutageMonitor:
    """Watches the cluster of `connections` from the first call on, until `client` is closed or garbage collected."""

    def __init__(self, client: object, connections: Connections) -> None:
        self._client = weakref.ref(client)
        self._connections = connections
        self._availability = connections.cluster.availability
        self._availability.resume_monitor = self.resume
        self._state = Monitor()
        self._background: Background | None = None
        self._has_warned = False

    @property
    def stands_still(self) -> bool:
        """Whether the background task should run but doesn't, as after a fork."""
        is_wanted = self._availability.resume_monitor is not None
        return is_wanted and (self._background is None or self._background.stands_still)

    def resume(self) -> None:
        """Start the background task unless it is running. If no task can run, calls behave as without `fail_fast`."""
        if uwsgi.will_fork() or current_request() is not None:
            return
        with self._state.lock, contextlib.suppress(RuntimeError):
            if self.stands_still:
                earlier, self._background = self._background, Background(self._run, "ddb-outage-monitor")
                resume_after_fork(self)
                if earlier is not None and not earlier.gone:
                    earlier.end()

    def close(self) -> Closing:
        """End the background task. The client has already cleared `resume_monitor`, so no call restarts the task."""
        return close_with(lambda: None, self._background)

    async def _run(self, background: Background) -> None:
        availability, cluster = self._availability, self._connections.cluster
        while self._client() is not None and not cluster.closed:
            began_at = time.monotonic()
            if began_at >= availability.monitored_until:  # the cluster may have worked while no probes were sent
                availability.failing_since = -math.inf
            timeout_s = brief_s(cluster.round_trip_s() if cluster.round_trips_s else FAR_S)
            availability.monitored_until = began_at + timeout_s + GRACE_S
            if began_at >= availability.served_at + LOOK_EVERY_S:
                await self._probe(began_at, timeout_s)
            self._report()
            await background.sleep(max(began_at + LOOK_EVERY_S - time.monotonic(), 0.0))

    async def _probe(self, began_at: float, timeout_s: float) -> None:
        availability, cluster = self._availability, self._connections.cluster
        if availability.failing_since <= availability.served_at:
            availability.failing_since = began_at  # set early, for a child that is forked during the probe
        try:
            await self._connections.call(PROBE, None, timeout_s)
        except DdbError as error:
            if not is_outage(error):  # such as Unauthorized, which the program's own calls must see
                availability.failing_since = -math.inf
                return
            availability.cause = error.with_traceback(None)
            # Another call may have been served while this probe ran.
            availability.failing_since = max(availability.failing_since, availability.served_at + MOMENT_S)
            # A failover takes `silence_s` to notice a frozen leader, another `silence_s` for the election, and extra
            # time on slow links and disks.
            slowness_s = SWITCH_ROUND_TRIPS * cluster.round_trip_s() + ELECTION_SAVES * cluster.pace.write_s
            availability.failover_s = 2 * cluster.silence_s + slowness_s

    def _report(self) -> None:
        is_down = self._availability.is_down(time.monotonic())
        if is_down and not self._has_warned:
            _log.warning("The cluster is unavailable, so calls fail fast. %s", self._availability.cause.message)
        elif self._has_warned and not is_down and self._availability.resume_monitor is not None:
            _log.warning("Calls no longer fail fast.")
        self._has_warned = is_down
