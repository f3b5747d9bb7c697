"""TLS in the event loop, and the certificate with which a process proves which machine it is.

A connection uses a `TlsSocket` like any other socket, so plain connections have no overhead from TLS. OpenSSL works on
buffers in memory and never sees the socket.

Invariants:
- `recv` decrypts all complete records that it has read. The selector can't see data that is left inside OpenSSL, and
  would never report it.
- Some TLS records, like KeyUpdate, carry no data, and OpenSSL handles any number of them in one call. An
  unauthenticated client could keep the loop busy with them. So `recv` gives OpenSSL one record at a time, and closes a
  connection that sends too many without data.
- A server asks every client for a certificate, except a browser. A browser would make its user pick one, which the
  server would then refuse. A client that poses as a browser gains nothing, because it has shown no certificate.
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
from ddb.protocol.phrases import MAY_HAVE_MOVED, UNKNOWN_AUTHORITY
from ddb.security.certificates import is_for, key_in
from ddb.security.credentials import CURVE
from ddb.util import clock, text

RECORD_BYTES: Final = 1 << 14  # the most plaintext that one TLS record can hold (RFC 8446 §5.1)
RECORD_HEAD_BYTES: Final = 5  # the header of a record; its last two bytes are the record's length
ENCRYPTED_BYTES_MAX: Final = RECORD_BYTES + 2048  # the largest record, without its header (RFC 5246 §6.2.3)
SEND_BYTES: Final = 1 << 16  # how much data is encrypted for one `send` system call
# A connection is closed once it has sent more than this many TLS records without data. The handshake needs a few.
EMPTY_RECORDS_MAX: Final = 100
ALPN: Final = 16  # the TLS extension in which a client offers HTTP (RFC 7301); ddb's own processes never send it
# curl offers HTTP too, and may have a node's certificate. But Chromium and Safari add a GREASE extension (RFC 8701),
# and Firefox adds `delegated_credential` (RFC 9345).
BROWSER_EXTENSIONS: Final = frozenset({*range(0x0A0A, 0x10000, 0x1010), 34})
NO_TLS: Final = "it does not speak TLS"
OTHER_AUTHORITY: Final = "its certificate is not from the authority that this cluster trusts"
CLOSED_EARLY: Final = "it closed the connection during the TLS handshake"
BEGIN: Final = "-----BEGIN CERTIFICATE-----"
END: Final = "-----END CERTIFICATE-----"
_REASONS: Final = {
    "CERTIFICATE_VERIFY_FAILED": OTHER_AUTHORITY,
    "TLSV1_ALERT_UNKNOWN_CA": UNKNOWN_AUTHORITY,
    "WRONG_VERSION_NUMBER": NO_TLS,
    "UNEXPECTED_EOF_WHILE_READING": CLOSED_EARLY,
}
_OTHER_NAME: Final = 62  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH
_OTHER_IP: Final = 64  # X509_V_ERR_IP_ADDRESS_MISMATCH

# The plain socket's methods. Every request calls them, and this is faster than going through `super()`.
_recv: Final = socket.socket.recv
_send: Final = socket.socket.send


class TlsSocket(socket.socket):
    """A non-blocking socket that encrypts with TLS. It takes over the file descriptor of `sock`.

    On a server, the handshake happens within the first calls of `recv`. A client calls `shake_hands` first.
    If the client turns out to be a browser, a server uses the context `for_browsers` instead of `context`.
    """

    def __init__(
        self, sock: socket.socket, context: ssl.SSLContext, is_server: bool, for_browsers: ssl.SSLContext | None = None
    ) -> None:
        super().__init__(fileno=sock.detach())
        self.setblocking(False)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = context.wrap_bio(self._incoming, self._outgoing, is_server)
        self._for_browsers = for_browsers  # None after the first record
        self._received = b""  # the start of a record whose end has not arrived yet
        self._encrypted = b""  # encrypted bytes that the kernel has not taken yet
        self._unsent_bytes = 0  # how many bytes of the caller's data are encrypted, but not yet reported as sent
        self._empty_records = 0

    def shake_hands(self, timeout_s: float) -> None:
        """Do the client's part of the handshake. This blocks, so the event loop must not call it. Raises OSError if the
        handshake fails or takes longer than `timeout_s`."""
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
        """Read from the socket, and return the decrypted data, or b"" at the end of the stream. Raises BlockingIOError
        if no data is ready yet, and OSError on a failure."""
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
            if self._for_browsers is not None:
                if _is_from_browser(received[start:end]):
                    self._tls = self._for_browsers.wrap_bio(self._incoming, self._outgoing, server_side=True)
                self._for_browsers = None
            self._incoming.write(received[start:end])
            try:
                records.append(self._tls.read(end - start))
            except ssl.SSLWantReadError:
                self._empty_records += 1
                if self._empty_records > EMPTY_RECORDS_MAX:
                    raise ConnectionAbortedError(errno.ECONNABORTED, "it sent too many empty TLS records") from None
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
                # The other side has closed the TLS session. Make the selector report the socket again, so that the next
                # `recv` returns b"".
                super().shutdown(socket.SHUT_RD)
        return b"".join(records)

    def _alert(self, error: ssl.SSLError) -> OSError:
        """Send the TLS alert for `error` to the other side. Returns an OSError for the caller to raise."""
        with contextlib.suppress(OSError):
            self.setblocking(False)
            self._flush()
            _recv(self, 1 << 18)  # closing with unread input sends a reset, which would lose the alert
        return ConnectionAbortedError(errno.ECONNABORTED, reason_of(error))

    def send(self, data: Any, flags: int = 0) -> int:
        """Encrypt and send `data`. Returns how many of its bytes were sent. The next call must pass the remaining bytes
        first, because some of them may be encrypted already."""
        assert self._tls is not None
        size = len(data)
        sent = 0
        while sent < size:
            end = sent + self._unsent_bytes
            while end < size and not self._encrypted and end - sent < SEND_BYTES:
                end += self._tls.write(data[end : end + RECORD_BYTES])
            if not self._flush():
                self._unsent_bytes = end - sent
                break
            self._unsent_bytes = 0
            sent = end
        if not sent:
            raise BlockingIOError
        return sent

    def _flush(self) -> bool:
        """Send the encrypted bytes that are waiting. Returns whether the kernel has taken them all."""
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
            with contextlib.suppress(OSError):  # `unwrap` raises because the other side has not closed its half yet
                self._tls.unwrap()
            self._tls = None
            self._flush()
        super().shutdown(how)

    @property
    def machine(self) -> str:
        """The machine name in the other side's certificate, or "" if it has shown no certificate."""
        with contextlib.suppress(ValueError, AttributeError):  # before the handshake is done, and after `shutdown`
            return name_in(self._tls.getpeercert())  # type: ignore[union-attr]
        return ""

    @property
    def key(self) -> bytes:
        """The public key in the other side's certificate, or b"" if it has shown no certificate."""
        return key_in(self._tls.getpeercert(binary_form=True) or b"") if self._tls is not None else b""

    @property
    def hosts(self) -> list[str]:
        """The names and IP addresses in the other side's certificate."""
        certificate: Any = self._tls and self._tls.getpeercert()
        return [host for _, host in (certificate or {}).get("subjectAltName", ())]


def _is_from_browser(hello: bytes) -> bool:
    """Whether the record `hello` holds a browser's ClientHello (RFC 8446 §4.1.2). OpenSSL checks that it is valid."""
    at = RECORD_HEAD_BYTES + 38  # after the message's type and length, the version, and the random bytes
    for length_bytes in (1, 2, 1):  # skip the session id, the cipher suites, and the compression methods
        at += length_bytes + int.from_bytes(hello[at : at + length_bytes])
    at += 2  # the length of all extensions
    extensions: list[int] = []
    while at < len(hello) and len(extensions) < 50:  # browsers send about 20; a stranger must not keep the loop busy
        extensions.append(int.from_bytes(hello[at : at + 2]))
        at += 4 + int.from_bytes(hello[at + 2 : at + 4])
    return ALPN in extensions and not BROWSER_EXTENSIONS.isdisjoint(extensions)


def first_certificate(pem: str) -> str:
    """The machine's own certificate in the text of its file. The authority's comes after it."""
    return BEGIN + pem.split(BEGIN)[1].partition(END)[0] + END


def name_in(certificate: dict[str, Any] | None) -> str:
    """The common name (CN) in a `certificate` as `getpeercert` returns it, or "" if there is none."""
    return str(dict(part[0] for part in (certificate or {}).get("subject", ())).get("commonName", ""))


def reason_of(error: ssl.SSLError) -> str:
    """Why TLS failed, in plain words."""
    if (code := getattr(error, "verify_code", 0)) in (_OTHER_NAME, _OTHER_IP):
        return (
            "its certificate is for other names or addresses; to add one, restart the server with --allow-host NAME, "
            "plus a new join code if it is a node"
        ) + (f"; {MAY_HAVE_MOVED}" if code == _OTHER_IP else "")
    reason = error.reason or str(error)
    return _REASONS.get(reason) or f"TLS failed: {reason.lower().replace('_', ' ')}"


class Certificate:
    """This process's TLS identity, loaded from `path`. That file has the private key, the process's certificate, and
    the authority's certificate."""

    def __init__(self, path: Path) -> None:
        """Load the file. Raises StartupError if it is missing or damaged."""
        self.path = path
        self.reload()

    def reload(self) -> None:
        """Load the file again, for all connections from now on. Raises StartupError."""
        path = self.path
        try:
            self.pem = pem = text.read(path, "replace")
            self.authority = BEGIN + pem.rpartition(BEGIN)[2].rstrip() + "\n"
            with _for_openssl(path, pem) as plain:
                self._server = self._context(ssl.PROTOCOL_TLS_SERVER, plain, ssl.CERT_OPTIONAL)
                self._for_browsers = self._context(ssl.PROTOCOL_TLS_SERVER, plain, ssl.CERT_NONE)
                self.client = self._context(ssl.PROTOCOL_TLS_CLIENT, plain, ssl.CERT_REQUIRED)
        except (OSError, TypeError, ValueError) as error:
            raise StartupError(
                f"Could not load the certificate in {path} ({error}). Restore that file, or start the node with "
                "--join and a new code from `ddb invite`.",
                bad_certificate=True,
            ) from None

    def covers(self, host: str) -> bool:
        """Whether clients accept this certificate at the name or IP address `host`."""
        return is_for(first_certificate(self.pem), host)

    def _context(self, protocol: int, path: Path, verify_mode: ssl.VerifyMode) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_ecdh_curve(CURVE)
        context.check_hostname = False  # `dial` checks the machine name in the certificate instead
        context.verify_mode = verify_mode
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
        # Accept a connection that closes without TLS's closing message. That is safe, because each ddb message has a
        # length, so a truncated one is noticed anyway.
        context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
        context.load_cert_chain(path)
        context.load_verify_locations(cadata=self.authority)
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # ddb's clients never resume a TLS session, so issue no tickets for that
        return context

    def accept(self, sock: socket.socket) -> socket.socket:
        """Wrap the accepted socket `sock` in TLS, as the server. Raises OSError."""
        return TlsSocket(sock, self._server, is_server=True, for_browsers=self._for_browsers)

    def dial(self, sock: socket.socket, machine: str) -> TlsSocket:
        """Do the TLS handshake as the client, and check that the server's certificate names `machine`. Blocks for up to
        the timeout of `sock`, which must have one. Raises OSError if the handshake or that check fails."""
        return dial(sock, self.client, machine)


def dial(sock: socket.socket, context: ssl.SSLContext, machine: str | None = None) -> TlsSocket:
    """Like `Certificate.dial`, with the given `context`. Without a `machine`, any name is accepted."""
    timeout_s = sock.gettimeout()
    assert timeout_s is not None
    encrypted = TlsSocket(sock, context, is_server=False)
    try:
        encrypted.shake_hands(timeout_s)
        if machine not in (None, found := encrypted.machine):
            raise ConnectionAbortedError(errno.ECONNABORTED, f"its certificate belongs to {found}, not {machine}")
    except BaseException:
        encrypted.close()
        raise
    return encrypted


def unverified() -> ssl.SSLContext:
    """A client's context that accepts any server. Never send a secret with it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@contextlib.contextmanager
def _for_openssl(path: Path, pem: str) -> Iterator[Path]:
    """Yield a file that OpenSSL can read and that contains `pem`, the decoded text of `path`.

    OpenSSL loads a key only from a file, and can't read UTF-16. So if an editor has changed the encoding or the line
    endings, this is a temporary copy. Otherwise it is `path` itself.
    """
    if path.read_bytes() == pem.encode("ascii"):
        yield path
    else:
        with tempfile.NamedTemporaryFile(dir=path.parent, prefix=path.name) as copy:  # only its owner may read it
            copy.write(pem.encode())
            copy.flush()
            yield Path(copy.name)


def machine_of(node: str) -> str:
    """The name in the certificate of the node with this id.

    A node that has set its data aside rejoins under a new id, `OLD-ID+SUFFIX`. Only the part before the "+" counts
    here, so the node keeps its certificate.
    """
    return f"node {node.partition('+')[0]}"
