"""The meaning of each field of a request. operations.py says which operations have it.

A field that means something else in one operation has a second entry, named like `transfer.to`.
"""

from __future__ import annotations

from typing import Final

_TEXT: Final = {
    "key": "the key: 1 to 4,096 bytes",
    "prefix": "only the keys that begin with this",
    "start": "only the keys from this one on",
    "end": "only the keys before this one",
    "read": '"linearizable" (the default), or "stale" to ask no other node',
    "token": "the secret in your credentials file",
    "name": "a member's name or id",
    "hash": "the SHA-256 of the user's token, in hexadecimal",
    "about": "the operation to explain",
    "do": "kill, freeze, isolate, restart, prolong or heal",
    "address": "the node's HOST:PORT",
    "cluster": "the id of the node's cluster",
    "former": "the cluster from which the node's data was restored",
    "secret": "the secret of a join code, in hexadecimal",
    "cluster_of": "create no code, but let this node's cluster replace the present one",
    "queue": "the queue's name",
    "worker": "who you are, for operators: HOST:PID by convention",
    "error": "what went wrong; 1,000 characters of it are kept",
    "traceback": "where it went wrong; the last 4,000 bytes are kept",
    **{f"queue_{op}.start": "the `next` of the previous reply" for op in ("clear", "retry_all", "promote")},
    "watch.queue": "send no changes, but `free` when you should take an item",
    "watch.key": "only this key, in the place of a prefix",
    "history.key": "only this key, in the place of a prefix",
    "lease_list.key": "only the lease of this key",
    "transfer.to": "the new leader's name or id; by default the leader chooses",
    "register.name": "the node's name",
    "join.key": "the node's public key, in hexadecimal",
    "bootstrap.cluster": "the id that the node proposes for the cluster",
    **dict.fromkeys(("user_add.name", "user_allow.name", "user_remove.name"), "the user's name"),
    **dict.fromkeys(("register.id", "unregister.id", "bootstrap.id", "join.id"), "the node's id"),
}
"""The fields whose value is always a string. So `get 5` reads the key "5"."""

_JSON: Final = {
    "value": "any JSON value",
    "if": 'a condition like {"rev":12} or {"exists":false}, or a list of them',
    "lease": "the number that lease_grant answered",
    "ttl": "the key expires after this many seconds",
    "keep_ttl": "true: a key that exists keeps its end; `ttl` is for a new one",
    "by": "the integer to add; 1 by default",
    "rev": "read the data as it was at this revision",
    "brief": "true: tell the key's age, and send only the start of a long value",
    "max_lag": "fail if a stale read may be older than this many seconds",
    "limit": "at most this many; 1,000 by default, up to 10,000",
    "reverse": "true: the last one comes first",
    "keys_only": "true: leave out the values",
    "from": "the first revision",
    "to": "the last revision",
    "previous": "true: also show what each change replaced",
    "ops": "a list of puts and deletes",
    "then": "the operations to run if all conditions hold",
    "else": "the operations to run otherwise",
    "allow": 'a right for each prefix: "r", "rw", or "" for none',
    "heartbeats": "true: a node sends heartbeats while you wait for a reply",
    "copy": "a random number that names the copy",
    "offset": "the first byte of the chunk",
    "done": "true: delete the copy, and record the backup",
    "revs": "with `after`: the revisions to trace",
    "isolated": "true or false: begin or end an isolation without a time limit",
    "removed": "the nodes and machines that were removed from the cluster",
    "secured": "true: the cluster refuses unencrypted connections",
    "expect": "how many nodes must register first",
    "uses": "how many nodes may join with the code; 1 by default",
    "host": "the name of the node's host",
    "hosts": "the names and addresses for the certificate",
    "values": "a list of items, in the place of `value`",
    "priority": "0 to 255, and lower ones come first; 100 by default",
    "delay": "nobody gets the item for this many seconds",
    "attempts_max": "set the item aside once this many attempts have failed",
    "backoff": "seconds to wait after a first failure; each next one doubles it",
    "number": "the item's number",
    "upto": "only the items up to this number; by default, the newest",
    "queue_promote.number": "only this item; by default, all delayed ones",
    "put.lease": "delete the key when this lease ends",
    "incr.ttl": "if this creates the key, it expires after this many seconds",
    "txn.if": 'a condition like {"key":"a","rev":12}, or a list of them',
    "history.limit": "about this many changes; 100 by default, up to 1,000",
    "lease_grant.ttl": "the lease ends after this many seconds without a keep-alive",
    "lease_list.lease": "only this lease, with its keys",
    "lease_list.from": "the lowest lease to list",
    "log.from": "the first index; by default the latest entries are listed",
    "log.limit": "at most this many; 100 by default, up to 10,000",
    "trace.rev": "open no stream, but trace this write in those that are open",
    "trace.after": "open no stream, but list this node's events after this number",
    # The fields that are common to many operations.
    "id": "any JSON value, which the reply repeats",
    "timeout": "how many seconds the server may take; 5 by default",
    "forward": "false: fail instead of asking the leader",
    "deadline": "on a write: it must begin by this reading of the node's clock",
    "timeout_max": "on a write: a leader may extend `timeout` up to this",
    "after": "on a write in a session: [CLIENT,SEQ] of the write that comes first",
    "client": "the number that session_open answered",
    "seq": "with `client`: the write's number, so that it is applied only once",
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
