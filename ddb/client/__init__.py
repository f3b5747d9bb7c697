"""The Python client.

- aio/: the client for asyncio, written by hand. Begin there.
- generated/: the blocking client, which is the same files without `await`. Never edit them.
- transport/: failover and connections.
- runtime/: background work, with threads for the blocking client and tasks for asyncio.
- replicated/: a program's own class as a state machine.
- bare.py: a client for raw requests alone, which lets short commands start fast.

Both clients share the files in this folder. For example, `db.lock("printer").acquire()` takes this path:

- aio/locks.py: `Semaphore._join` puts a key with a lease, and waits until it is the lock's oldest key.
- aio/core.py: `Core.call` asks for the lease, as it sends most requests. `Core._call_outside_sessions` puts the key.
- transport/failover.py: `Call.run` chooses the node, and asks another one if that fails.
- transport/aio_connections.py: `Connections._exchange` sends the bytes.

The release is a third request: `end_all` in aio/leases.py revokes the lease.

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

    _ALIASES = {
        f"ddb.client.{name}": f"ddb.client.generated.{name}"
        for name in (
            "api",
            "barriers",
            "client",
            "leases",
            "operations",
            "queues",
            "sessions",
            "transactions",
            "watch",
        )
    }
    """Old module names, such as `ddb.client.watch`, and the modules that they stand for. Programs written for earlier
    releases still import them."""
    _ALIASES["ddb.client.recipes"] = "ddb.client.generated.locks"

    class _AliasImporter:
        """Makes each of `_ALIASES` a second name of the same module, so that no class exists twice."""

        def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
            return ModuleSpec(name, self) if name in _ALIASES else None

        def create_module(self, spec: ModuleSpec) -> ModuleType:
            module = importlib.import_module(_ALIASES[spec.name])
            spec.loader_state = module.__spec__
            return module

        def exec_module(self, module: ModuleType) -> None:
            # The import system has overwritten the module's `__spec__` with the alias's. Restore the original.
            module.__spec__ = module.__spec__.loader_state

    sys.meta_path.append(_AliasImporter())

    def __getattr__(name: str) -> Any:
        if f"ddb.client.{name}" in _ALIASES:
            return importlib.import_module(f"ddb.client.{name}")
        # Load constants and classes on demand. Any other name is a submodule, which Python imports by itself after the
        # AttributeError.
        if name in __all__ or name[0].isupper():
            return getattr(importlib.import_module(f"ddb.client.{_MODULES.get(name, 'generated.api')}"), name)
        raise AttributeError(f"module 'ddb.client' has no attribute {name!r}")

    def __dir__() -> set[str]:
        return {*globals(), *__all__, *importlib.import_module("ddb.client.generated.api").__all__}
