"""A proxy between a client and one server. It can add latency, or hold data back and deliver it much later."""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
import time

from ddb import strict_json, wire
from ddb.protocol.host_port import parse_address


class Proxy:
    """Forwards bytes between `address` and `server`, adding `round_trip_s` per round trip.

    Use it as a context manager.
    """

    def __init__(self, server, round_trip_s=0.0, listener=None):
        self.server = server
        self.round_trip_s = round_trip_s
        self.held = bytearray()
        self._holding = set()  # the client sockets whose data is being held back
        self._clients = []
        self._sockets = []
        self._listener = listener or socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._threads = []
        self._start(self._accept)

    def hold(self):
        """Hold back the data that clients send on the currently open connections, and hang up on each sender."""
        self._holding = set(self._clients)

    def deliver(self):
        """Send the held requests to the server, and return its replies."""
        count = len(wire.FrameBuffer(1 << 30).feed(bytes(self.held)))
        parser = wire.FrameBuffer(1 << 30)
        replies = []
        with socket.create_connection(parse_address(self.server), timeout=60) as server:
            server.sendall(self.held)
            while len(replies) < count:
                data = server.recv(1 << 16)
                assert data, "the server has closed the connection"
                replies += map(strict_json.decode, parser.feed(data))
        return replies

    def _start(self, work, *arguments):
        thread = threading.Thread(target=work, args=arguments, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                try:
                    server = socket.create_connection(parse_address(self.server))
                except OSError:
                    client.close()
                    continue
                self._clients.append(client)
                self._sockets += [client, server]
                connected_at = time.monotonic() + self.round_trip_s  # allow one round trip for the TCP handshake
                for source, sink in ((client, server), (server, client)):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    under_way = queue.SimpleQueue()
                    self._start(self._receive, source, under_way, connected_at)
                    self._start(self._send, sink, under_way)

    def _receive(self, source, under_way, connected_at):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if source not in self._holding:
                    under_way.put((max(time.monotonic(), connected_at) + self.round_trip_s / 2, data))
                    continue
                self.held += data
                source.shutdown(socket.SHUT_WR)
        under_way.put((time.monotonic() + self.round_trip_s / 2, b""))

    def _send(self, sink, under_way):
        with contextlib.suppress(OSError):
            while True:
                arrives_at, data = under_way.get()
                time.sleep(max(arrives_at - time.monotonic(), 0))
                if not data:
                    sink.shutdown(socket.SHUT_RDWR)
                    return
                sink.sendall(data)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        _shut_down(self._listener)
        self._threads[0].join()
        for end in self._sockets:
            _shut_down(end)
        for thread in self._threads:
            thread.join()
        for end in (self._listener, *self._sockets):
            end.close()


def _shut_down(end):
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
