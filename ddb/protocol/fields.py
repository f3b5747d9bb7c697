"""The meaning of each field of a request. operations.py says which operations have it.

A field that means something else in one operation has a second entry, named like `transfer.to`.
"""

from __future__ import annotations

from typing import Final

_TEXT: Final = {
    "key": "the key: 1 to 4,096 bytes",
    "prefix": "only keys with this prefix",
    "start": "start of the key range (inclusive)",
    "end": "end of the key range (exclusive)",
    "read": '"linearizable" (the default), or "stale" to read local data',
    "token": "the secret in your credentials file",
    "name": "a member's name or id",
    "hash": "the SHA-256 of the user's token, in hexadecimal",
    "about": "the operation to explain",
    "do": "kill, freeze, isolate, restart, prolong or heal",
    "address": "the node's HOST:PORT",
    "cluster": "the id of the node's cluster",
    "automatic": "whether the node chose its address by itself",
    "holds": "a summary of the node's data",
    "secret": "the secret of a join code, in hexadecimal",
    "cluster_of": "switch to this node's cluster instead of creating a code",
    "queue": "the queue's name",
    "worker": "a label for the worker, by convention HOST:PID",
    "error": "the error message, truncated to 1,000 characters",
    "traceback": "the stack trace; only the last 4,000 bytes are kept",
    **{f"queue_{op}.start": "the `next` value from the previous reply" for op in ("clear", "retry_all", "promote")},
    "watch.queue": "instead of changes, send `free` when an item is available",
    "watch.key": "a single key, instead of a prefix",
    "history.key": "a single key, instead of a prefix",
    "lease_list.key": "only this key's lease",
    "transfer.to": "the new leader's name or id; by default the leader chooses",
    "register.name": "the node's name",
    "join.key": "the node's public key, in hexadecimal",
    "bootstrap.cluster": "the id that the node proposes for the cluster",
    **dict.fromkeys(("user_add.name", "user_allow.name", "user_remove.name"), "the user's name"),
    **dict.fromkeys(
        ("register.id", "unregister.id", "bootstrap.id", "join.id", "resolve.id", "renew.id"), "the node's id"
    ),
}
"""The fields whose value is always a string. So `get 5` reads the key "5"."""

_JSON: Final = {
    "value": "any JSON value",
    "if": 'a condition like {"rev":12} or {"exists":false}, or a list',
    "lease": "the id returned by lease_grant",
    "ttl": "the key expires after this many seconds",
    "keep_ttl": "true: keep the current expiry; `ttl` applies only to a new key",
    "by": "the integer to add; 1 by default",
    "rev": "read the data as it was at this revision",
    "brief": "true: include the key's age and truncate long values",
    "max_lag": "maximum staleness of a stale read, in seconds",
    "limit": "result limit; 1,000 by default, up to 10,000",
    "reverse": "true: reverse the order",
    "keys_only": "true: omit the values",
    "columns": "true: return only the lists `keys` and `values` (not in a txn)",
    "from": "the first revision",
    "to": "the last revision",
    "previous": "true: also show what each change replaced",
    "versions": "true: also list the versions kept from before `oldest`",
    "gaps": "true: also say where versions may be missing",
    "completes": "true: also say whether each change completed a queue's item",
    "locate": "a Unix time in ms; `located` is then a revision no later than it",
    "ops": "a list of puts and deletes",
    "then": "the operations to run if all conditions hold",
    "else": "the operations to run otherwise",
    "allow": 'maps prefixes to permissions: "r", "rw", or "" for none',
    "heartbeats": "true: send heartbeats while a reply is pending",
    "copy": "a random number that identifies the copy",
    "offset": "the chunk's byte offset",
    "done": "true: delete the copy and record the backup",
    "revs": "with `after`: the revisions to trace",
    "timeline": "true: also list the cluster's recent events",
    "isolated": "true: isolate the node indefinitely; false: reconnect it",
    "removed": "the nodes and machines that were removed from the cluster",
    "secured": "true: the cluster refuses unencrypted connections",
    "expect": "how many nodes must register first",
    "uses": "how many nodes may join with the code; 1 by default",
    "host": "the node's host name",
    "ip": "the IP address from which the node connects",
    "hosts": "the names and addresses for the certificate",
    "values": "a list of items, instead of `value`",
    "priority": "0 to 255, lowest first; 100 by default",
    "delay": "seconds until the item becomes available",
    "attempts_max": "mark the item as failed after this many attempts",
    "backoff": "seconds before the first retry; doubles after each failure",
    "number": "the item's number",
    "upto": "the highest item number to include; the newest by default",
    "queue_promote.number": "only this item; by default, all delayed ones",
    "put.lease": "attach the key to this lease",
    "incr.ttl": "if this creates the key, it expires after this many seconds",
    "txn.if": 'a condition like {"key":"a","rev":12}, or a list',
    "history.limit": "approximate number of changes; 100 by default, up to 1,000",
    "lease_grant.ttl": "the lease expires after this many seconds without a keep-alive",
    "lease_list.lease": "only this lease, with its keys",
    "lease_list.among": "a list of keys: return only `leased`, those that have a lease",
    "lease_list.from": "the lowest lease id to list",
    "log.from": "the first index; by default the latest entries are listed",
    "log.limit": "result limit; 100 by default, up to 10,000",
    "trace.rev": "trace this write in existing streams instead of opening one",
    "trace.after": "list this node's events after this number instead of streaming",
    # The fields that are common to many operations.
    "id": "any JSON value; echoed in the reply",
    "timeout": "server-side timeout in seconds; 5 by default",
    "forward": "false: fail instead of forwarding to the leader",
    "deadline": "the latest time a write may start, on the node's clock",
    "timeout_max": "how far the leader may extend a write's `timeout`",
    "after": "[CLIENT,SEQ] of the session write that must precede this one",
    "client": "the id returned by session_open",
    "seq": "with `client`: the sequence number used to deduplicate writes",
}
_MEANINGS: Final = _TEXT | _JSON

TIMES: Final = ("ttl", "timeout", "timeout_max", "max_lag", "delay", "backoff")
"""The fields whose value is a number of seconds. Words may give it with units, as in `ttl=5m`."""


def meaning(op: str, field: str) -> str:
    """What `field` means in the operation `op`."""
    return _MEANINGS[_entry(op, field)]


def is_text(op: str, field: str) -> bool:
    """Whether the value of `field` is always a string in the operation `op`."""
    return _entry(op, field) in _TEXT


def _entry(op: str, field: str) -> str:
    return f"{op}.{field}" if f"{op}.{field}" in _MEANINGS else field
