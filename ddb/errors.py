"""The errors of ddb.

Every failure that a user may meet is a `DdbError`. Its message says what to do, and is shown to people as it is. Its
class says:

- `code`: the word in the reply's `error` field (docs/protocol.md), for programs.
- `definite`: whether it is certain that a write with this error was not applied, and never will be. If not, it is safe
  to send the write again only in a session.
- `retry`: whether the same request may soon succeed.
- `exit_code`: the exit status of the `ddb` command.
"""

from __future__ import annotations

from typing import Any, ClassVar


class DdbError(Exception):
    """Any failure that ddb reports. `fields` go into the reply beside `error` and `message`."""

    code: ClassVar[str] = "internal"
    definite: bool = True
    retry: ClassVar[bool] = False
    exit_code: ClassVar[int] = 1

    def __init__(self, message: str, **fields: Any) -> None:
        super().__init__(message)
        self.message = message
        self.fields = fields


class BadFrame(DdbError):
    """The bytes that the server received are not a valid frame. It closes the connection after this reply."""

    code = "bad_frame"


class BadRequest(DdbError):
    """The request is invalid: it is not a JSON object, its `op` is unknown, or a field is missing or wrong."""

    code = "bad_request"
    exit_code = 2


class TooLarge(DdbError):
    """A key, a value, a request or a transaction over its limit."""

    code = "too_large"
    exit_code = 2


class NoLeader(DdbError):
    """The node knows no leader, or could not confirm one in time, so it did not carry out the request."""

    code = "no_leader"
    retry = True
    exit_code = 5


class NotLeader(DdbError):
    """Only the leader can serve this request, and the client forbade forwarding. `leader` has the leader's address."""

    code = "not_leader"
    retry = True
    exit_code = 5


class Timeout(DdbError, TimeoutError):
    """The outcome was not known in time. A write may have happened, or may still happen."""

    code = "timeout"
    definite = False
    exit_code = 6


class Overloaded(DdbError):
    """The server is too busy, for example because a queue is full. Nothing was done."""

    code = "overloaded"
    retry = True


class ReadOnly(DdbError):
    """A disk is full, or a file can't be written for another reason. Reads still work."""

    code = "read_only"


class Compacted(DdbError):
    """The requested revision is no longer in the history. The field `oldest` has the oldest one that still is."""

    code = "compacted"


class SessionExpired(DdbError):
    """The cluster has forgotten the session, so it can't tell whether this write was already applied."""

    code = "session_expired"


class WrongCluster(DdbError):
    """The request comes from a node of another cluster."""

    code = "wrong_cluster"


class Outdated(DdbError):
    """A member has come back with older data than it had acknowledged, for example from a backup.

    The field `start` identifies a later start of that node, of which its data has no record.
    """

    code = "outdated"


class IdentityInUse(DdbError):
    """Two nodes run with the identity of one member: a data directory was copied."""

    code = "identity_in_use"


class Unauthorized(DdbError):
    """The client has given no credentials, or invalid ones."""

    code = "unauthorized"


class Forbidden(DdbError):
    """The user has no right to this key or operation."""

    code = "forbidden"


class ShuttingDown(DdbError):
    """The node does not serve this request, for example because it is leaving or its disk has stalled. Ask another."""

    code = "shutting_down"
    retry = True
    exit_code = 5


class Internal(DdbError):
    """The server has hit a bug. The message has a reference by which to find the traceback in the server's log."""

    code = "internal"
    definite = False


class Unreachable(DdbError, ConnectionError):
    """The client could not connect to any server, so nothing was sent."""

    code = "unreachable"
    retry = True
    exit_code = 5


class OutcomeUnknown(Timeout):
    """The client's connection broke, or its time ran out, after it sent a write. The write may have happened."""

    code = "outcome_unknown"


class SessionLost(SessionExpired):
    """The cluster forgot the session while one of its writes was in flight. That write may have been applied."""

    definite = False
    exit_code = 6


class Conflict(DdbError):
    """A transaction conflicted with other writes on every attempt, until its time was up. It changed nothing."""

    code = "conflict"


class NotInTime(DdbError, TimeoutError):
    """A wait for a lock, a queue item or a barrier has timed out."""

    code = "not_in_time"
    exit_code = 4


class LockLost(DdbError):
    """The lease of a lock ran out, so somebody else may have the lock."""

    code = "lock_lost"


class WrongVersion(DdbError):
    """The program's class has another version than the stored replicated object. The method was not called."""

    code = "wrong_version"


class Diverged(DdbError):
    """This program's copy of a replicated object differs from the stored state. The method was not called."""

    code = "diverged"


class ResultLost(DdbError):
    """A call on a replicated object was done, but its result is not known. Don't repeat the call."""

    code = "result_lost"
    definite = False
    exit_code = 6


class StartupError(DdbError):
    """A server can't start: a busy port, a data directory in use, settings that don't fit."""

    code = "startup"


class CorruptLog(StartupError):
    """A record in the middle of the log is damaged, which a crash can't explain. `file` and `offset` say where."""

    code = "corrupt_log"


class CorruptStore(StartupError):
    """The snapshot file is damaged, for example because a checksum is wrong, or it does not fit the log."""

    code = "corrupt_store"


class InvariantError(AssertionError):
    """An invariant does not hold, because of a bug or bad memory. The process ends."""


class Fatal(Exception):
    """The process can't continue. The event loop does not catch this, so it propagates from `Loop.run`."""


class Removed(Fatal):
    """An administrator has removed this node, or a new cluster has replaced its cluster. Restarting it won't help."""


class Superseded(Fatal):
    """The cluster has moved on without this node's data. The process sets the data aside, and restarts as a new
    member."""


BY_CODE: dict[str, type[DdbError]] = {cls.code: cls for cls in DdbError.__subclasses__()}
"""The exception class for each `error` code in a reply."""


def invariant(condition: object, rule: str) -> None:
    """Raise InvariantError with the `rule` if `condition` does not hold, also under `python -O`."""
    if not condition:
        raise InvariantError(rule)
