"""The metrics that `GET /metrics` shows. docs/monitoring.md says what to watch.

The engine counts in plain integers, and everything else is looked up when the metrics are requested. The labels are
operations, error codes, the bounds of buckets, ddb's version, and a limited number of queues and jobs. So the number of
time series does not grow with keys or clients.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Any, Final

from ddb import strict_json
from ddb.activity.activity import Work
from ddb.cluster.identity import NodeIdentity
from ddb.engine.engine import Engine
from ddb.net.client_connection import Responder
from ddb.net.loop import Loop
from ddb.net.responders import Tally
from ddb.net.server import Server
from ddb.protocol.queue_keys import QUEUES
from ddb.protocol.recipe_lines import name_in
from ddb.protocol.waiter import Continuation
from ddb.service.status import Status
from ddb.service.surveys import Surveys
from ddb.service.watchers import Watchers
from ddb.tracing import prometheus
from ddb.tracing.prometheus import Metric, label

NAMES_MAX: Final = 100  # this many queues get series of their own, and as many jobs
OTHERS: Final = ""  # the name under which all others are summed


class Metrics:
    """The metrics of one node. `answered` counts its replies, by operation."""

    def __init__(
        self,
        identity: NodeIdentity,
        engine: Engine,
        status: Status,
        watchers: Watchers,
        surveys: Surveys,
        answered: Mapping[str, Tally],
        server: Server,
        loop: Loop,
    ) -> None:
        self._identity = identity
        self._engine = engine
        self._status = status
        self._watchers = watchers
        self._surveys = surveys
        self._answered = answered
        self._server = server
        self._loop = loop

    def answer(self, request: dict[str, Any], responder: Responder, user: int = 0) -> None:
        """Handle `metrics`. If queues and jobs can't be counted now, they are left out: a 0 would say all is well."""

        def reply(*of_work: Metric) -> None:
            responder.reply(strict_json.encode({"ok": True, "text": prometheus.text([*of_node, *of_work])}))

        def survey() -> Iterator[None]:
            readable = self._surveys.readable(user)
            queues, jobs = {OTHERS: Work()}, {OTHERS: Work()}
            for prefix, work in self._surveys.each():
                group = queues if prefix.startswith(QUEUES) else jobs
                if len(group) <= NAMES_MAX and prefix.startswith(readable) and (name := name_in(prefix)):
                    group[name] = work
                else:
                    group[OTHERS] = group[OTHERS].plus(work)
                yield
            reply(*_of_queues(queues), *_of_jobs(jobs))

        of_node = [*self._of_cluster(), *self._of_requests(), *self._of_data(), *self._of_node()]
        if self._surveys.is_ready:
            self._surveys.add(survey(), Continuation(responder.reply_by, give_up=lambda error: reply()))
        else:
            reply()

    def _of_cluster(self) -> Iterator[Metric]:
        state = self._engine.replica.state
        raft = state.raft
        members = raft.config.members
        voters = raft.config.voters
        unreached = sum(member.id != raft.id and not state.reaches(member.id) for member in members)
        yield "ddb_has_leader", "Whether this node has a leader.", raft.leader is not None
        yield "ddb_is_leader", "Whether this node is the leader.", state.is_leader
        yield "ddb_term", "Current Raft term.", raft.term
        yield "ddb_leader_changes_total", "Leader changes seen by this node.", state.leader_changes
        yield "ddb_failure_tolerance", "Voter failures the cluster can tolerate (leader only).", self._status.survives()
        yield "ddb_voters", "Voting members.", len(voters)
        yield "ddb_learners", "Non-voting members.", len(members) - len(voters)
        yield "ddb_unreached_members", "Members that this node can't reach.", unreached

    def _of_requests(self) -> Iterator[Metric]:
        replica = self._engine.replica
        commits = replica.writes.commit_times
        reads = replica.reads.confirm_times
        requests = {
            f'op="{op}",error="{error}"': count
            for op, tally in self._answered.items()
            for error, count in tally.items()
        }
        yield "ddb_commit_seconds", "Time from proposing a batch of writes to committing it (leader only).", commits
        yield "ddb_read_seconds", "How long linearizable reads wait for the leader's confirmation.", reads
        yield "ddb_log_fsync_seconds", "Time taken to fsync the log.", self._engine.log_writer.sync_times
        yield "ddb_requests_total", "Completed requests, by operation and error.", requests

    def _of_data(self) -> Iterator[Metric]:
        replica = self._engine.replica
        machine = replica.machine
        store = self._engine.store
        unapplied = replica.raft.log.last_index - machine.applied
        yield "ddb_applied_revision", "Last revision applied on this node.", machine.applied
        yield "ddb_apply_lag_entries", "Entries in this node's log that are not yet applied.", unapplied
        yield "ddb_staleness_seconds", "Maximum staleness of local data.", replica.reads.lag_s(self._loop.now())
        yield "ddb_connections", "Open client connections.", len(self._server.connections)
        yield "ddb_keys", "Keys in the database.", store.key_count
        expiry_lag_s = self._engine.key_expiry.lag_s()
        yield "ddb_expiry_lag_seconds", "How far behind the leader is in deleting expired keys.", expiry_lag_s
        yield "ddb_sessions", "Open sessions.", len(machine.sessions)
        yield "ddb_leases", "Active leases.", len(machine.leases)
        yield "ddb_watchers", "Open watches on this node.", self._watchers.count
        yield "ddb_snapshot_bytes", "Size of the snapshot file.", store.disk.size(store.handle)
        age_s = self._loop.now() - self._engine.scrubber.verified_at
        yield "ddb_scrub_age_seconds", "Time since the last clean scrub, or since the node started.", age_s
        yield "ddb_disk_free_bytes", "Free space for the data directory.", store.disk.free_bytes(self._engine.path)
        yield "ddb_read_only", "Whether writes are rejected because the disk is full.", replica.state.read_only

    def _of_node(self) -> Iterator[Metric]:
        backup = self._engine.backup.last
        backup_at = backup["at"] / 1000 if backup else None
        longest_s = self._loop.longest_turn_s
        is_data_exposed = bool(os.stat(self._engine.path).st_mode & 0o077)
        has_certificate = self._identity.has_certificate
        is_port_exposed = self._status.is_port_exposed
        yield "ddb_warnings", "Warnings that `ddb status` shows for this node.", len(self._status.warnings())
        yield "ddb_longest_turn_seconds", "Longest time that the event loop was blocked.", longest_s
        yield "ddb_last_backup_timestamp_seconds", "When this node's last backup completed.", backup_at
        yield "ddb_data_exposed", "Whether other users on the host can access the data directory.", is_data_exposed
        yield "ddb_has_certificate", "Whether this node has a cluster certificate.", has_certificate
        yield "ddb_port_exposed", "Whether anyone on the network can read and modify all data.", is_port_exposed


def _of_queues(by_name: Mapping[str, Work]) -> Iterator[Metric]:
    queues = [(label("queue", name), work) for name, work in by_name.items()]
    states = "waiting", "running", "delayed", "failed"
    items = {f'{queue},state="{state}"': getattr(work, state) for queue, work in queues for state in states}
    failing = {queue: work.failing for queue, work in queues}
    waiting_s = {queue: work.oldest_waiting.seconds or 0 for queue, work in queues}
    running_s = {queue: work.longest_running.seconds or 0 for queue, work in queues}
    yield "ddb_queue_items", "Items that are waiting, running, delayed or failed, by queue and state.", items
    yield "ddb_queue_failing_items", "Items with three or more attempts that are still being retried.", failing
    yield "ddb_queue_oldest_waiting_seconds", "How long the oldest waiting item has been queued, or 0.", waiting_s
    yield "ddb_queue_longest_running_seconds", "Age of the oldest claim on an item, or 0.", running_s


def _of_jobs(by_name: Mapping[str, Work]) -> Iterator[Metric]:
    jobs = [(label("name", name), work) for name, work in by_name.items()]  # Prometheus sets the label `job` itself
    yield "ddb_jobs_failed", "Jobs whose last run did not succeed.", {job: work.failed_jobs for job, work in jobs}
    yield "ddb_jobs_overdue", "Jobs overdue for a successful run.", {job: work.overdue_jobs for job, work in jobs}
