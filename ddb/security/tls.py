"""TLS in the event loop, and the certificate with which a process proves which machine it is.

A connection uses a `TlsSocket` like any other socket, so plain connections pay nothing. OpenSSL works on buffers in
memory and never sees the socket.

Invariants:
- `recv` returns all records that have come. So nothing waits inside OpenSSL while the selector sleeps.
- In one call, OpenSSL handles any number of messages that serve only TLS itself, like KeyUpdate. An unauthenticated
  client could keep the loop busy with them. So `recv` gives OpenSSL one record at a time, and counts the records
  without data.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import ssl
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from ddb.errors import StartupError
from ddb.security.certificates import key_in
from ddb.security.credentials import CURVE
from ddb.util import clock, text

RECORD_BYTES: Final = 1 << 14  # the largest (RFC 8446 §5.1)
RECORD_HEAD_BYTES: Final = 5  # the last two of them are the length
ENCRYPTED_BYTES_MAX: Final = RECORD_BYTES + 2048  # of a record, without its head (RFC 5246 §6.2.3)
SEND_BYTES: Final = 1 << 16  # are encrypted for one system call
EMPTY_RECORDS_MAX: Final = 100  # of one connection; the handshake takes a few
NO_TLS: Final = "it does not speak TLS"
CLOSED_EARLY: Final = "it closed the connection during the TLS handshake"
BEGIN: Final = "-----BEGIN CERTIFICATE-----"
_REASONS: Final = {
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not from the authority of this cluster",
    "TLSV1_ALERT_UNKNOWN_CA": "it refuses this machine's certificate, which is from another authority",
    "WRONG_VERSION_NUMBER": NO_TLS,
    "UNEXPECTED_EOF_WHILE_READING": CLOSED_EARLY,
}
_OTHER_HOST: Final = (62, 64)  # OpenSSL's codes: X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH

# Every request passes these, and `super()` is slow.
_recv: Final = socket.socket.recv
_send: Final = socket.socket.send


class TlsSocket(socket.socket):
    """Takes the place of `sock`, speaks TLS, and otherwise behaves like a plain socket that never blocks.

    A server shakes hands in `recv`. A client calls `shake_hands` first.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, is_server: bool) -> None:
        super().__init__(fileno=sock.detach())
        self.setblocking(False)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = context.wrap_bio(self._incoming, self._outgoing, is_server)
        self._received = b""  # the beginning of a record
        self._encrypted = b""  # is still to be sent
        self._under_way = 0  # so many bytes of the data are in `_encrypted`
        self._empty_records = 0

    def shake_hands(self, timeout_s: float) -> None:
        """Do the client's part of the handshake. This blocks, so the loop must not call it. Raises OSError."""
        assert self._tls is not None
        deadline = clock.now() + timeout_s
        while (left_s := deadline - clock.now()) > 0:
            self.settimeout(left_s)
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                self._flush()
                received = _recv(self, RECORD_BYTES)
                if not received:
                    raise ConnectionAbortedError(errno.ECONNABORTED, CLOSED_EARLY) from None
                self._incoming.write(received)
            except ssl.SSLError as error:
                raise self._alert(error) from None
            else:
                self._flush()
                self.setblocking(False)
                return
        raise TimeoutError

    def recv(self, buflen: int = RECORD_BYTES, flags: int = 0) -> bytes:
        """Return the bytes that have come, decrypted. Empty at the end. Raises OSError, BlockingIOError included."""
        received = _recv(self, buflen)
        if not received or self._tls is None:
            return received
        received = self._received + received
        size = len(received)
        records: list[bytes] = []
        start = 0
        while start + RECORD_HEAD_BYTES <= size:
            length = received[start + 3] * 256 + received[start + 4]
            if length > ENCRYPTED_BYTES_MAX:
                length = ENCRYPTED_BYTES_MAX  # OpenSSL refuses such a record, so don't wait for its end
            end = start + RECORD_HEAD_BYTES + length
            if end > size:
                break
            self._incoming.write(received[start:end])
            try:
                records.append(self._tls.read(end - start))
            except ssl.SSLWantReadError:
                self._empty_records += 1
                if self._empty_records > EMPTY_RECORDS_MAX:
                    raise ConnectionAbortedError(errno.ECONNABORTED, "it sends TLS without data") from None
            except ssl.SSLError as error:
                raise self._alert(error) from None
            start = end
        self._received = received[start:]
        if self._outgoing.pending:
            self._flush()
        if not records:
            raise BlockingIOError
        if not records[-1]:
            with contextlib.suppress(OSError):
                super().shutdown(socket.SHUT_RD)  # so that a selector goes on to report the end
        return b"".join(records)

    def _alert(self, error: ssl.SSLError) -> OSError:
        """Tell the other side that TLS has failed. Returns the error that a plain socket would raise."""
        with contextlib.suppress(OSError):
            self.setblocking(False)
            self._flush()
            _recv(self, 1 << 18)  # closing with unread input sends a reset, which would lose the alert
        return ConnectionAbortedError(errno.ECONNABORTED, reason_of(error))

    def send(self, data: Any, flags: int = 0) -> int:
        """Encrypt `data` and send it. Returns how much of it has left. The next call must begin with the rest."""
        assert self._tls is not None
        size = len(data)
        sent = 0
        while sent < size:
            end = sent + self._under_way
            while end < size and not self._encrypted and end - sent < SEND_BYTES:
                end += self._tls.write(data[end : end + RECORD_BYTES])
            if not self._flush():
                self._under_way = end - sent
                break
            self._under_way = 0
            sent = end
        if not sent:
            raise BlockingIOError
        return sent

    def _flush(self) -> bool:
        """Send what is encrypted. Returns whether all of it has left."""
        self._encrypted += self._outgoing.read()
        try:
            while self._encrypted:
                self._encrypted = self._encrypted[_send(self, self._encrypted) :]
        except BlockingIOError:
            return False
        return True

    def shutdown(self, how: int) -> None:
        """Tell the other side that no more will be sent. Later bytes are not decrypted any more."""
        if self._tls is not None:
            with contextlib.suppress(OSError):  # it has not said the same yet
                self._tls.unwrap()
            self._tls = None
            self._flush()
        super().shutdown(how)

    @property
    def machine(self) -> str:
        """The name in the certificate of the other side, or an empty text if it has shown none."""
        with contextlib.suppress(ValueError, AttributeError):  # before the handshake is done, and after `shutdown`
            return name_in(self._tls.getpeercert())  # type: ignore[union-attr]
        return ""

    @property
    def key(self) -> bytes:
        """The public key of the `machine`, if there is one."""
        return key_in(self._tls.getpeercert(binary_form=True) or b"") if self._tls is not None else b""


def name_in(certificate: dict[str, Any] | None) -> str:
    """The name in a verified `certificate`."""
    return str(dict(part[0] for part in (certificate or {}).get("subject", ())).get("commonName", ""))


def reason_of(error: ssl.SSLError) -> str:
    """Why TLS failed, in plain words."""
    if getattr(error, "verify_code", 0) in _OTHER_HOST:
        return "its certificate is for other names or addresses"
    reason = error.reason or str(error)
    return _REASONS.get(reason) or f"TLS failed: {reason.lower().replace('_', ' ')}"


class Certificate:
    """The certificate of this process. The file `path` has its key, itself, and the certificate of its authority."""

    def __init__(self, path: Path) -> None:
        """Raises StartupError."""
        try:
            pem = text.read(path, "replace")
            self.authority = BEGIN + pem.rpartition(BEGIN)[2].rstrip() + "\n"
            with _for_openssl(path, pem) as plain:
                self._server = self._context(ssl.PROTOCOL_TLS_SERVER, plain)
                self.client = self._context(ssl.PROTOCOL_TLS_CLIENT, plain)
        except (OSError, TypeError, ValueError) as error:
            raise StartupError(
                f"The certificate in {path} can't be used ({error}). Restore that file, or start the node with --join "
                "and a new code from `ddb invite`."
            ) from None

    def _context(self, protocol: int, path: Path) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_ecdh_curve(CURVE)
        context.check_hostname = False  # machines know one another by their ids
        context.verify_mode = ssl.CERT_OPTIONAL if protocol == ssl.PROTOCOL_TLS_SERVER else ssl.CERT_REQUIRED
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
        context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # messages have lengths, so no end is missed
        context.load_cert_chain(path)
        context.load_verify_locations(cadata=self.authority)
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # nobody resumes a session
        return context

    def accept(self, sock: socket.socket) -> socket.socket:
        """Speak TLS with the client on `sock`. Raises OSError."""
        return TlsSocket(sock, self._server, is_server=True)

    def dial(self, sock: socket.socket, machine: str) -> TlsSocket:
        """Speak TLS with the server on `sock`, which must be `machine`. `sock` has a timeout. Raises OSError."""
        timeout_s = sock.gettimeout()
        assert timeout_s is not None
        encrypted = TlsSocket(sock, self.client, is_server=False)
        try:
            encrypted.shake_hands(timeout_s)
            if (found := encrypted.machine) != machine:
                raise ConnectionAbortedError(errno.ECONNABORTED, f"{found} answers there, not {machine}")
        except BaseException:
            encrypted.close()
            raise
        return encrypted


@contextlib.contextmanager
def _for_openssl(path: Path, pem: str) -> Iterator[Path]:
    """A file with the text `pem` of `path`. OpenSSL takes a key only from a file, and knows no UTF-16."""
    if path.read_bytes() == pem.encode("ascii"):
        yield path
    else:
        with tempfile.NamedTemporaryFile(dir=path.parent, prefix=path.name) as copy:  # only its owner may read it
            copy.write(pem.encode())
            copy.flush()
            yield Path(copy.name)


def machine_of(node: str) -> str:
    """The name in the certificate of the node with this id.

    A node that has quarantined its data rejoins with a new id on the same machine. The part before the "+" stays.
    """
    return f"node {node.partition('+')[0]}"
