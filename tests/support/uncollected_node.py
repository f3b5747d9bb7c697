"""A node without a garbage collector: `python -m tests.support.uncollected_node` takes what `python -m ddb.node` takes.

The collector counts objects and not bytes, so a reference cycle may hold megabytes for hours. On SIGUSR1, this node
logs how much the cycles hold that have become garbage since the last time, and which kinds of objects they are.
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
    """The `bytes` and the `kinds` of the garbage in the process of `server`, which is such a node."""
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
    while latest:  # the collector lists neither strings nor the containers that hold nothing else
        held = {id(one): one for one in gc.get_referents(*latest) if not gc.is_tracked(one) and id(one) not in found}
        found |= held
        latest = list(held.values())
    said = {"bytes": sum(map(sys.getsizeof, found.values())), "kinds": kinds.most_common(40)}
    found.clear()
    gc.garbage.clear()
    gc.collect()
    os.write(2, f"garbage: {json.dumps(said, default=repr)}\n".encode())  # the signal may have interrupted sys.stderr


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    gc.unfreeze()
    gc.collect()
    gc.disable()
    signal.signal(signal.SIGUSR1, _report)
    return node.main(arguments)
