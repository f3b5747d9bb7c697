"""The metrics that `GET /metrics` shows, in the text format of Prometheus. docs/operations.md says what to watch.

The engine counts in plain integers, and all else is looked up here when somebody asks. The only labels are operations,
error codes and the bounds of buckets, so no key and no client adds a series. A figure that is not known is left out.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from ddb import __version__
from ddb.histogram import BOUNDS_S, Histogram
from ddb.security.joining import is_exposed
from ddb.service import status as node_status
from ddb.tracing.health import memory_bytes
from ddb.tracing.standard_error import dropped_lines

if TYPE_CHECKING:
    from ddb.node import Node
    from ddb.registry import Registry

STARTED_S: Final = time.time()

Metric = tuple[str, str, Any]
"""The name, what it tells, and a number, a Histogram, or numbers by their labels."""


def of_node(node: Node) -> str:
    """The metrics of `node`."""
    replica, service = node.engine.replica, node.service
    raft, machine = replica.raft, replica.machine
    table = machine.table
    config, backup = raft.config, node.engine.backup.last
    others = [member.id for member in config.members if member.id != node.id]
    requests = {
        f'op="{op}",error="{error}"': count for op, tally in service.answered.items() for error, count in tally.items()
    }
    return _text([
        ("ddb_has_leader", "Whether this node knows a leader.", raft.leader is not None),
        ("ddb_is_leader", "Whether this node leads.", replica.is_leader),
        ("ddb_term", "The term of the present or last leader.", raft.term),
        ("ddb_leader_changes_total", "How often this node has learnt who leads.", replica.leader_changes),
        ("ddb_failure_tolerance", "How many more voters may fail; only the leader knows.", node_status.survives(node)),
        ("ddb_voters", "Members that vote.", len(config.voters)),
        ("ddb_learners", "Members that don't vote.", len(config.members) - len(config.voters)),
        ("ddb_unreached_members", "Members that this node can't reach.", sum(not replica.reaches(id) for id in others)),
        ("ddb_commit_seconds", "From the proposal of a batch of writes to its commit, at the leader.",
         replica.writes.commit_times),
        ("ddb_read_seconds", "How long linearizable reads wait for the leader's word.", replica.reads.confirm_times),
        ("ddb_log_fsync_seconds", "How long the disk takes to save the log.", node.engine.log_writer.sync_times),
        ("ddb_requests_total", "Requests that were answered, by operation and error.", requests),
        ("ddb_applied_revision", "The last entry of the log that was applied here.", machine.applied),
        ("ddb_apply_lag_entries", "Entries that are in the log here and not applied yet.",
         raft.log.last_index - machine.applied),
        ("ddb_staleness_seconds", "How old the data here may be.", replica.reads.lag_s(node.now())),
        ("ddb_connections", "Open connections of clients.", len(node.server.connections)),
        ("ddb_keys", "Keys in the database.", table.key_count),
        ("ddb_sessions", "Open sessions.", len(machine.sessions)),
        ("ddb_leases", "Leases.", len(machine.leases)),
        ("ddb_watchers", "Watches at this node.", service.watching.count),
        ("ddb_snapshot_bytes", "The size of the snapshot file.", table.disk.size(table.handle)),
        ("ddb_disk_free_bytes", "Free space for the data directory.", table.disk.free_bytes(node.data.path)),
        ("ddb_read_only", "Whether the disk here is full, so that writes are refused.", replica.read_only),
        ("ddb_warnings", "How many warnings `ddb status` has of this node.", len(node_status.warnings(node))),
        ("ddb_longest_turn_seconds", "The longest time that one piece of work has kept the node busy.",
         node.loop.longest_turn_s),
        ("ddb_last_backup_timestamp_seconds", "When the last backup of this node was complete.",
         backup["at"] / 1000 if backup else None),
        ("ddb_data_exposed", "Whether other users of the host may look into the data directory.",
         bool(os.stat(node.data.path).st_mode & 0o077)),
        ("ddb_has_certificate", "Whether this node has a certificate of its cluster.",
         node.is_secured),
        ("ddb_port_exposed", "Whether everybody on the network may read and change everything.",
         is_exposed(node.server.address[0]) and not node.is_closed),
        *_of_process(),
    ])  # fmt: skip


def of_registry(registry: Registry) -> str:
    """The metrics of `registry`."""
    return _text([
        ("ddb_registry_nodes", "Nodes that are registered.", len(registry.nodes)),
        *_of_process(),
    ])  # fmt: skip


def _of_process() -> Iterator[Metric]:
    """What Prometheus knows of every process, and the version."""
    yield "ddb_info", "The version of ddb.", {f'version="{__version__}"': 1}
    yield "ddb_time_seconds", "The time of day here, in seconds since 1970.", time.time()
    yield "ddb_stderr_dropped_lines_total", "Lines that were not logged, because nobody read them.", dropped_lines()
    yield "process_start_time_seconds", "When the process started, in seconds since 1970.", STARTED_S
    yield "process_cpu_seconds_total", "Time of processors that was used.", time.process_time()
    yield "process_resident_memory_bytes", "Memory in use.", memory_bytes()


def _text(metrics: list[Metric]) -> str:
    return "".join(line + "\n" for metric in metrics if metric[2] is not None for line in _lines(*metric))


def _lines(name: str, help: str, value: Any) -> Iterator[str]:
    kind = "counter" if name.endswith("_total") else "histogram" if isinstance(value, Histogram) else "gauge"
    yield f"# HELP {name} {help}"
    yield f"# TYPE {name} {kind}"
    if isinstance(value, Histogram):
        counts = value.counts.copy()  # another thread may be counting
        for n, bound_s in enumerate(BOUNDS_S):
            yield f'{name}_bucket{{le="{bound_s:g}"}} {sum(counts[: n + 1])}'
        yield f'{name}_bucket{{le="+Inf"}} {sum(counts)}'
        yield f"{name}_sum {value.sum_s}"
        yield f"{name}_count {sum(counts)}"
    elif isinstance(value, dict):
        for labels, number in value.items():
            yield f"{name}{{{labels}}} {number}"
    else:
        yield f"{name} {'+Inf' if value == float('inf') else +value}"
