"""With `fail_fast`, a background task finds out when an outage begins and ends, so that no call has to.

Whenever no call has been served for LOOK_EVERY_S, the task sends a small read, called a *probe*. If probes fail for
longer than a failover takes, the cluster counts as down until a probe succeeds. transport/availability.py stores this
verdict, and each call checks it. A new client first asks the nodes (outage_survey.py).

Probes are brief, so that one silent node can't delay the news of a recovery. But they would all fail on a link that has
become slower. So while they fail, a second task sends *patient* probes, which wait as long as an ordinary call.

Invariant: if a client without `fail_fast` would be served, this one soon is, too.
"""

from __future__ import annotations

import contextlib
import logging
import math
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Final

from ddb.client.aio.outages.outage_survey import survey
from ddb.client.runtime import uwsgi
from ddb.client.runtime.aio import Background, Monitor, resume_after_fork, stop_all
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.availability import PROBE, is_outage
from ddb.client.transport.routing import failover_s
from ddb.client.transport.timeouts import FAR_S, brief_s
from ddb.errors import DdbError
from ddb.util import real_time as time

_log = logging.getLogger("ddb.client")
LOOK_EVERY_S: Final = 0.5
# The verdict stays valid this long after a probe's timeout. That gives a forked child time to start its own monitor.
GRACE_S: Final = 1.5
MOMENT_S: Final = 0.001
PATIENT_S: Final = 15.0  # the least timeout of a patient probe


class OutageMonitor:
    """Watches the cluster of `connections` from the first call on, until `client` is closed or garbage collected."""

    def __init__(self, client: object, connections: Connections) -> None:
        self._client = weakref.ref(client)
        self._connections = connections
        self._availability = connections.cluster.availability
        self._availability.resume_monitor = self.resume
        self._availability.needs_survey = True
        self._state = Monitor()
        self._background: Background | None = None
        self._helpers: weakref.WeakSet[Background] = weakref.WeakSet()  # for the survey and the patient probes
        self._is_patient = False  # whether the task for patient probes runs
        self._has_warned = False

    @property
    def stands_still(self) -> bool:
        """Whether the background task should run but doesn't, as after a fork."""
        is_wanted = self._availability.resume_monitor is not None
        return is_wanted and (self._background is None or self._background.stands_still)

    def resume(self) -> None:
        """Start the background task unless it is running. If no task can run, calls behave as without `fail_fast`."""
        if uwsgi.will_fork():
            return
        with self._state.lock, contextlib.suppress(RuntimeError):
            if self.stands_still:
                earlier, self._background = self._background, Background(self._run, "ddb-outage-monitor")
                resume_after_fork(self)
                if earlier is not None and not earlier.gone:
                    earlier.end()

    async def close(self) -> None:
        """End the background task. The client has already cleared `resume_monitor`, so no call restarts the task."""
        await stop_all(self._background)

    async def _run(self, background: Background) -> None:
        availability, cluster = self._availability, self._connections.cluster
        helpers = self._helpers = weakref.WeakSet()
        self._is_patient = False
        try:
            while self._client() is not None and not cluster.closed:
                began_at = time.monotonic()
                if began_at >= availability.monitored_until:  # the cluster may have worked while no probes were sent
                    availability.failing_since = -math.inf
                # The round trips to the other nodes may have been measured before the network became slower.
                timeout_s = brief_s(cluster.round_trip_s(availability.served_by) if cluster.round_trips_s else FAR_S)
                availability.failover_s = failover_s(cluster)
                availability.monitored_until = began_at + timeout_s + GRACE_S
                if began_at >= availability.served_at + LOOK_EVERY_S:
                    if availability.failing_since <= availability.served_at:
                        availability.failing_since = began_at  # set early, for a child that is forked during the probe
                    if availability.needs_survey:
                        await survey(self._connections, background, self._start_helper, timeout_s)
                        availability.needs_survey = False
                    else:
                        await self._probe(timeout_s)
                self._report()
                await background.sleep(max(began_at + LOOK_EVERY_S - time.monotonic(), 0.0))
        finally:
            for helper in list(helpers):
                helper.end()

    def _start_helper(self, work: Callable[[Background], Coroutine[Any, Any, None]]) -> None:
        with contextlib.suppress(RuntimeError):  # no thread can start
            self._helpers.add(Background(work, "ddb-outage-probe"))

    async def _probe(self, timeout_s: float) -> None:
        availability = self._availability
        try:
            await self._connections.call(PROBE, None, timeout_s)
        except DdbError as error:
            if not is_outage(error):  # such as Unauthorized, which the program's own calls must see
                availability.failing_since = -math.inf
                return
            availability.cause = error.with_traceback(None)
            # Another call may have been served while this probe ran.
            availability.failing_since = max(availability.failing_since, availability.served_at + MOMENT_S)
            if not self._is_patient:
                self._start_helper(self._probe_patiently)

    async def _probe_patiently(self, background: Background) -> None:
        self._is_patient = True
        while self._availability.failing_since > self._availability.served_at:
            with contextlib.suppress(DdbError):
                await self._connections.call(PROBE, None, max(self._connections.timeout_s, PATIENT_S))
            await background.sleep(LOOK_EVERY_S)
        self._is_patient = False

    def _report(self) -> None:
        is_down = self._availability.is_down(time.monotonic())
        if is_down and not self._has_warned:
            _log.warning("The cluster is unavailable, so calls fail fast. %s", self._availability.cause.message)
        elif self._has_warned and not is_down and self._availability.resume_monitor is not None:
            _log.warning("Calls no longer fail fast.")
        self._has_warned = is_down
