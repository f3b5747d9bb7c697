"""The operations of the protocol, each declared once with its properties (docs/protocol.md).

The server, the rights and the client all look an operation up here. A node refuses one that is not in `OPERATIONS`,
and a client never retries an unknown one. CONTRIBUTING.md shows how to add one.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

HEARTBEAT: Final = b'{"event":"heartbeat"}'
"""A node sends this, byte for byte, to a client that has asked for heartbeats and waits for a reply."""


class Action(enum.Enum):
    """The effect of an operation."""

    QUERY = enum.auto()  # it changes nothing that is replicated
    WRITE = enum.auto()  # it becomes a command in the log (state/commands.py)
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


def _write(who: Who, retry: Retry, ordering: Ordering = Ordering.WRITE, **more: bool) -> Operation:
    return Operation(Action.WRITE, who, retry, ordering, takes_user=True, **more)


def _read(who: Who, **more: bool) -> Operation:
    return Operation(Action.QUERY, who, Retry.HARMLESS, Ordering.READ, between_members=True, takes_user=True, **more)


def _query(who: Who, retry: Retry = Retry.HARMLESS, ordering: Ordering | None = None, **more: bool) -> Operation:
    return Operation(Action.QUERY, who, retry, ordering, **more)


def _administer() -> Operation:
    return Operation(Action.ADMINISTER, Who.ADMINISTRATORS, Retry.NEVER, between_members=True)


OPERATIONS: Final = {
    # keys
    "put": _write(Who.BY_KEYS, Retry.IN_SESSION),
    "delete": _write(Who.BY_KEYS, Retry.IN_SESSION, on_full_disk=True),
    "incr": _write(Who.BY_KEYS, Retry.IN_SESSION),
    "batch": _write(Who.BY_KEYS, Retry.IN_SESSION),
    "txn": _write(Who.BY_KEYS, Retry.IN_SESSION),
    "delete_range": _write(Who.BY_KEYS, Retry.IDEMPOTENT, Ordering.RANGE_DELETE, on_full_disk=True),
    "get": _read(Who.BY_KEYS),
    "scan": _read(Who.BY_KEYS),
    "count": _read(Who.BY_KEYS),
    "history": _read(Who.BY_KEYS),
    "watch": _query(Who.BY_KEYS, Retry.NEVER, takes_user=True),
    # sessions and leases
    "session_open": _write(Who.WRITERS, Retry.HARMLESS),
    "session_close": _write(Who.OWNER, Retry.HARMLESS, on_full_disk=True),
    "lease_grant": _write(Who.WRITERS, Retry.HARMLESS),
    "lease_revoke": _write(Who.OWNER, Retry.IDEMPOTENT, on_full_disk=True, urgent=True),
    "lease_keepalive": _read(Who.OWNER, urgent=True),
    "lease_list": _read(Who.OWNER),
    # users
    "auth": _query(Who.ANYONE, Retry.NEVER, without_leader=True),
    "authority": _query(Who.USERS),
    "user_add": _write(Who.ADMINISTRATORS, Retry.IDEMPOTENT),
    "user_allow": _write(Who.ADMINISTRATORS, Retry.IDEMPOTENT, on_full_disk=True),
    "user_remove": _write(Who.ADMINISTRATORS, Retry.NEVER, on_full_disk=True),
    "user_list": _query(Who.ADMINISTRATORS, ordering=Ordering.READ),
    # the node that is asked
    "ping": _query(Who.USERS, local=True, between_members=True),
    "ready": _query(Who.ANYONE, Retry.NEVER),
    "status": _query(Who.USERS, local=True, takes_user=True, without_leader=True),
    "metrics": _query(Who.MONITORS, Retry.NEVER, without_leader=True),
    "log": _query(Who.ADMINISTRATORS, local=True),
    "snapshot": _query(Who.ADMINISTRATORS, local=True),
    "backup": _query(Who.ADMINISTRATORS, local=True),
    # the cluster
    "peer": _query(Who.ANYONE, Retry.NEVER),  # members show a certificate instead of credentials
    "members": _query(Who.USERS, between_members=True),
    "member_remove": _administer(),
    "member_promote": _administer(),
    "transfer": _administer(),
    "secure": _administer(),
    "upgrade": _administer(),
    # the live page
    "trace": _query(Who.ADMINISTRATORS, Retry.NEVER, between_members=True, takes_user=True),
    "health": _query(Who.ADMINISTRATORS, Retry.NEVER, between_members=True),
    "fault": _query(Who.ADMINISTRATORS, Retry.NEVER, between_members=True),
}
"""The operations of a node."""

_OF_THE_REGISTRY: Final = {"nodes": _query(Who.USERS, local=True)}
_UNKNOWN: Final = Operation(Action.ADMINISTER, Who.ADMINISTRATORS, Retry.NEVER)


def properties(op: object) -> Operation:
    """Look up `op` for a client, also among the registry's operations. An unknown one, which a node of a later version
    may know, gets the most cautious properties: it is never retried."""
    if not isinstance(op, str):
        return _UNKNOWN
    return OPERATIONS.get(op) or _OF_THE_REGISTRY.get(op, _UNKNOWN)
