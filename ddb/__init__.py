"""ddb: a replicated key/value database in pure standard-library Python.

Example::

    import ddb

    with ddb.connect("127.0.0.1:8050") as db:
        db.put("city", "Oslo")

To read how the database works, begin with election.py, raft.py, replication.py, replica/reads.py and
replica/replica.py. The whole order is in docs/architecture.md.

local/embedded.py has `start_node` and `start_registry`, and client/generated/api.py lists what else is in `ddb`.
Both are loaded on first use, because every server and tool imports this package.
"""

import sys

# Every way of starting ddb runs this file first. So check the version here, and keep the file free of syntax that an
# older Python can't parse.
if sys.version_info < (3, 15):
    sys.exit("ddb needs Python 3.15 or later; this is Python %d.%d." % sys.version_info[:2])

import importlib
from typing import TYPE_CHECKING, Any

from ddb.util.version import __version__ as __version__

if TYPE_CHECKING:
    from ddb import aio as aio
    from ddb import client as client
    from ddb import errors as errors
    from ddb import testing as testing
    from ddb.client.generated.api import *  # noqa: F403
    from ddb.errors import StartupError as StartupError
    from ddb.local.embedded import NodeProcess as NodeProcess
    from ddb.local.embedded import RegistryProcess as RegistryProcess
    from ddb.local.embedded import start_node as start_node
    from ddb.local.embedded import start_registry as start_registry
else:
    _SERVER_EXPORTS = dict.fromkeys(
        ("start_node", "NodeProcess", "start_registry", "RegistryProcess"), "ddb.local.embedded"
    )
    _SERVER_EXPORTS["StartupError"] = "ddb.errors"

    def __getattr__(name: str) -> Any:
        if name == "aio":
            return importlib.import_module("ddb.aio")  # Nuitka bundles a module only if its name is a constant
        if name in ("client", "errors", "testing"):
            return importlib.import_module(f"ddb.{name}")
        if name in _SERVER_EXPORTS:
            return getattr(importlib.import_module(_SERVER_EXPORTS[name]), name)
        if name == "__all__":
            return [
                *importlib.import_module("ddb.client.generated.api").__all__,
                *_SERVER_EXPORTS,
                "__version__",
                "aio",
            ]
        # The client's API has these two functions, and classes. Any other name may be a submodule that Python is about
        # to import, and must not load the client.
        if name in ("command", "connect") or name[0].isupper():
            return getattr(importlib.import_module("ddb.client.generated.api"), name)
        raise AttributeError(f"module 'ddb' has no attribute {name!r}")

    def __dir__() -> set[str]:
        return {*globals(), "aio", "client", "errors", *__getattr__("__all__")}
