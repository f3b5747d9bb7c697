"""The Python client.

`aio_*.py` is the client for asyncio, written by hand. `tools/blocking_client.py` generates the blocking client from it:
`aio_leases.py` becomes `leases.py`. Read the first, and change only that. Begin with aio_client.py, aio_operations.py
and aio_recipes.py.

Connections and threads differ too much, so `connections.py` and `runtime.py` are written by hand beside their aio_
twins. retry.py decides for both which node to ask and what to repeat, and connecting.py whether a new connection may be
used.

The way of `db.lock("printer").acquire()`:

- aio_recipes.py: `Semaphore._join` puts a key with a lease, and waits until it is the first one.
- aio_operations.py: `Operations._ask` sends each request for that, and reads the reply.
- retry.py: `Call.run` chooses the node, and asks another one if need be.
- aio_connections.py: `Connections._exchange` sends the bytes.

Programs may import from this package what `ddb` offers, and the names in `__all__`. Each is loaded when it is first
used, so that a tool that needs one module of the client does not pay for all.
"""

# ruff: noqa: F405

import importlib
from typing import TYPE_CHECKING, Any

__all__ = [
    "TIMEOUT_S", "Change", "Client", "Condition", "Conditions", "Consistency", "DeleteResult", "Event", "HistoryPage",
    "IncrResult", "Item", "LeaseInfo", "MemberInfo", "PutResult", "ScanResult", "State", "TxnResult", "connect",
    "next_page",
]  # fmt: skip

if TYPE_CHECKING:
    from ddb.client.api import *  # noqa: F403
    from ddb.client.client import TIMEOUT_S
    from ddb.client.requests import Conditions, Consistency, next_page
    from ddb.client.servers import State
else:
    _MODULES = {
        "TIMEOUT_S": "client",
        "Conditions": "requests",
        "Consistency": "requests",
        "next_page": "requests",
        "State": "servers",
    }

    def __getattr__(name: str) -> Any:
        if name in __all__ or name[0].isupper():  # any other one is a module that is being imported
            return getattr(importlib.import_module(f"ddb.client.{_MODULES.get(name, 'api')}"), name)
        raise AttributeError(f"module 'ddb.client' has no attribute {name!r}")

    def __dir__() -> set[str]:
        return {*globals(), *__all__, *importlib.import_module("ddb.client.api").__all__}
