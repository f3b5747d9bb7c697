"""A proxy that stalls after a set number of bytes, so that a test can interrupt even a fast program midway."""

from __future__ import annotations

import contextlib
import selectors
import socket
import threading

from ddb.protocol.host_port import parse_address


class Stalling:
    """Forwards a total of `bytes_max` bytes between `address` and `server`, then stalls.

    Its connections are closed when the `with` block exits.
    """

    def __init__(self, server: str, bytes_max: int) -> None:
        self.stalled = threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._other_end: dict[socket.socket, socket.socket] = {}
        self._is_closing = False
        self._thread = threading.Thread(target=self._carry, args=(server, bytes_max), daemon=True)

    def _carry(self, server: str, left_bytes: int) -> None:
        while left_bytes > 0 and not self._is_closing:
            with selectors.DefaultSelector() as selector:
                for end in (self._listener, *self._other_end):
                    selector.register(end, selectors.EVENT_READ, end)
                ready = [key.data for key, _ in selector.select(0.01)]
            for end in ready[:1]:
                if end is self._listener:
                    near, far = self._listener.accept()[0], socket.create_connection(parse_address(server))
                    self._other_end |= {near: far, far: near}
                    continue
                with contextlib.suppress(OSError):
                    if data := end.recv(left_bytes):
                        self._other_end[end].sendall(data)
                        left_bytes -= len(data)
                        continue
                other = self._other_end.pop(end)
                self._other_end.pop(other).close()
                other.close()
        self.stalled.set()

    def __enter__(self) -> Stalling:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closing = True
        self._thread.join()
        for end in (self._listener, *self._other_end):
            end.close()
