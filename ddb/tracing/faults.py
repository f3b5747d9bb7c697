"""Faults for lessons: on the live page of a cluster that `ddb up` runs, visitors may break nodes, and see what happens.

A node can't start itself again. So it writes the request into a file, where `ddb up` reads it
(operations/fault_injection.py). A node only isolates itself. Then it neither sends nor hears messages of other members,
and its connections stay open, as when a network loses everything. All faults heal by themselves.
"""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Final

from ddb.errors import BadRequest
from ddb.net.loop import Loop
from ddb.net.peers import Peers

FILE: Final = "DDB_FAULTS"  # the variable that names the file
HEAL_S: Final = 30.0
REPLY_S: Final = 0.1  # the client gets its reply before the fault begins
FAULTS: Final = ("kill", "freeze", "isolate", "restart")


def are_offered() -> bool:
    """Whether `ddb up` runs this node."""
    return FILE in os.environ


class Faults:
    """The faults that one node injects."""

    def __init__(self, peers: Peers, loop: Loop) -> None:
        self._peers = peers
        self._loop = loop

    def inject(self, fault: object, name: str) -> None:
        """Isolate this node, or have `fault` done to the node called `name`. Raises BadRequest."""
        if fault not in FAULTS:
            raise BadRequest(f"`do` is one of {', '.join(FAULTS)}.")
        self._loop.call_later(REPLY_S, self.isolate if fault == "isolate" else partial(_request, f"{fault} {name}\n"))

    def isolate(self, heal_s: float = HEAL_S) -> None:
        """Cut this node off from the other members."""
        if not self._peers.isolated:
            self._peers.isolated = True
            self._loop.call_later(heal_s, self._heal)

    def _heal(self) -> None:
        self._peers.isolated = False


def _request(line: str) -> None:
    with Path(os.environ[FILE]).open("a", encoding="utf-8") as file:
        file.write(line)
