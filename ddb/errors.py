"""The errors of ddb.

Every failure that a user may meet is a `DdbError`. Its message says what to do, and is shown to people as it is. Its
class says:

- `code`: the word in the reply's `error` field (docs/protocol.md), for programs.
- `definite`: whether a write that got this error surely did not happen and never will. Only then, or in a session, is
  it safe to send the write again.
- `retry`: whether the same request may soon succeed.
- `exit_code`: how the command line ends.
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
    """What came is no frame. The connection is closed after the reply."""

    code = "bad_frame"


class BadRequest(DdbError):
    """Not JSON, not an object, an unknown op, or a field that is missing or of the wrong type."""

    code = "bad_request"
    exit_code = 2


class TooLarge(DdbError):
    """A key, a value, a request or a transaction over its limit."""

    code = "too_large"
    exit_code = 2


class NoLeader(DdbError):
    """The node knows no leader now; nothing was proposed."""

    code = "no_leader"
    retry = True
    exit_code = 5


class NotLeader(DdbError):
    """The request needs the leader and asked not to be forwarded; `leader` is the leader's address."""

    code = "not_leader"
    retry = True
    exit_code = 5


class Timeout(DdbError, TimeoutError):
    """The outcome was not known in time. A write may have happened, or may still happen."""

    code = "timeout"
    definite = False
    exit_code = 6


class Overloaded(DdbError):
    """A queue is full, and nothing was done."""

    code = "overloaded"
    retry = True


class ReadOnly(DdbError):
    """The disk is full. Reads still work."""

    code = "read_only"


class Compacted(DdbError):
    """The revision is not kept any more. `oldest` is the first one that is."""

    code = "compacted"


class SessionExpired(DdbError):
    """The session was forgotten, so nobody knows whether the write is a repetition."""

    code = "session_expired"


class WrongCluster(DdbError):
    """A peer of another cluster."""

    code = "wrong_cluster"


class Outdated(DdbError):
    """A member's data is older than what it acknowledged; `start` is the start of it that the data knows nothing of."""

    code = "outdated"


class IdentityInUse(DdbError):
    """Two nodes run with the identity of one member: a data directory was copied."""

    code = "identity_in_use"


class Unauthorized(DdbError):
    """No valid credentials."""

    code = "unauthorized"


class Forbidden(DdbError):
    """Not allowed for this key or operation."""

    code = "forbidden"


class ShuttingDown(DdbError):
    """The node is leaving; ask another."""

    code = "shutting_down"
    retry = True
    exit_code = 5


class Internal(DdbError):
    """A bug; the message repeats the reference under which it was logged."""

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
    """The session was forgotten while a write of it was on its way. That write may have happened."""

    definite = False
    exit_code = 6


class Conflict(DdbError):
    """Other writes made the transaction start again until its time was up. It did nothing."""

    code = "conflict"


class NotInTime(DdbError, TimeoutError):
    """A lock, an item of a queue or the end of a barrier did not come in time."""

    code = "not_in_time"
    exit_code = 4


class LockLost(DdbError):
    """The lease of a lock ran out, so somebody else may have the lock."""

    code = "lock_lost"


class WrongVersion(DdbError):
    """A replicated object has another version than the program's class. Nothing was called."""

    code = "wrong_version"


class Diverged(DdbError):
    """A program's copy of a replicated object differs from the stored one. Nothing was called."""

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
    """The log is damaged before valid records; `file` and `offset` say where."""

    code = "corrupt_log"


class CorruptStore(StartupError):
    """The snapshot file is damaged: a checksum is wrong."""

    code = "corrupt_store"


class InvariantError(AssertionError):
    """An invariant does not hold, because of a bug or bad memory. The process ends."""


class Fatal(Exception):
    """The process can't go on. If a handler raises this, it comes out of `Loop.run`."""


class Removed(Fatal):
    """A person removed this node from its cluster, so it does not help to start it again."""


class Superseded(Fatal):
    """The cluster goes on without the data of this node. The process sets it aside, and starts again as a new
    member."""


BY_CODE: dict[str, type[DdbError]] = {cls.code: cls for cls in DdbError.__subclasses__()}
"""The client raises these for the `error` in a reply."""


def invariant(condition: object, rule: str) -> None:
    """Raise InvariantError with the `rule` if `condition` does not hold, also under `python -O`."""
    if not condition:
        raise InvariantError(rule)
