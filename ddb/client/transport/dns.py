"""The addresses that a host's name stands for.

The system's look-up has no time limit and can't be interrupted. So it runs in a thread that nobody has to wait for, not
even the end of the program. It goes on when an attempt to connect gives up, and the next attempt takes its result. So a
slow name server only slows calls down, and a silent one costs one thread for each name.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ddb import wire

if TYPE_CHECKING:
    from concurrent.futures import Future

KEPT_S: Final = 30.0  # a result that nobody has taken for so long is out of date
LOOK_UP_LATE: Final = "the system did not look up its name in time"


class Target(NamedTuple):
    """One of the addresses of a name, as a socket takes it."""

    family: int
    address: tuple[Any, ...]

    def __str__(self) -> str:
        return wire.format_address(*self.address[:2])


@functools.cache
def _future_class() -> type[Future[Any]]:
    """Cached, because nothing can be imported at the end of the program."""
    from concurrent.futures import Future  # slow to load, and many clients have only IP addresses

    return Future


class LookUp:
    """One question to the system. `future` gets the targets, or an OSError or a UnicodeError."""

    def __init__(self, host: str, port: int) -> None:
        self.future: Future[list[Target]] = _future_class()()
        self.future.set_running_or_notify_cancel()  # so that one who gives up does not cancel it for the others
        self.expires_at = float("inf")
        if sys.is_finalizing():  # Python 3.11 would wait for ever for a new thread
            self._ask(host, port)
            return
        try:
            threading.Thread(target=self._ask, args=(host, port), name="ddb-look-up", daemon=True).start()
        except RuntimeError:  # no thread can start, as at the end of the program
            self._ask(host, port)

    def _ask(self, host: str, port: int) -> None:
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            self.future.set_result(list(dict.fromkeys(Target(one[0], one[4]) for one in found)))
        except Exception as error:
            self.future.set_exception(error)
        self.expires_at = time.monotonic() + KEPT_S


_look_ups: Final[dict[tuple[int, str], LookUp]] = {}  # by process and address: a fork takes no thread along


def numeric(address: str) -> list[Target]:
    """The target of `address` if its host is an IP address, which needs no look-up. Else nothing."""
    host, port = wire.parse_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.inet_pton(family, host)
    except (OSError, ValueError):
        return []
    return [Target(family, (host, port))]


@contextlib.contextmanager
def looking_up(address: str) -> Iterator[Future[list[Target]]]:
    """A block that waits for the targets of `address`. If they have not come by its end, the look-up goes on."""
    key = os.getpid(), address
    look_up = _look_ups.get(key)
    if look_up is None or look_up.expires_at < time.monotonic():
        look_up = _look_ups[key] = LookUp(*wire.parse_address(address))
    try:
        yield look_up.future
    finally:
        if look_up.future.done():
            _look_ups.pop(key, None)
