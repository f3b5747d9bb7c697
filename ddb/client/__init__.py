"""The Python client.

- aio/: the client for asyncio, written by hand. Begin there.
- generated/: the blocking client, which is the same files without `await`. Never edit them.
- transport/: failover and connections.
- runtime/: background work, with threads for the blocking client and tasks for asyncio.
- replicated/: a program's own class as a state machine.
- bare.py: a client for raw requests alone, which lets short commands start fast.

Both clients share the files in this folder. For example, `db.lock("printer").acquire()` takes this path:

- aio/locks/locks.py: `Semaphore._join` puts a key with a lease, and waits until it is the lock's oldest key.
- aio/core.py: `Core.call` asks for the lease, as it sends most requests. aio/recipe_support.py puts the key.
- transport/failover.py: `Call.run` chooses the node, and asks another one if that fails.
- transport/aio_connections.py: `Connections._exchange` sends the bytes.

The release is a third request: `end_all` in aio/leases.py revokes the lease.

Programs may import from this package what `ddb` offers, and the names in `__all__`. Each is loaded on first use, so
that a tool that needs one module of the client does not pay for all.
"""

# ruff: noqa: F405

import importlib
from typing import TYPE_CHECKING, Any

__all__ = [
    "TIMEOUT_S",
    "Change",
    "Client",
    "Condition",
    "Conditions",
    "Consistency",
    "DeleteResult",
    "Event",
    "HistoryPage",
    "IncrResult",
    "Item",
    "LeaseInfo",
    "MemberInfo",
    "PutResult",
    "ScanResult",
    "State",
    "TxnResult",
    "connect",
    "next_page",
]

if TYPE_CHECKING:
    from ddb.client.generated.api import *  # noqa: F403
    from ddb.client.generated.client import TIMEOUT_S
    from ddb.client.requests import Conditions, Consistency, next_page
    from ddb.client.transport.servers import State
else:
    _MODULES = {
        "TIMEOUT_S": "generated.client",
        "Conditions": "requests",
        "Consistency": "requests",
        "next_page": "requests",
        "State": "transport.servers",
    }
    """Where to find the exported names that generated/api.py does not define."""

    def __getattr__(name: str) -> Any:
        # Load constants and classes on demand. Any other name is a submodule, which Python imports by itself after the
        # AttributeError.
        if name in __all__ or name[0].isupper():
            return getattr(importlib.import_module(f"ddb.client.{_MODULES.get(name, 'generated.api')}"), name)
        raise AttributeError(f"module 'ddb.client' has no attribute {name!r}")

    def __dir__() -> set[str]:
        return {*globals(), *__all__, *importlib.import_module("ddb.client.generated.api").__all__}
