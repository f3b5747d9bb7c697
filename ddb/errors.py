"""Exceptions raised by ddb.

Every user-facing failure is a `DdbError`, whose message is shown unchanged. Unless the error is `definite`, a failed
write is safe to retry only in a session.
"""

from __future__ import annotations

from typing import Any, ClassVar


class DdbError(Exception):
    """The base class for ddb errors."""

    code: ClassVar[str] = "internal"  #: The error code, as sent in the reply's `error` field.
    definite: bool = True  #: True if the write was not applied and never will be.
    retry: ClassVar[bool] = False  #: True if the error is transient, so a retry may succeed.
    exit_code: ClassVar[int] = 1  #: The exit status of the CLI.

    def __init__(self, message: str, **fields: Any) -> None:
        super().__init__(message)
        self.message = message  #: The human-readable message.
        self.fields = fields  #: Any additional fields in the error reply.


class BadFrame(DdbError):
    """The server received an invalid frame. It closes the connection after replying."""

    code = "bad_frame"


class BadRequest(DdbError):
    """A request or call is invalid, for example because of a bad argument or a value of the wrong type."""

    code = "bad_request"
    exit_code = 2


class TooLarge(DdbError):
    """A key, value, request or transaction exceeds its size limit."""

    code = "too_large"
    exit_code = 2


class NoLeader(DdbError):
    """The node could not find or confirm a leader in time. The request was not executed."""

    code = "no_leader"
    retry = True
    exit_code = 5


class NotLeader(DdbError):
    """The request requires the leader, but the client disabled forwarding. The `leader` field contains its address."""

    code = "not_leader"
    retry = True
    exit_code = 5


class Timeout(DdbError, TimeoutError):
    """The request timed out. A write may have been applied, or may still be applied later."""

    code = "timeout"
    definite = False
    exit_code = 6


class Overloaded(DdbError):
    """The server is too busy, for example because a queue is full. The request was not executed."""

    code = "overloaded"
    retry = True


class ReadOnly(DdbError):
    """A disk is full, or a file can't be written for another reason. Reads still work."""

    code = "read_only"


class Compacted(DdbError):
    """The requested revision has been compacted. The `oldest` field contains the oldest available revision."""

    code = "compacted"


class SessionExpired(DdbError):
    """The session has expired, so the cluster can't tell whether this write was already applied."""

    code = "session_expired"


class WrongCluster(DdbError):
    """The request came from a node in a different cluster."""

    code = "wrong_cluster"


class Outdated(DdbError):
    """A member restarted with older data than it had acknowledged, for example from a backup.

    The `start` field identifies a later run of that node that is missing from its data.
    """

    code = "outdated"


class IdentityInUse(DdbError):
    """Two running nodes have the same identity because a data directory was copied."""

    code = "identity_in_use"


class Unauthorized(DdbError):
    """The client's credentials are missing or invalid."""

    code = "unauthorized"


class Forbidden(DdbError):
    """The user lacks permission for this key or operation."""

    code = "forbidden"


class ShuttingDown(DdbError):
    """The node is unavailable, for example because it is shutting down or its disk has stalled. Try another node."""

    code = "shutting_down"
    retry = True
    exit_code = 5


class Internal(DdbError):
    """The server hit a bug. Use the reference in the message to find the traceback in the server's log."""

    code = "internal"
    definite = False


class Unreachable(DdbError, ConnectionError):
    """The client could not reach any server that could handle the request. Nothing was written."""

    code = "unreachable"
    retry = True
    exit_code = 5


class OutcomeUnknown(Timeout):
    """The connection failed or timed out after a write was sent. The write may or may not have been applied."""

    code = "outcome_unknown"


class SessionLost(SessionExpired):
    """The session expired while a write was in flight. The write may or may not have been applied."""

    definite = False
    exit_code = 6


class Conflict(DdbError):
    """A transaction conflicted on every attempt until it timed out. Nothing was written."""

    code = "conflict"


class NotInTime(DdbError, TimeoutError):
    """Timed out waiting for a lock, queue item or barrier."""

    code = "not_in_time"
    exit_code = 4


class LockLost(DdbError):
    """A lock, claim or lease has expired or was deleted, so another client may have taken over."""

    code = "lock_lost"


class WrongVersion(DdbError):
    """The class's version differs from that of the stored replicated object. The method was not called."""

    code = "wrong_version"


class Diverged(DdbError):
    """The local copy of a replicated object differs from the stored state. The method was not called."""

    code = "diverged"


class ResultLost(DdbError):
    """A call on a replicated object was applied, but its result is unavailable. Don't retry the call."""

    code = "result_lost"
    definite = False
    exit_code = 6


class StartupError(DdbError):
    """A server failed to start, for example because its port or data directory is in use or its settings are
    invalid."""

    code = "startup"


class CorruptLog(StartupError):
    """A record in the middle of the log is corrupt, which a crash can't cause. `file` and `offset` give its
    location."""

    code = "corrupt_log"


class CorruptStore(StartupError):
    """The snapshot file is corrupt (for example, it has a bad checksum) or does not match the log."""

    code = "corrupt_store"


class InvariantError(AssertionError):
    """An invariant was violated because of a bug or faulty memory. The process exits."""


class Fatal(Exception):
    """The process can't continue. The event loop does not catch this, so it propagates from `Loop.run`."""


class Removed(Fatal):
    """An administrator has removed this node, or a new cluster has replaced its cluster. Restarting it won't help."""


class Superseded(Fatal):
    """The cluster has moved on without this node's data. The process sets the data aside and restarts as a new
    member."""


BY_CODE: dict[str, type[DdbError]] = {cls.code: cls for cls in DdbError.__subclasses__()}
"""The exception class for each `error` code in a reply."""


def invariant(condition: object, rule: str) -> None:
    """Raise `InvariantError` with the message `rule` if `condition` is false, even under `python -O`."""
    if not condition:
        raise InvariantError(rule)
