"""The tables in docs/limits.md show the numbers that the code uses, and so do the pages that link to them.

A page quotes a limit as the text of a link, such as `[one hour](limits.md#joining)`. Each number in that text must be
the value of a limit under that heading, and of the same kind: a size, a time or a count.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ddb import config, strict_json
from ddb.client import periods
from ddb.client.aio import client, core, recipe
from ddb.client.aio.locks import once
from ddb.client.aio.queues.queue_attempt import FINISH_WRITES
from ddb.client.aio.sessions import session_pool
from ddb.client.aio.views import view_follower
from ddb.client.replicated import user_class
from ddb.client.transport import aio_connections
from ddb.discovery import registered_node
from ddb.engine import backup_copy, checkpoint_schedule, lease_expiry
from ddb.net import client_connection, http, limits, unix_socket
from ddb.net.server import AUTHENTICATION_TIMEOUT_S
from ddb.process import parent, standard_error
from ddb.protocol import commands, foreign_fields, queue_keys, unknown_fields
from ddb.protocol.commands import SCAN_BYTES_MAX
from ddb.security import credentials, joining
from ddb.service import deadlines, handlers
from ddb.state import conditions, history, kv, leases, queues, sessions, users
from ddb.storage import bursts, group_commit, sqlite_snapshot, sqlite_versions, versions
from ddb.tools.cli import formats
from ddb.tools.cli.import_export import export_data, import_source
from ddb.tools.cli.keys import undo
from ddb.tools.consul import api, layout, queries, server, verbs
from ddb.tools.consul import sessions as consul_sessions
from ddb.tools.local import local_cluster
from ddb.tracing import traces
from tests.support.processes import REPOSITORY

SIZES = {"byte": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
TIMES = {"ms": 0.001, "s": 1, "second": 1, "minute": 60, "hour": 3600, "day": 24 * 3600}
WORDS = {"half": 0.5, "one": 1, "2^53": 2**53}
PAGE = (REPOSITORY / "docs" / "limits.md").read_text(encoding="utf-8")
NODE = config.NodeSettings(Path())
SERVER = limits.Limits()

# For each row, the numbers in its column "value", in their order. Sizes are in bytes, and times in seconds.
LIMITS: dict[str, list[float]] = {
    "Keys in a view": [view_follower.KEYS_MAX, view_follower.BYTES_MAX],
    "Items in one put": [commands.OPERATIONS_MAX],
    "Item delay": [commands.TTL_MS_MAX / 1000],
    "Exponential backoff": [queues.BACKOFF_MS_MAX / 1000],
    "Stored error": [commands.NOTE_LENGTH_MAX],
    "Stored traceback": [commands.TRACEBACK_BYTES_MAX],
    "One step of clearing, retrying or promoting all items": [queues.CLEARED_ROWS_MAX, queues.CLEARED_BYTES_MAX],
    "Item priority": [0, queue_keys.PRIORITY_MAX],
    "Writes per task, such as `task.put`": [commands.OPERATIONS_MAX - FINISH_WRITES, commands.ENTRY_BYTES_MAX],
    "A queue's prefix, `ddb/queue/NAME/`": [commands.PREFIX_BYTES_MAX],
    "[Putting an item back](python-recipes.md#when-get-fails) after a failed `get`": [core.UNDO_MAX_S],
    "Outage while waiting": [recipe.OUTAGE_S],
    "Consecutive lease expirations per `acquire` or `take`": [recipe.LOSSES_MAX],
    "Job period": [periods.EVERY_S_MIN, periods.EVERY_S_MAX],
    "Runs in a job's record": [periods.RUNS_MAX],
    "Stored job error": [once.ERROR_CHARACTERS_MAX],
    "Key size": [commands.KEY_BYTES_MAX],
    "Write size": [commands.ENTRY_BYTES_MAX],
    "Integer size": [strict_json.DIGITS_MAX],
    "Counter size for `incr`": [kv.COUNTER_DIGITS_MAX],
    "Request size": [NODE.frame_bytes_max],
    "JSON nesting": [strict_json.DEPTH_MAX],
    "JSON separators": [strict_json.VALUES_MAX],
    "Unknown fields in a write": [unknown_fields.UNKNOWN_MAX],
    "Request `id`": [client_connection.ID_BYTES_MAX],
    "Request `timeout`": [handlers.TIMEOUT_S, handlers.TIMEOUT_MAX_S],
    "Request `deadline`": [deadlines.AHEAD_MS_MAX / 1000],
    "Unknown fields listed in a reply": [unknown_fields.IGNORED_MAX, foreign_fields.NAME_MAX],
    "HTTP head": [http.HEAD_BYTES_MAX, http.HEADERS_MAX],
    "`scan` page": [commands.SCAN_LIMIT, commands.SCAN_LIMIT_MAX, SCAN_BYTES_MAX],
    "`history` page": [history.HISTORY_LIMIT, history.HISTORY_LIMIT_MAX],
    "`history` page with `previous`": [history.PAGE_BYTES_MAX],
    "`lease_list` page": [commands.SCAN_LIMIT, commands.SCAN_LIMIT_MAX],
    "`backup` chunk": [backup_copy.PIECE_BYTES],
    "Operations or conditions": [commands.OPERATIONS_MAX],
    "Ranges": [commands.RANGES_MAX],
    "Data examined by conditions": [conditions.TXN_ROWS_MAX, conditions.COMPARED_BYTES_MAX],
    "Keys examined by a `txn`": [conditions.TXN_ROWS_MAX],
    "Results of a `txn`": [conditions.TXN_ROWS_MAX // kv.SCANNED_ROW_WORK, kv.REPLY_BYTES_MAX],
    "`delete_range` in a `txn`": [kv.DELETED_ROWS_MAX, kv.DELETED_BYTES_MAX],
    "Writes per `transact`": [commands.OPERATIONS_MAX],
    "Keys read with `tx.get` or `tx.item`": [commands.OPERATIONS_MAX],
    "Ranges read with `tx.items`": [commands.RANGES_MAX, conditions.TXN_ROWS_MAX, conditions.COMPARED_BYTES_MAX],
    "History kept": [NODE.policy.retain_entries, NODE.policy.retain_bytes],
    "Versions of a key": [sqlite_versions.VERSIONS_MAX, NODE.policy.versions_s],
    "Versions of all keys": [
        NODE.policy.versions_bytes,
        1,
        versions.FREE_SPACE_PART,
        sqlite_versions.VERSION_BYTES,
    ],
    "Versions in one burst": [
        bursts.BULK_BYTES_MAX,
        bursts.BULK_KEYS,
        bursts.ADDED_BYTES_MAX + bursts.RESERVE_BYTES,
        bursts.REFILL_BYTES_PER_S,
    ],
    "`scan` or `count` at a past revision": [history.LOOKED_AT_MAX],
    "Trace events": [traces.EVENTS_A_SECOND],
    "Sessions": [sessions.SESSIONS_MAX],
    "Idle session": [NODE.session_unused_s, lease_expiry.SESSION_UNUSED_CROWDED_S, sessions.SESSIONS_MAX * 9 // 10],
    "Replies kept per session": [sessions.REPLIES_MAX, sessions.REPLIES_BYTES_MAX, 1],
    "`seq`": [1, commands.WHOLE_MAX],
    "Longer replies, across all sessions": [sessions.LONG_REPLIES_BYTES_MAX],
    "Leases": [leases.LEASES_MAX],
    "Keys per lease": [leases.KEYS_MAX],
    "`ttl` of a lease or a key": [0.001, commands.TTL_MS_MAX / 1000],
    "Users": [users.USERS_MAX],
    "User name": [commands.USER_NAME_MAX],
    "Prefixes per rights change": [commands.PREFIXES_MAX],
    "One user's share": [0.5],  # no constant: a user may hold as many as remain for the others
    "Connections": [SERVER.connections_max, limits.RESERVED_MAX],
    "Pipelined requests": [SERVER.in_flight_max],
    "Unread replies": [SERVER.output_bytes_max],
    "Total connection buffers": [SERVER.held_bytes_max],
    "Stalled connection": [SERVER.idle_message_s],
    "Unauthenticated connection": [client_connection.UNAUTHENTICATED_BYTES_MAX, AUTHENTICATION_TIMEOUT_S],
    "Queued writes": [NODE.bounds.writes_waiting_max, NODE.bounds.writes_waiting_bytes_max],
    "Queued reads": [NODE.bounds.reads_waiting_max],
    "Silent leader": [NODE.timing.election_timeout_s],
    "Silent voter": [NODE.replace_after_s],
    "Nodes per registry": [registered_node.NODES_MAX],
    "Nodes per `ddb.testing.Cluster`": [local_cluster.NODES_MAX],
    "Join code": [joining.VALID_S, 1, credentials.USES_MAX],
    "Names and addresses per certificate": [joining.HOSTS_MAX, joining.RENEWED_HOSTS_MAX],
    "Cache": [NODE.cache_bytes_max],
    "Changes between checkpoints": [
        NODE.policy.entries,
        NODE.policy.bytes,
        checkpoint_schedule.REMOVED_DUE,
        NODE.policy.stretch_max,
    ],
    "Disk reserve": [NODE.ballast_bytes],
    "Stalled fsync": [group_commit.STALLED_S],
    "Database file path": [sqlite_snapshot.PATH_BYTES_MAX],
    "Local socket path": [round(unix_socket.NAME_BYTES_MAX, -2)],
    "A node's copy for a backup": [backup_copy.KEPT_S, backup_copy.IN_USE_S],
    "Unread log output": [standard_error.WAITING_BYTES_MAX],
    "An embedded node's `ddb.log`": [parent.LOG_BYTES_MAX, parent.LOG_BYTES_KEPT],
    "Client call": [client.TIMEOUT_S],
    "Concurrent calls per asyncio client": [aio_connections.UNDER_WAY_MAX],
    "Automatic sessions per client": [session_pool.SESSIONS_MAX],
    "State or call of a replicated object": [user_class.TEXT_BYTES_MAX],
    "File for `ddb import`": [import_source.WHOLE_BYTES_MAX, export_data.LINE_BYTES_MAX],
    "Atomic `ddb undo`": [commands.OPERATIONS_MAX, undo.STEP_BYTES],
    "`DDB_VALUE` for `ddb watch --exec` and `ddb queue work`": [formats.VARIABLE_BYTES_MAX],
    "Consul key": [layout.KEY_BYTES_MAX],
    "Value or transaction body": [server.BODY_BYTES_MAX],
    "Operations in a transaction": [api.OPERATIONS_MAX],
    "Transaction results": [verbs.RESULTS_MAX, verbs.RESULT_BYTES_MAX],
    "Sessions with a TTL, across all gateways": [leases.LEASES_MAX, leases.LEASES_MAX / 2],
    "Trees read or deleted per transaction": [
        commands.RANGES_MAX,
        conditions.TXN_ROWS_MAX,
        conditions.COMPARED_BYTES_MAX,
    ],
    "Keys deleted per transaction": [commands.OPERATIONS_MAX],
    "Atomic recursive `DELETE`": [kv.DELETED_ROWS_MAX, kv.DELETED_BYTES_MAX],
    "Session TTL": [consul_sessions.TTL_MAX_S],
    "Lock delay": [consul_sessions.DELAY_MAX_S],
    "Keys a session releases atomically": [consul_sessions.STEP_KEYS_MAX, consul_sessions.STEP_BYTES_MAX],
    "Prefix read": [queries.PAGES_MAX, queries.PAGE_KEYS, SCAN_BYTES_MAX],
    "Waiting queries": [queries.WAITING_MAX],
    "`wait`": [api.WAIT_DEFAULT_S, api.WAIT_MAX_S],
    "Connections to the gateway": [server.CONNECTIONS_MAX],
    "Bodies and unsent responses": [server.HELD_BYTES_MAX, server.SMALL_BYTES],
    "Stalled request or response": [server.STALL_S],
}


def values(text: str) -> dict[str, str]:
    """The column "value" of the tables in `text`, by the name of each limit."""
    return dict(re.findall(r"^\| ([^|]+) \| ([^|]+) \|", text, re.MULTILINE))


def quantities(text: str) -> list[tuple[float, str]]:
    """The numbers in `text`, each with its kind. Sizes are in bytes, and times in seconds. The 8 of UTF-8 is none."""
    units = SIZES | TIMES
    number = "|".join([*map(re.escape, WORDS), r"\d+(?:,\d{3})*(?:\.\d+)?"])
    found = []
    for digits, unit in re.findall(rf"(?<![\w-])({number})(?![\w-])(?:\s+({'|'.join(units)})s?\b)?", text):
        amount = WORDS.get(digits) or float(digits.replace(",", ""))
        kind = "size" if unit in SIZES else "time" if unit in TIMES else "count"
        found.append((amount * units.get(unit, 1), kind))
    return found


def limits_under(anchor: str) -> set[tuple[float, str]]:
    """The quantities under the heading with this `anchor`, from the rows that LIMITS holds to the code."""
    for section in PAGE.split("\n## ")[1:]:
        heading = section.partition("\n")[0]
        if heading.lower().replace(",", "").replace(" ", "-") == anchor:
            return {one for name, value in values(section).items() if name in LIMITS for one in quantities(value)}
    return set()


def wrong_links(text: str) -> list[str]:
    """The texts of the links to limits.md that quote a wrong number, or that have a vague word in the place of one."""
    wrong = []
    for label, anchor in re.findall(r"\[([^\[\]]+)\]\([\w./]*limits\.md#?([\w-]*)\)", text):
        quoted = set(quantities(label))
        is_right = quoted <= limits_under(anchor) if quoted else label.lower() in ("limit", "limits")
        if not is_right:
            wrong.append(label)
    return wrong


@pytest.mark.parametrize("name", LIMITS)
def test_the_table_shows_the_limit_that_the_code_has(name: str) -> None:
    assert [amount for amount, _ in quantities(values(PAGE)[name])] == LIMITS[name]


def test_every_page_quotes_the_limits_that_the_code_has() -> None:
    pages = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("*.md"))]
    assert [(page.name, label) for page in pages for label in wrong_links(page.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    "link",
    [
        "[2 hours](limits.md#joining)",
        "[two hours](limits.md#joining)",
        "[one\nminute](limits.md#joining)",
        "[50 seconds](limits.md#joining)",
        "[one hour and 7 uses](limits.md#joining)",
        "[one hour](limits.md#users)",
        "[one hour](limits.md)",
        "[a limited time](../limits.md#joining)",
    ],
)
def test_a_wrong_or_missing_number_is_found(link: str) -> None:
    assert len(wrong_links(f"[one hour](limits.md#joining) or {link}")) == 1
