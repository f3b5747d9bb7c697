"""Everything that a program can import from `ddb.aio`."""

# ruff: noqa: F405

from typing import TYPE_CHECKING

from ddb.client.aio import lazy
from ddb.client.aio.client import Client, connect
from ddb.client.aio.leases import Lease
from ddb.client.aio.sessions import Session
from ddb.client.aio.watch import Watch
from ddb.client.requests import Condition
from ddb.client.results import (
    Change,
    DeleteResult,
    Event,
    FailedItem,
    HistoryPage,
    IncrResult,
    Item,
    LeaseInfo,
    MemberInfo,
    PutResult,
    ScanResult,
    TxnResult,
)
from ddb.errors import (
    BadRequest,
    Compacted,
    Conflict,
    DdbError,
    Diverged,
    Forbidden,
    LockLost,
    NoLeader,
    NotInTime,
    OutcomeUnknown,
    Overloaded,
    ReadOnly,
    ResultLost,
    SessionExpired,
    SessionLost,
    Timeout,
    TooLarge,
    Unauthorized,
    Unreachable,
    WrongVersion,
)

if TYPE_CHECKING:
    from ddb.client.aio.lazy import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(lazy, name)


__all__ = [
    "Attempt",
    "Attempts",
    "BadRequest",
    "Barrier",
    "Change",
    "Client",
    "Compacted",
    "Condition",
    "Conflict",
    "Counter",
    "DdbError",
    "DeleteResult",
    "Diverged",
    "DoubleBarrier",
    "Election",
    "Event",
    "FailedItem",
    "Forbidden",
    "HistoryPage",
    "IncrResult",
    "Item",
    "Later",
    "Leader",
    "Lease",
    "LeaseInfo",
    "Lock",
    "LockLost",
    "MemberInfo",
    "Migration",
    "NoLeader",
    "NotInTime",
    "OutcomeUnknown",
    "Overloaded",
    "Party",
    "Pipeline",
    "PutResult",
    "Queue",
    "ReadLock",
    "ReadOnly",
    "Replicated",
    "ResultLost",
    "ScanResult",
    "Semaphore",
    "Session",
    "SessionExpired",
    "SessionLost",
    "Task",
    "Timeout",
    "TooLarge",
    "TxnResult",
    "Unauthorized",
    "Unreachable",
    "View",
    "Watch",
    "WriteLock",
    "WrongVersion",
    "command",
    "connect",
]
