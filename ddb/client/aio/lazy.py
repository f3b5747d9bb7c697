"""The parts of the client that many programs never use. Each is imported on first use (first_use.py)."""

from typing import TYPE_CHECKING

from ddb.client import first_use

if TYPE_CHECKING:
    from ddb.client.aio.barriers import Barrier, DoubleBarrier
    from ddb.client.aio.locks import Election, Lock, Party, ReadLock, Semaphore, WriteLock
    from ddb.client.aio.once import Once
    from ddb.client.aio.queues import Counter, Queue, Task
    from ddb.client.aio.replicated import Replicated
    from ddb.client.aio.transactions import Attempt, Attempts, Later, Pipeline
    from ddb.client.aio.view import View
    from ddb.client.recipe_keys import Leader
    from ddb.client.replicated.user_class import Migration, command
else:
    __getattr__ = first_use.importer(
        globals(),
        {
            "ddb.client.aio.barriers": "Barrier DoubleBarrier",
            "ddb.client.aio.locks": "Election Lock Party ReadLock Semaphore WriteLock",
            "ddb.client.aio.once": "Once",
            "ddb.client.aio.queues": "Counter Queue Task",
            "ddb.client.aio.replicated": "Replicated",
            "ddb.client.aio.transactions": "Attempt Attempts Later Pipeline",
            "ddb.client.aio.view": "View",
            "ddb.client.recipe_keys": "Leader",
            "ddb.client.replicated.user_class": "Migration command",
        },
    )

__all__ = [
    "Attempt",
    "Attempts",
    "Barrier",
    "Counter",
    "DoubleBarrier",
    "Election",
    "Later",
    "Leader",
    "Lock",
    "Migration",
    "Once",
    "Party",
    "Pipeline",
    "Queue",
    "ReadLock",
    "Replicated",
    "Semaphore",
    "Task",
    "View",
    "WriteLock",
    "command",
]
