"""The operations that each kind of caller may use in a secured cluster.

They are written out, because a table derived from protocol/operations.py would repeat its mistakes.
"""

from ddb.protocol.grammar import ON_QUEUES

FOR_ALL = {"auth", "help", "ready", "peer"}
FOR_USERS = FOR_ALL | {
    "authority", "ping", "status", "members", "session_close", "lease_keepalive", "lease_list", "lease_revoke",
}  # fmt: skip
FOR_READERS = FOR_USERS | {"get", "scan", "count", "history", "watch", "work_status"}
FOR_ANY_WRITER = {"session_open", "lease_grant"}  # these need the right to write some key, no matter which
FOR_WRITERS = FOR_READERS | FOR_ANY_WRITER | {"put", "delete", "delete_range", "incr", "batch", "txn", *ON_QUEUES}
