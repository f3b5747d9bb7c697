"""Resolves host names to IP addresses.

`getaddrinfo` has no timeout and can't be interrupted. So it runs in a daemon thread: while it hangs, a call can still
time out, and the program can still exit.

If an attempt to connect gives up, the look-up continues, and the next attempt uses its result. So a call can succeed
even if the name server takes longer than one attempt. A name server that never answers ties up only one thread for
each address.
"""

from __future__ import annotations

import codecs
import contextlib
import functools
import os
import socket
import sys
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ddb.client.runtime import uwsgi
from ddb.protocol.host_port import format_address, parse_address
from ddb.util import real_time as time

if TYPE_CHECKING:
    from concurrent.futures import Future

KEPT_S: Final = 30.0  # a look-up's result is out of date if no attempt to connect has taken it within this time
LOOK_UP_LATE: Final = "the system did not look up its name in time"


class Target(NamedTuple):
    """One IP address and port of a host, in the form that `socket.connect` takes."""

    family: int
    address: tuple[Any, ...]

    def __str__(self) -> str:
        return format_address(*self.address[:2])


@functools.cache
def _future_class() -> type[Future[Any]]:
    """Import `Future` on first use. The result is cached, because imports fail while the interpreter shuts down."""
    from concurrent.futures import Future  # slow to load, and many clients have only IP addresses

    return Future


def preload() -> None:
    """Import now what a look-up needs. The first one may come while the interpreter shuts down."""
    _future_class()
    codecs.lookup("idna")  # `getaddrinfo` encodes each name with it


class LookUp:
    """One call of `getaddrinfo`. `future` receives the targets, or an OSError or a UnicodeError."""

    def __init__(self, host: str, port: int) -> None:
        self.future: Future[list[Target]] = _future_class()()
        self.future.set_running_or_notify_cancel()  # a caller that gives up can't cancel a running future
        self.expires_at = float("inf")
        # At shutdown, a new thread would not run. Under uWSGI, it could still be running at the fork.
        if sys.is_finalizing() or uwsgi.will_fork():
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


# The look-ups by process id and address. A forked child must not wait for its parent's, whose threads it lacks.
_look_ups: Final[dict[tuple[int, str], LookUp]] = {}


def numeric(address: str) -> list[Target]:
    """Return the one target of `address` if its host is an IP address, which needs no look-up. Otherwise return []."""
    host, port = parse_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.inet_pton(family, host)
    except OSError, ValueError:
        return []
    return [Target(family, (host, port))]


@contextlib.contextmanager
def looking_up(address: str) -> Iterator[Future[list[Target]]]:
    """Give the `with` block a future for the targets of `address`. If the block ends before the look-up does, the
    look-up continues, and the next block gets the same future."""
    key = os.getpid(), address
    look_up = _look_ups.get(key)
    if look_up is None or look_up.expires_at < time.monotonic():
        look_up = _look_ups[key] = LookUp(*parse_address(address))
    try:
        yield look_up.future
    finally:
        if look_up.future.done():
            _look_ups.pop(key, None)
