"""Everything that a program can import from `ddb.aio`."""

from ddb.client.aio.client import Client, connect
from ddb.client.aio.leases import Lease
from ddb.client.aio.locks.barriers import Barrier, DoubleBarrier
from ddb.client.aio.locks.locks import Election, Lock, Party, ReadLock, Semaphore, WriteLock
from ddb.client.aio.pipelines import Later, Pipeline
from ddb.client.aio.queues.queues import Counter, Queue, Task
from ddb.client.aio.replicated.replicated import Replicated
from ddb.client.aio.sessions.sessions import Session
from ddb.client.aio.transactions import Attempt
from ddb.client.aio.views.view import View
from ddb.client.aio.watch import Watch
from ddb.client.recipe_keys import Leader
from ddb.client.replicated.user_class import Migration, command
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

__all__ = [
    "Attempt",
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
