"""Waits until sockets are readable or writable.

`Selector` does that on every system. `Epoll` asks Linux directly, which saves a few microseconds for each event.
"""

from __future__ import annotations

import select
import selectors
import socket
import sys
from selectors import EVENT_READ, EVENT_WRITE

from ddb.net.connection import Watched


class Selector:
    """The sockets of one loop, each with the object that handles its events."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()

    def watch(self, sock: socket.socket, before: int, after: int, who: Watched) -> None:
        """Change the events of `sock` that are reported to `who` from the mask `before` to `after`. 0 means none."""
        if not before:
            self._selector.register(sock, after, who)
        elif not after:
            self._selector.unregister(sock)
        else:
            self._selector.modify(sock, after, who)

    def wait(self, timeout_s: float | None) -> list[tuple[Watched, int]]:
        """Wait at most `timeout_s` seconds (None: no limit). Returns who has events, each with their mask."""
        return [(key.data, mask) for key, mask in self._selector.select(timeout_s)]

    def watched(self) -> list[Watched]:
        """All that wait for events."""
        return [key.data for key in self._selector.get_map().values()]

    def close(self) -> None:
        self._selector.close()


if sys.platform == "linux":
    _FLAGS = {EVENT_READ: select.EPOLLIN, EVENT_WRITE: select.EPOLLOUT}
    _MASKS = {flags: mask for mask, flags in _FLAGS.items()}
    _BOTH = EVENT_READ | EVENT_WRITE  # also after an error, which the next call of either kind then raises

    class Epoll:
        """The same as `Selector`. A socket must stay open while it is watched."""

        def __init__(self) -> None:
            self._epoll = select.epoll()
            self._watched: dict[int, Watched] = {}  # by descriptor

        def watch(self, sock: socket.socket, before: int, after: int, who: Watched) -> None:
            if not after:
                self._epoll.unregister(sock)
                del self._watched[sock.fileno()]
                return
            change = self._epoll.modify if before else self._epoll.register
            change(sock, _FLAGS.get(after, select.EPOLLIN | select.EPOLLOUT))
            self._watched[sock.fileno()] = who

        def wait(self, timeout_s: float | None) -> list[tuple[Watched, int]]:
            watched = self._watched
            events = []
            for descriptor, flags in self._epoll.poll(timeout_s, len(watched)):
                events.append((watched[descriptor], _MASKS.get(flags, _BOTH)))
            return events

        def watched(self) -> list[Watched]:
            return list(self._watched.values())

        def close(self) -> None:
            self._epoll.close()

    Poller = Epoll
else:
    Poller = Selector
