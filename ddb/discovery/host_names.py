"""The registry tells a new node whether its host name resolves on another host (cluster/advertising.py)."""

from __future__ import annotations

import socket
import threading
from typing import Final

from ddb import strict_json
from ddb.errors import Overloaded
from ddb.net.client_connection import ClientConnection, Responder
from ddb.net.this_host import LOOKUP_TIMEOUT_S, is_loopback
from ddb.security.joining import is_exposed

LOOKUPS_MAX: Final = 32


def source_of(connection: ClientConnection) -> str:
    """The IP address from which `connection` comes, or "" for loopback and the Unix socket."""
    return _plain(connection.ends.remote)


def _plain(ip: str) -> str:
    return "" if is_loopback(ip) else ip


class HostNames:
    """Handles the operation `resolve`. DNS may hang, so each lookup has a thread and a deadline."""

    def __init__(self) -> None:
        self._free = threading.Semaphore(LOOKUPS_MAX)

    def resolve(self, host: str, responder: Responder) -> None:
        """Reply whether `host` is the name of another machine, and with both ends of the connection."""
        connection = responder.connection
        ends = {"from": source_of(connection), "to": _plain(connection.ends.local)}
        if not self._free.acquire(blocking=False):
            raise Overloaded("Too many name lookups are in progress; try again later.")
        unanswered = [responder]

        def answer(resolves: bool) -> None:
            if unanswered:
                unanswered.pop().reply(strict_json.encode({"ok": True, "resolves": resolves, **ends}))

        def look_up() -> None:
            resolves = host != socket.gethostname() and is_exposed(host)
            self._free.release()
            connection.loop.post(answer, resolves)

        connection.loop.call_later(LOOKUP_TIMEOUT_S, lambda: answer(False))
        threading.Thread(target=look_up, name="lookup", daemon=True).start()
