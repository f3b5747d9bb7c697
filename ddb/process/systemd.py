"""A server tells systemd that it has started, and what it is doing. The protocol is that of sd_notify(3).

Invariants:
- "Ready" means that the server listens. It never depends on another host, so a missing majority holds up no boot.
- Only the process that systemd has started reports. A child inherits the socket's name, and would speak for its parent.
- A report never waits, and its failure never ends the server.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable
from typing import Final

from ddb.net.loop import Loop
from ddb.process import parent

EVERY_S: Final = 1.0
STATUS_CHARACTERS_MAX: Final = 1000  # systemd drops a message of over 4,096 bytes


class Notifier:
    """Reports to systemd, or does nothing if systemd has not started this process."""

    def __init__(self) -> None:
        pid = str(os.getpid())
        # Before version 248, systemd does not say which process it has started.
        is_child = parent.exists() or os.environ.get("SYSTEMD_EXEC_PID", pid) != pid
        name = "" if is_child else os.environ.get("NOTIFY_SOCKET", "")
        self._address = "\0" + name[1:] if name.startswith("@") else name  # "@" marks an abstract socket
        self._sent = b""

    def report(self, status: str, is_ready: bool = True) -> None:
        """Set the line that `systemctl status` shows. If that fails, the next call tries again."""
        # A line break would begin another field.
        line = "".join(one if one.isprintable() else " " for one in status[:STATUS_CHARACTERS_MAX])
        message = (b"READY=1\n" if is_ready else b"") + f"STATUS={line}".encode()
        if self._address and message != self._sent:
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.sendto(message, socket.MSG_DONTWAIT, self._address)
                self._sent = message

    def follow(self, loop: Loop, status: Callable[[], str]) -> None:
        """Report that the server is ready, and keep its `status` up to date for as long as `loop` runs."""
        if self._address:
            self.report(status())
            loop.every(EVERY_S, lambda: self.report(status()))
