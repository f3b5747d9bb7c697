"""TLS in the event loop, and the certificate with which a process proves which machine it is.

A `TlsSocket` encrypts, and so does a `ServedSocket`. A connection uses them like any other socket, so plain connections
pay nothing.

Invariants:
- `recv` returns all records that have come. So nothing waits inside OpenSSL while the selector sleeps.
- In one call, OpenSSL handles any number of messages that serve only TLS itself, like KeyUpdate. An unauthenticated
  client could keep the loop busy with them. So a `ServedSocket` gives OpenSSL one record at a time, and counts the
  records without data.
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

from ddb import text
from ddb.errors import StartupError
from ddb.security.certificates import key_in
from ddb.security.credentials import CURVE

RECORD_BYTES: Final = 1 << 14  # the largest (RFC 8446 §5.1)
RECORD_HEAD_BYTES: Final = 5  # the last two of them are the length
CIPHER_BYTES: Final = 2048  # by which a record may be longer when it is encrypted (RFC 5246 §6.2.3)
SEND_BYTES: Final = 1 << 16  # are encrypted for one system call
EMPTY_RECORDS_MAX: Final = 100  # of one connection; the handshake takes a few
NO_TLS: Final = "it does not speak TLS"
BEGIN: Final = "-----BEGIN CERTIFICATE-----"
_REASONS: Final = {
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not from the authority of this cluster",
    "TLSV1_ALERT_UNKNOWN_CA": "it refuses this machine's certificate, which is from another authority",
    "WRONG_VERSION_NUMBER": NO_TLS,
    "UNEXPECTED_EOF_WHILE_READING": "it closed the connection during the TLS handshake",
}
_OTHER_HOST: Final = (62, 64)  # OpenSSL's codes: X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH


class TlsSocket(ssl.SSLSocket):
    """A socket that speaks TLS, and otherwise behaves like a plain one. `connect` makes it."""

    def recv(self, buflen: int = RECORD_BYTES, flags: int = 0) -> bytes:
        """Return the bytes that have come, decrypted. Empty at the end. Raises OSError, BlockingIOError included."""
        data = b""
        try:
            while len(record := super().recv(buflen, flags)) == RECORD_BYTES and len(data) < buflen - 2 * RECORD_BYTES:
                data += record  # more may have come
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError, ConnectionError) as error:
            if not data:
                raise _plain(error) from None
            return data
        except ssl.SSLError as error:
            with contextlib.suppress(OSError):
                socket.socket.recv(self, 1 << 18)  # closing with unread input sends a reset, which would lose the alert
            raise _plain(error) from None
        if not record:
            with contextlib.suppress(OSError):
                socket.socket.shutdown(self, socket.SHUT_RD)  # so that a selector goes on to report the end
        return data + record

    def send(self, data: Any, flags: int = 0) -> int:
        """Encrypt `data` and send it. Returns how much of it has left. The next call must begin with the rest."""
        view = memoryview(data)
        sent = 0
        try:
            while sent < len(view):
                sent += super().send(view[sent : sent + RECORD_BYTES])
        except OSError as error:
            if not sent:
                raise _plain(error) from None
        return sent

    def shutdown(self, how: int) -> None:
        """Tell the other side that no more will be sent. Later bytes are not decrypted any more."""
        with contextlib.suppress(OSError, ValueError):  # it has not said the same yet
            self.unwrap()
        super().shutdown(how)

    @property
    def machine(self) -> str:
        """The name in the certificate of the other side, or an empty text if it has shown none."""
        with contextlib.suppress(ValueError, AttributeError):  # before the handshake is done, and after `shutdown`
            return name_in(self.getpeercert())
        return ""


class ServedSocket(socket.socket):
    """The same for an accepted connection, whose other side may be anybody. It never blocks."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        super().__init__(fileno=sock.detach())
        self.setblocking(False)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._received = b""  # the beginning of a record
        self._encrypted = b""  # is still to be sent
        self._under_way = 0  # so many bytes of the data are in `_encrypted`
        self._empty_records = 0

    def recv(self, buflen: int = RECORD_BYTES, flags: int = 0) -> bytes:
        """Return the bytes that have come, decrypted. Empty at the end. Raises OSError, BlockingIOError included."""
        received = super().recv(buflen)
        if not received or self._tls is None:
            return received
        received = self._received + received
        records: list[bytes] = []
        start = 0
        try:
            while (end := start + _record_size(received, start)) <= len(received):
                self._incoming.write(memoryview(received)[start:end])
                start = end
                try:
                    records.append(self._tls.read(RECORD_BYTES))
                except ssl.SSLWantReadError:
                    self._empty_records += 1
                    if self._empty_records > EMPTY_RECORDS_MAX:
                        raise ConnectionAbortedError(errno.ECONNABORTED, "it sends TLS without data") from None
        except ssl.SSLError as error:
            with contextlib.suppress(OSError):
                self._flush()
                super().recv(1 << 18)  # closing with unread input sends a reset, which would lose the alert
            raise _plain(error) from None
        self._received = received[start:]
        if self._outgoing.pending:
            self._flush()
        if not records:
            raise BlockingIOError
        if not records[-1]:
            with contextlib.suppress(OSError):
                super().shutdown(socket.SHUT_RD)  # so that a selector goes on to report the end
        return b"".join(records)

    def send(self, data: Any, flags: int = 0) -> int:
        """Encrypt `data` and send it. Returns how much of it has left. The next call must begin with the rest."""
        assert self._tls is not None
        view = memoryview(data)
        sent = 0
        while sent < len(view):
            while not self._encrypted and (part := view[sent + self._under_way :][:RECORD_BYTES]):
                self._under_way += self._tls.write(part)
                if self._outgoing.pending > SEND_BYTES:
                    break
            if not self._flush():
                break
            sent += self._under_way
            self._under_way = 0
        if not sent:
            raise BlockingIOError
        return sent

    def _flush(self) -> bool:
        """Send what is encrypted. Returns whether all of it has left."""
        self._encrypted += self._outgoing.read()
        try:
            while self._encrypted:
                self._encrypted = self._encrypted[super().send(self._encrypted) :]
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


def _record_size(received: bytes, start: int) -> int:
    """The size of the record that begins at `start`. OpenSSL refuses a longer one than it may be, so that does not wait
    for its end."""
    length = int.from_bytes(received[start + RECORD_HEAD_BYTES - 2 : start + RECORD_HEAD_BYTES], "big")
    return RECORD_HEAD_BYTES + min(length, RECORD_BYTES + CIPHER_BYTES)


def connect(sock: socket.socket, context: ssl.SSLContext, host: str | None = None) -> TlsSocket:
    """Speak TLS with the server on `sock`, whose certificate must be for `host`. `sock` has a timeout. Raises
    OSError."""
    context.sslsocket_class = TlsSocket
    try:
        encrypted = context.wrap_socket(sock, server_hostname=host)
        assert isinstance(encrypted, TlsSocket)
        return encrypted
    except OSError as error:
        raise _plain(error) from None


def _plain(error: OSError) -> OSError:
    """The error that a plain socket would raise."""
    if not isinstance(error, ssl.SSLError):
        return error
    if isinstance(error, ssl.SSLWantReadError | ssl.SSLWantWriteError):
        return BlockingIOError()
    return ConnectionAbortedError(errno.ECONNABORTED, reason_of(error))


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
        return ServedSocket(sock, self._server)

    def dial(self, sock: socket.socket, machine: str) -> TlsSocket:
        """Speak TLS with the server on `sock`, which must be `machine`. `sock` has a timeout. Raises OSError."""
        encrypted = connect(sock, self.client)
        if (found := encrypted.machine) != machine:
            encrypted.close()
            raise ConnectionAbortedError(errno.ECONNABORTED, f"{found} answers there, not {machine}")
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
