"""Faults for lessons: on the live page of a cluster that `ddb up` runs, visitors may break nodes, and see what happens.

A node can't start itself again. So it writes the request into a file, where `ddb up` reads it
(tools/local/fault_injection.py). A node only isolates itself. Then it neither sends nor hears messages of other
members, and its connections stay open, as when a network loses everything. Only traces and faults still reach it.

All faults heal by themselves. The tour prolongs them again and again, so they outlive a closed page by HEAL_S at most.

ddb.testing isolates nodes in the same way, but heals them itself.
"""

from __future__ import annotations

import os
import time
from functools import partial
from pathlib import Path
from typing import Final

from ddb.errors import BadRequest
from ddb.net.loop import Loop, Timer
from ddb.net.peers import Peers

FILE: Final = "DDB_FAULTS"  # the variable that names the file
HEAL_S: Final = 30.0
REPLY_S: Final = 0.1  # the client gets its reply before a node is killed or frozen
FAULTS: Final = ("kill", "freeze", "isolate", "restart", "prolong", "heal")


def are_offered() -> bool:
    """Whether this node belongs to a local cluster, such as that of `ddb up`."""
    return FILE in os.environ


def are_recent() -> bool:
    """Whether a visitor has asked for a fault so lately that it may just have healed."""
    file = Path(os.environ[FILE]) if are_offered() else None
    return file is not None and file.exists() and time.time() - file.stat().st_mtime < 2 * HEAL_S


class Faults:
    """The faults that one node injects."""

    def __init__(self, peers: Peers, loop: Loop) -> None:
        self._peers = peers
        self._loop = loop
        self._healing: Timer | None = None

    def inject(self, fault: object, name: str, is_own: bool) -> None:
        """Have `fault` done to the node called `name`, which may be this one. Raises BadRequest."""
        if fault not in FAULTS:
            raise BadRequest(f"`do` is one of {', '.join(FAULTS)}.")
        if fault == "isolate":
            if not self._peers.isolated:
                self.isolate()
        elif is_own and fault == "prolong":
            if self._healing is not None:
                self.isolate()
        elif is_own and fault == "heal":
            self.set_isolated(False)
        else:
            self._loop.call_later(REPLY_S, partial(_request, f"{fault} {name}\n"))

    def isolate(self, heal_s: float = HEAL_S) -> None:
        """Cut this node off from the other members, until `heal_s` from now."""
        self.set_isolated(True)
        self._healing = self._loop.call_later(heal_s, partial(self.set_isolated, False))

    def set_isolated(self, isolated: bool) -> None:
        """Begin or end an isolation now. One that begins in this way does not heal by itself."""
        if self._healing is not None:
            self._healing.cancel()
            self._healing = None
        self._peers.isolated = isolated


def _request(line: str) -> None:
    with Path(os.environ[FILE]).open("a", encoding="utf-8") as file:
        file.write(line)
