"""Runs a node with the garbage collector disabled. Takes the same arguments as `python -m ddb.node`.

Python triggers collections by object count rather than by size, so a reference cycle can hold on to megabytes for
hours. On SIGUSR1, this node logs the size and the object types of the cyclic garbage created since the last report.
"""

from __future__ import annotations

import gc
import json
import os
import re
import signal
import sys
from collections import Counter
from typing import Any

from ddb import node
from tests.support.harness import NodeServer, wait


def garbage(server: NodeServer) -> dict[str, Any]:
    """Return the size (`bytes`) and object types (`kinds`) of the uncollected garbage in `server`.

    The server must have been started from this module.
    """
    known = len(server.log)
    server.send_signal(signal.SIGUSR1)
    return json.loads(wait(lambda: re.findall(r"garbage: (\{.*\})\n", server.log[known:]), 60.0)[0])


def _report(*_: object) -> None:
    gc.unfreeze()
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    kinds = Counter(getattr(one, "__qualname__", type(one).__name__) for one in gc.garbage)
    found = {id(one): one for one in gc.garbage}
    latest = list(found.values())
    while latest:  # add the objects that the collector doesn't track: strings, and containers that hold only strings
        held = {id(one): one for one in gc.get_referents(*latest) if not gc.is_tracked(one) and id(one) not in found}
        found |= held
        latest = list(held.values())
    said = {"bytes": sum(map(sys.getsizeof, found.values())), "kinds": kinds.most_common(40)}
    found.clear()
    gc.garbage.clear()
    gc.collect()
    # Bypass sys.stderr, because the signal may have interrupted a write to it.
    os.write(2, f"garbage: {json.dumps(said, default=repr)}\n".encode())


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    gc.unfreeze()
    gc.collect()
    gc.disable()
    signal.signal(signal.SIGUSR1, _report)
    return node.main(arguments)
