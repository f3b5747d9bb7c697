"""Fault injection: on the dashboard of a cluster that `ddb up` runs, visitors can break nodes and watch the effect.

A node can't restart itself. So to kill, freeze or restart a node, it appends a line to a file that `ddb up` reads
(tools/local/faults_and_restarts.py). Only isolation is done by the node itself: it drops the messages to and from other
members but keeps its connections open, as in a network partition. Requests for traces and faults still get through.

Each fault heals after HEAL_S. The page's guided tour keeps prolonging its faults, so they end at most HEAL_S after the
page is closed.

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

FILE: Final = "DDB_FAULTS"  # the environment variable with the path of the file for fault requests
HEAL_S: Final = 30.0
REPLY_S: Final = 0.1  # a fault is delayed this long, so that the client gets its reply before the node dies
FAULTS: Final = ("kill", "freeze", "isolate", "restart", "prolong", "heal")


def are_offered() -> bool:
    """Whether faults may be injected. That is so only in a local cluster, such as that of `ddb up`."""
    return FILE in os.environ


def are_recent() -> bool:
    """Whether a fault was requested within twice HEAL_S, so that this process may be a killed node that was just
    restarted."""
    file = Path(os.environ[FILE]) if are_offered() else None
    return file is not None and file.exists() and time.time() - file.stat().st_mtime < 2 * HEAL_S


class Faults:
    """Injects faults: it isolates this node itself, and asks `ddb up` to kill, freeze or restart a node."""

    def __init__(self, peers: Peers, loop: Loop) -> None:
        self._peers = peers
        self._loop = loop
        self._healing: Timer | None = None

    def inject(self, fault: object, name: str, is_own: bool) -> None:
        """Apply `fault` to the node called `name`. `is_own` says whether that is this node. Raises BadRequest if
        `fault` is not in FAULTS."""
        if fault not in FAULTS:
            raise BadRequest(f"`do` must be one of {', '.join(FAULTS)}.")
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
        """Start or end this node's isolation, and cancel the timer that would heal it. An isolation that starts here
        lasts until it is ended explicitly."""
        if self._healing is not None:
            self._healing.cancel()
            self._healing = None
        self._peers.isolated = isolated


def _request(line: str) -> None:
    with Path(os.environ[FILE]).open("a", encoding="utf-8") as file:
        file.write(line)
