"""The operations of the protocol, each declared once with its properties, its fields and its summary.

The server, the rights and the client all look an operation up here. So do the words that a person types (words.py),
`help` (help.py), the check for typos (unknown_fields.py), and docs/reference.md. A node refuses one that is not in
`OPERATIONS`, and a client never retries an unknown one. CONTRIBUTING.md shows how to add one.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from typing import Any, Final

HEARTBEAT: Final = b'{"event":"heartbeat"}'
"""A node sends this, byte for byte, to a client that has asked for heartbeats and waits for a reply."""

COMMON_FIELDS: Final = ("id", "timeout", "forward", "deadline", "timeout_max")
"""Any request may have these fields, besides `op` and those of its operation."""
SESSION_FIELDS: Final = ("client", "seq")
"""A write has these fields if it shall be applied exactly once."""
ORDER_FIELDS: Final = ("after",)
"""A write in a session has these fields if it must not overtake another one."""


class Action(enum.Enum):
    """The effect of an operation."""

    QUERY = enum.auto()  # it changes nothing that is replicated
    WRITE = enum.auto()  # it becomes a command in the log (commands.py)
    ADMINISTER = enum.auto()  # the leader changes the configuration, or transfers the leadership


class Who(enum.Enum):
    """The clients that may ask for an operation in a secured cluster. Administrators may ask for every operation."""

    ANYONE = enum.auto()  # also without credentials
    USERS = enum.auto()
    BY_KEYS = enum.auto()  # users with a right to each key that it touches (state/rights.py)
    WRITERS = enum.auto()  # users who may write some key
    OWNER = enum.auto()  # the user whose session or lease it is
    MONITORS = enum.auto()  # users with the right `metrics`
    ADMINISTRATORS = enum.auto()


class Retry(enum.Enum):
    """Whether a client may send an operation again when it does not know whether it was done."""

    HARMLESS = enum.auto()  # yes: it changes nothing, or only creates something that expires unused
    IDEMPOTENT = enum.auto()  # yes: doing it twice has the same effect as doing it once
    IN_SESSION = enum.auto()  # only with the `client` and `seq` of a session
    NEVER = enum.auto()


class Ordering(enum.Enum):
    """Requests on one connection run concurrently only if they have the same ordering. A request with another one waits
    for their replies, so a `get` after a `put` sees the new value (net/request_order.py)."""

    READ = enum.auto()
    WRITE = enum.auto()
    RANGE_DELETE = enum.auto()  # takes many steps, and later writes must not come between them


@dataclass(frozen=True, slots=True)
class Operation:
    """The properties of one operation."""

    action: Action
    who: Who
    retry: Retry
    ordering: Ordering | None = None
    """With None, the request begins at once, without waiting for earlier requests on its connection."""
    between_members: bool = False
    """A member may forward the request to another one, usually because only the leader can answer it."""
    takes_user: bool = False
    """The handler gets the id of the requesting user, as the argument `user`. For `BY_KEYS` and `OWNER`, only the
    handler can check the rights."""
    local: bool = False
    """The request is about the very server that is asked, so a client does not send it to the leader instead."""
    without_leader: bool = False
    """A node checks the client's token without waiting for a leader to be elected. Otherwise a healthy node would look
    dead for as long as the cluster has no leader."""
    urgent: bool = False
    """A client does not queue the request behind others, because a delay could let a lock expire or stay held."""
    on_full_disk: bool = False
    """The write only removes data or changes rights, so it is accepted when the disks are too full for other writes."""
    summary: str = ""
    """One sentence that describes the operation. `help` does not show an operation without one."""
    fields: tuple[str, ...] = ()
    """The operation's own fields. fields.py says what each one means."""
    required: tuple[str, ...] = ()
    positional: tuple[str, ...] = ()
    """In words, the values of these fields follow the operation's name, in this order."""
    example: str = ""
    """The words that follow the operation's name in its example."""

    def described(self, summary: str, fields: str = "", example: str = "") -> Operation:
        """Return this operation with its description. `fields` is a list like "KEY VALUE ttl?". A name in capitals is
        positional, and a question mark makes a field optional."""
        marked = {word.rstrip("?").lower(): word for word in fields.split()}
        return replace(
            self,
            summary=summary,
            fields=tuple(marked),
            required=tuple(name for name, word in marked.items() if not word.endswith("?")),
            positional=tuple(name for name, word in marked.items() if word.isupper()),
            example=example,
        )

    @property
    def known_fields(self) -> frozenset[str]:
        """All fields that a request for this operation may have."""
        in_session = SESSION_FIELDS if self.action is Action.WRITE else ()
        in_order = ORDER_FIELDS if in_session and self.ordering is not Ordering.RANGE_DELETE else ()
        return frozenset(("op", *self.fields, *COMMON_FIELDS, *in_session, *in_order))


def _write(who: Who, retry: Retry, ordering: Ordering = Ordering.WRITE, **more: Any) -> Operation:
    return Operation(Action.WRITE, who, retry, ordering, takes_user=True, **more)


def _read(who: Who, **more: Any) -> Operation:
    return Operation(Action.QUERY, who, Retry.HARMLESS, Ordering.READ, between_members=True, takes_user=True, **more)


def _query(who: Who, retry: Retry = Retry.HARMLESS, ordering: Ordering | None = None, **more: Any) -> Operation:
    return Operation(Action.QUERY, who, retry, ordering, **more)


def _administer() -> Operation:
    return Operation(Action.ADMINISTER, Who.ADMINISTRATORS, Retry.NEVER, between_members=True)


_KEYS: Final = {
    "put": _write(Who.BY_KEYS, Retry.IN_SESSION).described(
        "Set a key to a value.", "KEY VALUE if? lease? ttl? keep_ttl?", 'city "New York"'
    ),
    "get": _read(Who.BY_KEYS).described("Read a key.", "KEY rev? brief? read? max_lag?", "city"),
    "delete": _write(Who.BY_KEYS, Retry.IN_SESSION, on_full_disk=True).described(
        "Delete a key. Text alias: `del`.", "KEY if?", "city"
    ),
    "incr": _write(Who.BY_KEYS, Retry.IN_SESSION).described("Increment an integer value.", "KEY BY? ttl?", "visits 5"),
    "scan": _read(Who.BY_KEYS).described(
        "List a range of keys with their values.",
        "PREFIX? start? end? limit? reverse? keys_only? columns? rev? read? max_lag?",
        "user/ limit=10",
    ),
    "count": _read(Who.BY_KEYS).described(
        "Count the keys in a range.", "PREFIX? start? end? rev? read? max_lag?", "user/"
    ),
    "watch": _query(Who.BY_KEYS, Retry.NEVER, takes_user=True).described(
        "Stream changes until you disconnect.", "PREFIX? key? from? queue? keys_only?", "user/"
    ),
    "history": _read(Who.BY_KEYS).described(
        "List past changes.",
        "KEY? prefix? from? to? limit? reverse? previous? versions? gaps? completes? locate? read? max_lag?",
        "city",
    ),
}
_MANY_KEYS: Final = {
    "batch": _write(Who.BY_KEYS, Retry.IN_SESSION).described(
        "Apply several puts and deletes atomically.",
        "OPS",
        '[{"op":"put","key":"a","value":1},{"op":"delete","key":"b"}]',
    ),
    "txn": _write(Who.BY_KEYS, Retry.IN_SESSION).described(
        "Test conditions, then run one of two lists of operations.",
        "if? then? else?",
        'if={"key":"a","exists":false} then=[{"op":"put","key":"a","value":1}]',
    ),
    "delete_range": _write(Who.BY_KEYS, Retry.IDEMPOTENT, Ordering.RANGE_DELETE, on_full_disk=True).described(
        "Delete all keys in a range. Requires at least one field.", "prefix? start? end?", "prefix=example/"
    ),
}
_SESSIONS: Final = {
    "session_open": _write(Who.WRITERS, Retry.HARMLESS).described(
        "Open a session, in which each write is applied exactly once."
    ),
    "session_close": _write(Who.OWNER, Retry.HARMLESS, on_full_disk=True).described("Close a session.", "CLIENT", "11"),
}
_LEASES: Final = {
    "lease_grant": _write(Who.WRITERS, Retry.HARMLESS).described(
        "Create a lease. Its keys are deleted when it expires.", "TTL", "60"
    ),
    "lease_revoke": _write(Who.OWNER, Retry.IDEMPOTENT, on_full_disk=True, urgent=True).described(
        "Revoke a lease and delete its keys.", "LEASE", "15"
    ),
    "lease_keepalive": _read(Who.OWNER, urgent=True).described("Renew a lease.", "LEASE", "15"),
    "lease_list": _read(Who.OWNER).described("List all leases, or show one.", "LEASE? key? among? from? limit?"),
}
_QUEUES: Final = {
    "work_status": _read(Who.BY_KEYS).described(
        "Count the items in one queue, or all queue items and failed jobs.", "QUEUE? read? max_lag?", "mail"
    ),
    "queue_put": _write(Who.BY_KEYS, Retry.IN_SESSION).described(
        "Add an item to a queue.", "QUEUE VALUE? values? priority? delay?", 'mail "to Ada"'
    ),
    "queue_take": _write(Who.BY_KEYS, Retry.IN_SESSION).described(
        "Claim the next available item under a lease.",
        "QUEUE LEASE worker? attempts_max? backoff?",
        "mail 15 attempts_max=5",
    ),
    "queue_complete": _write(Who.BY_KEYS, Retry.IN_SESSION, on_full_disk=True).described(
        "Remove an item that you have claimed.", "QUEUE NUMBER LEASE", "mail 1 15"
    ),
    "queue_give_back": _write(Who.BY_KEYS, Retry.IDEMPOTENT, on_full_disk=True, urgent=True).described(
        "Release a claimed item and record a failed attempt.",
        "QUEUE NUMBER LEASE ERROR? traceback?",
        'mail 1 15 "no paper"',
    ),
    "queue_release": _write(Who.BY_KEYS, Retry.IDEMPOTENT, on_full_disk=True, urgent=True).described(
        "Release a lease's unstarted items without counting an attempt.", "QUEUE LEASE", "mail 15"
    ),
    "queue_get": _write(Who.BY_KEYS, Retry.IN_SESSION, on_full_disk=True).described(
        "Remove and return the next available item.", "QUEUE", "mail"
    ),
    "queue_retry": _write(Who.BY_KEYS, Retry.IN_SESSION).described("Requeue a failed item.", "QUEUE NUMBER", "mail 1"),
    "queue_retry_all": _write(Who.BY_KEYS, Retry.IN_SESSION).described(
        "Requeue all failed items. Repeat until `next` is null.", "QUEUE start? upto?", "mail"
    ),
    "queue_promote": _write(Who.BY_KEYS, Retry.IN_SESSION).described(
        "Make delayed items available now. Repeat until `next` is null.", "QUEUE NUMBER? start? upto?", "mail 1"
    ),
    "queue_drop": _write(Who.BY_KEYS, Retry.IN_SESSION, on_full_disk=True).described(
        "Remove an item, whatever its state.", "QUEUE NUMBER", "mail 1"
    ),
    "queue_clear": _write(Who.BY_KEYS, Retry.IN_SESSION, on_full_disk=True).described(
        "Remove all unclaimed items. Repeat until `next` is null.", "QUEUE start? upto?", "mail"
    ),
}
_USERS: Final = {
    "auth": _query(Who.ANYONE, Retry.NEVER, without_leader=True).described(
        "Authenticate this connection.", "TOKEN", "YOUR-TOKEN"
    ),
    "authority": _query(Who.USERS).described("Show the cluster's CA certificate."),
    "user_add": _write(Who.ADMINISTRATORS, Retry.IDEMPOTENT).described(
        "Add a user.", "NAME hash allow", 'ada hash=SHA-256-OF-THE-TOKEN allow={"jobs/":"rw"}'
    ),
    "user_allow": _write(Who.ADMINISTRATORS, Retry.IDEMPOTENT, on_full_disk=True).described(
        "Update a user's permissions.", "NAME allow", 'ada allow={"config/":"r"}'
    ),
    "user_remove": _write(Who.ADMINISTRATORS, Retry.NEVER, on_full_disk=True).described(
        "Remove a user.", "NAME", "ada"
    ),
    "user_list": _query(Who.ADMINISTRATORS, ordering=Ordering.READ).described("List users and their permissions."),
}
_THIS_NODE: Final = {
    "help": _query(Who.ANYONE, local=True).described("List the operations, or explain one.", "ABOUT?", "status"),
    "ping": _query(Who.USERS, local=True, between_members=True).described(
        "Show the node's name and clocks.", "heartbeats?"
    ),
    "ready": _query(Who.ANYONE, Retry.NEVER).described("Check that the node can serve linearizable reads."),
    "status": _query(Who.USERS, local=True, takes_user=True, without_leader=True).described(
        "Show the node's role, log state and warnings."
    ),
    "metrics": _query(Who.MONITORS, Retry.NEVER, takes_user=True, without_leader=True).described(
        "Show Prometheus metrics."
    ),
    "log": _query(Who.ADMINISTRATORS, local=True).described(
        "List entries in the node's replicated log.", "from? limit?", "limit=3"
    ),
    "scrub": _query(Who.ADMINISTRATORS, local=True).described("Check the node's on-disk snapshot for damage."),
    "snapshot": _query(Who.ADMINISTRATORS, local=True).described("Update the node's on-disk snapshot."),
    "purge": _query(Who.ADMINISTRATORS, local=True).described(
        "Erase the earlier values of keys from this node.", "KEY? prefix?", "password"
    ),
    "backup": _query(Who.ADMINISTRATORS, local=True).described(
        "Fetch one chunk of a backup.", "copy offset? done?", "copy=7"
    ),
}
_CLUSTER: Final = {
    "peer": _query(Who.ANYONE, Retry.NEVER),  # only for members, who show a certificate instead of credentials
    "members": _query(Who.USERS, between_members=True).described("List the members of the cluster."),
    "member_remove": _administer().described("Remove a member permanently.", "NAME", "n9"),
    "member_promote": _administer().described("Promote a learner to voter.", "NAME", "n9"),
    "transfer": _administer().described("Make another member the leader.", "TO?", "n2"),
    "secure": _administer().described("Refuse unencrypted connections from now on."),
    "upgrade": _administer().described("Enable this version's features and lock out older versions."),
}
_LIVE_PAGE: Final = {
    "trace": _query(
        Who.ADMINISTRATORS, Retry.NEVER, between_members=True, takes_user=True, without_leader=True
    ).described("Stream all members' messages and actions until you disconnect.", "rev? after? revs?"),
    "health": _query(Who.ADMINISTRATORS, Retry.NEVER, between_members=True, without_leader=True).described(
        "Show a member's latencies, disk and memory over the last hour.", "NAME? timeline?"
    ),
    "fault": _query(Who.ADMINISTRATORS, Retry.NEVER, between_members=True).described(
        "Inject a 30-second fault into a `ddb up` node.", "NAME DO? isolated?", "n2 isolate"
    ),
}

Topics = dict[str, dict[str, Operation]]

TOPICS: Final[Topics] = {
    "Keys": _KEYS,
    "Many keys": _MANY_KEYS,
    "Sessions": _SESSIONS,
    "Leases": _LEASES,
    "Queues": _QUEUES,
    "Users": _USERS,
    "This node": _THIS_NODE,
    "Cluster": _CLUSTER,
    "Dashboard": _LIVE_PAGE,
}
OPERATIONS: Final = {op: operation for topic in TOPICS.values() for op, operation in topic.items()}
"""The operations of a node."""

_UNKNOWN: Final = Operation(Action.ADMINISTER, Who.ADMINISTRATORS, Retry.NEVER)


def _at_registry() -> Operation:
    """The registry has no users, and checks who may ask by itself (discovery/secured_registry.py)."""
    return Operation(Action.QUERY, Who.ANYONE, Retry.NEVER)


REGISTRY_TOPICS: Final[Topics] = {
    "Registry": {
        "nodes": _query(Who.USERS, local=True).described("List the registered nodes."),
        "status": _at_registry().described("Show the registry's cluster and version."),
        "ping": _at_registry().described("Show the registry's time.", "heartbeats?"),
        "ready": _at_registry().described("Check that the registry is running."),
        "metrics": OPERATIONS["metrics"],
        "help": OPERATIONS["help"],
    },
    "For nodes": {
        "register": _at_registry().described(
            "Register a node or renew its registration.",
            "ID NAME ADDRESS cluster? removed? secured? holds? automatic?",
            "example n9 127.0.0.1:8059",
        ),
        "resolve": _at_registry().described(
            "Check whether the registry can resolve a node's host name.", "ID HOST", "example localhost"
        ),
        "unregister": _at_registry().described("Unregister a node.", "ID", "example"),
        "bootstrap": _at_registry().described(
            "Ask whether a node may create the cluster.", "ID CLUSTER expect?", "example proposed"
        ),
    },
    "Security": {
        "authority": OPERATIONS["authority"],
        "invite": _at_registry().described(
            "Create a join code (only over the registry's Unix socket).", "uses? cluster_of?", "uses=3"
        ),
        "join": _at_registry().described(
            "Exchange a join code for a certificate.",
            "id secret key hosts",
            'id=example secret=HEX key=HEX hosts=["10.0.0.2"]',
        ),
        "renew": _at_registry().described(
            "Add a member's new IP address to its certificate.", "ID IP", "example 10.0.0.9"
        ),
    },
}
REGISTRY_OPERATIONS: Final = {op: operation for topic in REGISTRY_TOPICS.values() for op, operation in topic.items()}
"""The operations of the registry."""


def properties(op: object) -> Operation:
    """Look up `op` for a client, also among the registry's operations. An unknown one, which a node of a later version
    may know, gets the most cautious properties: it is never retried."""
    if not isinstance(op, str):
        return _UNKNOWN
    return OPERATIONS.get(op) or REGISTRY_OPERATIONS.get(op, _UNKNOWN)
