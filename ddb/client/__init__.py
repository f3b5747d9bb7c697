"""The Python client.

Every file in this folder is written by hand. `aio_*.py` is the client for asyncio. `tools/blocking_client.py` turns it
into the blocking client in generated/: aio_leases.py becomes generated/leases.py. Never edit that folder.

A client is built in four layers, and each class extends the one before it:

- aio_operations.py: `Operations` builds requests and reads replies.
- aio_leases.py: `LeaseOwner` adds leases.
- aio_core.py: `Core` adds sessions (aio_sessions.py, aio_session_pool.py) and watches.
- aio_client.py: `Client` adds pipelines, transactions and recipes, which use only the layers below.

Connections and threads can't be generated, so connections.py and runtime.py are written by hand beside their aio_
twins. Both clients share the other files. For example, `db.lock("printer").acquire()` takes this path:

- aio_recipes.py: `Semaphore._join` puts a key with a lease, and waits until it is the first one.
- aio_core.py: `Core.call` sends each request, with a sequence number if it is a write in a session.
- retry.py: `Call.run` chooses the node, and asks another one if needed.
- aio_connections.py: `Connections._exchange` sends the bytes, after the handshake of a new connection (handshake.py).

Programs may import from this package what `ddb` offers, and the names in `__all__`. Each is loaded on first use, so
that a tool that needs one module of the client does not pay for all.
"""

# ruff: noqa: F405

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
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
    from ddb.client.servers import State
else:
    _MODULES = {
        "TIMEOUT_S": "generated.client",
        "Conditions": "requests",
        "Consistency": "requests",
        "next_page": "requests",
        "State": "servers",
    }
    """The modules of the names that generated/api.py lacks."""

    _ALIASES = {
        f"ddb.client.{name}": f"ddb.client.generated.{name}"
        for name in (
            "api",
            "barriers",
            "client",
            "leases",
            "operations",
            "queues",
            "recipes",
            "sessions",
            "transactions",
            "watch",
        )
    }
    """Programs import these modules without `generated`, because earlier releases had them in this folder."""

    class _AliasImporter:
        """Makes each of `_ALIASES` a second name of the same module, so that no class exists twice."""

        def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
            return ModuleSpec(name, self) if name in _ALIASES else None

        def create_module(self, spec: ModuleSpec) -> ModuleType:
            module = importlib.import_module(_ALIASES[spec.name])
            spec.loader_state = module.__spec__
            return module

        def exec_module(self, module: ModuleType) -> None:
            module.__spec__ = module.__spec__.loader_state  # Python has replaced it with that of the alias

    sys.meta_path.append(_AliasImporter())

    def __getattr__(name: str) -> Any:
        if f"ddb.client.{name}" in _ALIASES:
            return importlib.import_module(f"ddb.client.{name}")
        if name in __all__ or name[0].isupper():  # any other one is a module that is being imported
            return getattr(importlib.import_module(f"ddb.client.{_MODULES.get(name, 'generated.api')}"), name)
        raise AttributeError(f"module 'ddb.client' has no attribute {name!r}")

    def __dir__() -> set[str]:
        return {*globals(), *__all__, *importlib.import_module("ddb.client.generated.api").__all__}
