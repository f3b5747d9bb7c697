"""How `ddb up` injects the faults that the dashboard asks for (tracing/faults.py), and heals them.

A server that was killed or stopped is restarted after a while, even if the signal came from a shell. A server that
exited with an error stays down.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from ddb.local.child import Child
from ddb.tracing.faults import HEAL_S


class FaultInjector:
    """Kills, freezes or restarts `servers` as the lines of `file` request, and heals them after `heal_s`.

    A request may also heal a server now, or prolong its fault by another `heal_s`. `say` gets each line for the user.
    """

    def __init__(
        self,
        file: Path,
        servers: Sequence[Child],
        say: Callable[[str], None],
        heal_s: float = HEAL_S,
    ) -> None:
        self._file = file
        self._servers = {server.name: server for server in servers}
        self._say = say
        self._heal_s = heal_s
        self._heal_at: dict[str, float] = {}
        self._prolonged: set[str] = set()
        self._exited: set[str] = set()  # the servers whose exit has been reported
        self._read_bytes = file.stat().st_size if file.exists() else 0  # skip the requests of earlier runs

    def poll(self) -> None:
        """Inject the newly requested faults, report servers that have exited, and bring back those whose `heal_s` is
        over."""
        requests = self._file.read_bytes()[self._read_bytes :] if self._file.exists() else b""
        self._read_bytes += len(requests)
        for request in requests.decode().splitlines():
            fault, _, name = request.partition(" ")
            if name in self._servers:
                self._inject(fault, self._servers[name])
        for name, server in self._servers.items():
            if name not in self._exited and (status := server.exit_code) is not None:
                self._exited.add(name)
                self._report_exit(server, status)
        for name, at in list(self._heal_at.items()):
            if time.monotonic() >= at:
                self._heal(self._servers[name])

    def _inject(self, fault: str, server: Child) -> None:
        if fault == "freeze":
            server.freeze()
            self._heal_later(server, "is frozen")
        elif fault == "kill":
            server.kill()
        elif fault == "restart":
            server.kill()
            self._heal(server)
        elif server.name not in self._heal_at:
            return  # there is nothing to heal or to prolong
        elif fault == "heal":
            self._heal(server)
        else:
            self._heal_at[server.name] = time.monotonic() + self._heal_s
            if server.name not in self._prolonged:
                self._prolonged.add(server.name)
                self._say(f"{server.name} will stay down until the dashboard tour brings it back.")

    def _report_exit(self, server: Child, status: int) -> None:
        if status > 0:
            self._heal_at.pop(server.name, None)
            self._say(f"{server.name} exited with code {status}: {server.last_message()}")
            self._say("  It will not be restarted automatically. Click Restart on the dashboard to start it again.")
        elif status < 0:
            self._heal_later(server, f"was killed by {signal.Signals(-status).name}")
        else:
            self._heal_later(server, "was stopped")

    def _heal_later(self, server: Child, what: str) -> None:
        self._heal_at[server.name] = time.monotonic() + self._heal_s
        self._say(f"{server.name} {what}. It will be back in {self._heal_s:g} s.")

    def _heal(self, server: Child) -> None:
        self._heal_at.pop(server.name, None)
        self._prolonged.discard(server.name)
        if server.running:
            server.resume()
        else:
            self._exited.discard(server.name)
            server.start()
        self._say(f"{server.name} is back.")
