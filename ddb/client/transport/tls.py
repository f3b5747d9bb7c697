"""TLS for the blocking client, done in memory.

The socket stays a plain one. eventlet and gevent replace Python's TLS sockets with classes that behave differently, but
they don't touch `ssl.MemoryBIO`.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from typing import Final

from ddb.util import real_time as time

RECORD_BYTES: Final = 1 << 14  # the largest TLS record (RFC 8446 §5.1)


class Encryption:
    """The client's side of one TLS connection to a server whose certificate must be for `host`."""

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)

    def shake_hands(self, sock: socket.socket, deadline_at: float) -> None:
        """Agree on keys with the server at `sock`, and check its certificate. Raises OSError."""
        while True:
            sock.settimeout(max(deadline_at - time.monotonic(), 0.001))
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                sock.sendall(self._outgoing.read())
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    sock.sendall(self._outgoing.read())  # send the TLS alert, which tells the server the reason
                raise
            else:
                sock.sendall(self._outgoing.read())
                return
            if time.monotonic() >= deadline_at:
                raise TimeoutError
            if not (data := sock.recv(RECORD_BYTES)):
                raise ConnectionResetError("it closed the connection")
            self._incoming.write(data)

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data`, and return the bytes to send."""
        view = memoryview(data)
        for start in range(0, len(view), RECORD_BYTES):
            self._tls.write(view[start : start + RECORD_BYTES])
        return self._outgoing.read()

    def decrypt(self, received: bytes) -> bytes:
        """Add the `received` bytes, and return the plaintext of all TLS records that are now complete. Raises
        OSError."""
        self._incoming.write(received)
        records = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while record := self._tls.read(RECORD_BYTES):
                records.append(record)
        return b"".join(records)
