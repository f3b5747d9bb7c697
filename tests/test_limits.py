"""The table in docs/limits.md shows the numbers that the code uses."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ddb import config, registry, wire
from ddb.client import periods
from ddb.client.aio import client, core, once, recipe, session_pool, view_follower
from ddb.client.aio.queue_attempt import FINISH_WRITES
from ddb.client.replicated import user_class
from ddb.client.transport import aio_connections
from ddb.engine import backup_copy, checkpoint_schedule, lease_expiry
from ddb.net import client_connection, http, limits
from ddb.process import parent, standard_error
from ddb.protocol import foreign_fields, unknown_fields
from ddb.security import credentials, joining
from ddb.service import deadlines, handlers
from ddb.state import commands, conditions, history, kv, leases, queue_keys, queues, sessions, users
from ddb.state.queries import SCAN_BYTES_MAX
from ddb.storage import group_commit, sqlite_snapshot
from ddb.tools.cli import formats, undo
from ddb.tools.consul import api, layout, queries, server, verbs
from ddb.tools.consul import sessions as consul_sessions
from ddb.tools.local import local_cluster
from ddb.tracing import traces
from tests.support.processes import REPOSITORY

UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "days": 24 * 3600}
NODE = config.NodeSettings(Path())
SERVER = limits.Limits()

# For each row, the numbers in its column "value", in their order. Sizes are in bytes, and times in seconds.
LIMITS: dict[str, list[float]] = {
    "Keys in a view": [view_follower.KEYS_MAX, view_follower.BYTES_MAX],
    "Items in one put": [commands.OPERATIONS_MAX],
    "Delay of an item": [commands.TTL_MS_MAX / 1000],
    "Doubling of a backoff": [queues.BACKOFF_MS_MAX / 1000],
    "Error of an attempt": [commands.NOTE_LENGTH_MAX],
    "Traceback of an attempt": [commands.TRACEBACK_BYTES_MAX],
    "One step of clearing, retrying or promoting all items": [queues.CLEARED_ROWS_MAX, queues.CLEARED_BYTES_MAX],
    "Priority of an item": [0, queue_keys.PRIORITY_MAX],
    "Writes of a task, such as `task.put`": [commands.OPERATIONS_MAX - FINISH_WRITES, commands.ENTRY_BYTES_MAX],
    "A queue's prefix, `ddb/queue/NAME/`": [commands.PREFIX_BYTES_MAX],
    "[Putting an item back](recipe-details.md#when-get-fails) after a failed `get`": [core.UNDO_MAX_S],
    "Outage that a waiting program survives": [recipe.OUTAGE_S],
    "Leases in a row that run out within one `acquire` or `take`": [recipe.LOSSES_MAX],
    "Period of a job": [periods.EVERY_S_MIN, periods.EVERY_S_MAX],
    "Runs in a job's record": [periods.RUNS_MAX],
    "Error of a job's run": [once.ERROR_CHARACTERS_MAX],
    "Key size": [commands.KEY_BYTES_MAX],
    "Write size": [commands.ENTRY_BYTES_MAX],
    "Integer size": [wire.DIGITS_MAX],
    "Counter size for `incr`": [kv.COUNTER_DIGITS_MAX],
    "Request size": [NODE.frame_bytes_max],
    "JSON nesting": [wire.DEPTH_MAX],
    "JSON separators": [wire.VALUES_MAX],
    "Unknown fields in a write": [unknown_fields.UNKNOWN_MAX],
    "Request `id`": [client_connection.ID_BYTES_MAX],
    "Request `timeout`": [handlers.TIMEOUT_S, handlers.TIMEOUT_MAX_S],
    "Request `deadline`": [deadlines.AHEAD_MS_MAX / 1000],
    "Unknown fields that a reply names": [unknown_fields.IGNORED_MAX, foreign_fields.NAME_MAX],
    "HTTP head": [http.HEAD_BYTES_MAX, http.HEADERS_MAX],
    "`scan` page": [commands.SCAN_LIMIT, commands.SCAN_LIMIT_MAX, SCAN_BYTES_MAX],
    "`history` page": [history.HISTORY_LIMIT, history.HISTORY_LIMIT_MAX],
    "`history` page with `previous`": [history.PAGE_BYTES_MAX],
    "`lease_list` page": [commands.SCAN_LIMIT, commands.SCAN_LIMIT_MAX],
    "`backup` piece": [backup_copy.PIECE_BYTES],
    "Operations or conditions": [commands.OPERATIONS_MAX],
    "Ranges": [commands.RANGES_MAX],
    "Data examined by conditions": [conditions.TXN_ROWS_MAX, conditions.COMPARED_BYTES_MAX],
    "Keys examined by a `txn`": [conditions.TXN_ROWS_MAX],
    "Results of a `txn`": [conditions.TXN_ROWS_MAX // kv.SCANNED_ROW_WORK, kv.REPLY_BYTES_MAX],
    "`delete_range` in a `txn`": [kv.DELETED_ROWS_MAX, kv.DELETED_BYTES_MAX],
    "Writes of a `transact`": [commands.OPERATIONS_MAX],
    "Keys read with `tx.get` or `tx.item`": [commands.OPERATIONS_MAX],
    "Ranges read with `tx.items`": [commands.RANGES_MAX, conditions.TXN_ROWS_MAX, conditions.COMPARED_BYTES_MAX],
    "History kept": [NODE.policy.retain_entries, NODE.policy.retain_bytes],
    "`scan` or `count` at a past revision": [history.LOOKED_AT_MAX],
    "Trace events": [traces.EVENTS_A_SECOND],
    "Sessions": [sessions.SESSIONS_MAX],
    "Idle session": [NODE.session_unused_s, lease_expiry.SESSION_UNUSED_CROWDED_S, sessions.SESSIONS_MAX * 9 // 10],
    "Replies kept per session": [sessions.REPLIES_MAX, sessions.REPLIES_BYTES_MAX],
    "Longer replies kept, of all sessions": [sessions.LONG_REPLIES_BYTES_MAX],
    "Leases": [leases.LEASES_MAX],
    "Keys per lease": [leases.KEYS_MAX],
    "`ttl` of a lease or a key": [0.001, commands.TTL_MS_MAX / 1000],
    "Users": [users.USERS_MAX],
    "User name": [commands.USER_NAME_MAX],
    "Prefixes in one change of rights": [commands.PREFIXES_MAX],
    "Connections": [SERVER.connections_max, limits.RESERVED_MAX],
    "Pipelined requests": [SERVER.in_flight_max],
    "Unread replies": [SERVER.output_bytes_max],
    "Buffers of all connections": [SERVER.held_bytes_max],
    "Stalled connection": [SERVER.idle_message_s],
    "Queued writes": [NODE.bounds.writes_waiting_max, NODE.bounds.writes_waiting_bytes_max],
    "Queued reads": [NODE.bounds.reads_waiting_max],
    "Silent leader": [NODE.timing.election_timeout_s],
    "Silent voter": [NODE.replace_after_s],
    "Nodes per registry": [registry.NODES_MAX],
    "Nodes of a `ddb.testing.Cluster`": [local_cluster.NODES_MAX],
    "Join code": [joining.VALID_S, credentials.USES_MAX],
    "Names and addresses per certificate": [joining.HOSTS_MAX],
    "Cache": [NODE.cache_bytes_max],
    "Changes between checkpoints": [
        NODE.policy.entries,
        NODE.policy.bytes,
        checkpoint_schedule.REMOVED_DUE,
        NODE.policy.stretch_max,
    ],
    "Disk reserve": [NODE.ballast_bytes],
    "Stalled fsync": [group_commit.STALLED_S],
    "Path of the database file": [sqlite_snapshot.PATH_BYTES_MAX],
    "Interrupted backup": [backup_copy.KEPT_S],
    "Unread log output": [standard_error.WAITING_BYTES_MAX],
    "`ddb.log` of a node that a program starts": [parent.LOG_BYTES_MAX, parent.LOG_BYTES_KEPT],
    "Client call": [client.TIMEOUT_S],
    "Concurrent calls per asyncio client": [aio_connections.UNDER_WAY_MAX],
    "Sessions that a client opens by itself": [session_pool.SESSIONS_MAX],
    "State or call of a replicated object": [user_class.TEXT_BYTES_MAX],
    "Atomic `ddb undo`": [commands.OPERATIONS_MAX, undo.STEP_BYTES],
    "`DDB_VALUE` for `ddb watch --exec` and `ddb queue work`": [formats.VARIABLE_BYTES_MAX],
    "Consul key": [layout.KEY_BYTES_MAX],
    "Value, or body of a transaction": [server.BODY_BYTES_MAX],
    "Operations in a transaction": [api.OPERATIONS_MAX],
    "Results of a transaction": [verbs.RESULTS_MAX, verbs.RESULT_BYTES_MAX],
    "Sessions with a TTL, of all fronts": [leases.LEASES_MAX, leases.LEASES_MAX / 2],
    "Trees that a transaction reads or deletes": [
        commands.RANGES_MAX,
        conditions.TXN_ROWS_MAX,
        conditions.COMPARED_BYTES_MAX,
    ],
    "Keys that a transaction deletes": [commands.OPERATIONS_MAX],
    "Atomic recursive `DELETE`": [kv.DELETED_ROWS_MAX, kv.DELETED_BYTES_MAX],
    "TTL of a session": [consul_sessions.TTL_MAX_S],
    "Lock delay": [consul_sessions.DELAY_MAX_S],
    "Keys that a session releases at once": [consul_sessions.STEP_KEYS_MAX, consul_sessions.STEP_BYTES_MAX],
    "Read of a prefix": [queries.PAGES_MAX, queries.PAGE_KEYS, SCAN_BYTES_MAX],
    "Waiting queries": [queries.WAITING_MAX],
    "`wait`": [api.WAIT_DEFAULT_S, api.WAIT_MAX_S],
    "Connections to the front": [server.CONNECTIONS_MAX],
    "Bodies and unsent responses": [server.HELD_BYTES_MAX, server.SMALL_BYTES],
    "Stalled request or response": [server.STALL_S],
}


def values() -> dict[str, str]:
    """The column "value" of the table, by the name of each limit."""
    text = (REPOSITORY / "docs" / "limits.md").read_text(encoding="utf-8")
    return dict(re.findall(r"^\| ([^|]+) \| ([^|]+) \|", text, re.MULTILINE))


def numbers(text: str) -> list[float]:
    """The numbers in `text`, in bytes or seconds if they have a unit. The 8 of UTF-8 is none."""
    found = re.findall(r"(?<![\w-])(\d+(?:,\d{3})*(?:\.\d+)?)(?: (KiB|MiB|days))?", text)
    return [float(digits.replace(",", "")) * UNITS[unit] for digits, unit in found]


@pytest.mark.parametrize("name", LIMITS)
def test_the_table_shows_the_limit_that_the_code_has(name: str) -> None:
    assert numbers(values()[name]) == LIMITS[name]
