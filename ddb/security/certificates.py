"""Keys and certificates (X.509, RFC 5280) for the curve P-256, and the authority that issues them.

Python's `ssl` can use certificates but can't create them, so this file encodes (DER) and signs (ECDSA) them itself.
OpenSSL does all handshakes and verification. Python's arithmetic is not constant-time, so the duration of signing could
leak the key. For that reason only the authority signs with this code, and seldom: when the registry starts, and for a
machine that has shown a valid join code.

A certificate names a machine: `registry`, or `node ID`. It also has the host names and addresses at which clients reach
the machine. It does not expire: a member that is removed from its cluster is refused by its id.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
import ssl
import textwrap
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from ipaddress import ip_address
from typing import Final

# The elliptic curve y² = x³ - 3x + b, modulo the prime P. G is its base point, and N is the order of G (FIPS 186-4,
# D.1.2.3).
P: Final = 2**256 - 2**224 + 2**192 + 2**96 - 1
N: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
G: Final = (
    0x6B17D1F2E12C4247F8BCE6E563A440F277037D812DEB33A0F4A13945D898C296,
    0x4FE342E2FE1A7F9B8EE7EB4A7C0F9E162BCE33576B315ECECBB6406837BF51F5,
)

Point = tuple[int, int] | None
"""A point (x, y) on the curve. None is the point at infinity, the neutral element of addition."""


# --- signatures ---------------------------------------------------------------------------------------------------


def _add(a: Point, b: Point) -> Point:
    if a is None or b is None:
        return a or b
    if a[0] != b[0]:
        slope = (b[1] - a[1]) * pow(b[0] - a[0], -1, P)
    elif a == b:
        slope = 3 * (a[0] * a[0] - 1) * pow(2 * a[1], -1, P)
    else:
        return None
    x = (slope * slope - a[0] - b[0]) % P
    return x, (slope * (a[0] - x) - a[1]) % P


def _multiply(number: int, point: Point) -> Point:
    result: Point = None
    while number:
        if number & 1:
            result = _add(result, point)
        number >>= 1
        point = _add(point, point)
    return result


@dataclass(frozen=True)
class Key:
    """A private key."""

    secret: int

    @classmethod
    def new(cls) -> Key:
        """A random key."""
        return cls(1 + secrets.randbelow(N - 1))

    @classmethod
    def from_pem(cls, text: str) -> Key:
        """Parse a private key in the format that the property `pem` produces. Raises ValueError for any other text."""
        _, found, rest = text.partition("-----BEGIN EC PRIVATE KEY-----")
        der = base64.b64decode(rest.partition("-----END")[0])
        if not found or der[:7] != bytes.fromhex("30770201010420"):
            raise ValueError("no P-256 private key found")
        return cls(int.from_bytes(der[7:39], "big"))

    @cached_property
    def public(self) -> bytes:
        """The public key, as an uncompressed point (SEC 1 §2.3.3)."""
        x, y = _multiply(self.secret, G) or G
        return b"\4" + x.to_bytes(32, "big") + y.to_bytes(32, "big")

    @property
    def pem(self) -> str:
        """The private key in PEM, the text format that OpenSSL reads (RFC 5915)."""
        der = _sequence(
            _integer(1), _der(4, self.secret.to_bytes(32, "big")), _der(0xA0, _CURVE), _der(0xA1, _bits(self.public))
        )
        return _pem("EC PRIVATE KEY", der)

    def sign(self, message: bytes) -> bytes:
        """The signature of `message`: ECDSA with SHA-256 (FIPS 186-4 §6.4)."""
        digest = hashlib.sha256(message).digest()
        # A nonce that is guessed or reused reveals the private key. So derive it from the key, the message and random
        # bytes: it stays safe even if the random generator is weak.
        seed = self.secret.to_bytes(32, "big") + digest + secrets.token_bytes(32)
        nonce = int.from_bytes(hashlib.sha512(seed).digest(), "big") % N
        r = (_multiply(nonce, G) or G)[0] % N
        s = pow(nonce, -1, N) * (int.from_bytes(digest, "big") + r * self.secret) % N
        return _sequence(_integer(r), _integer(s))


# --- DER (X.690) --------------------------------------------------------------------------------------------------


def _der(tag: int, *parts: bytes) -> bytes:
    body = b"".join(parts)
    if len(body) < 128:
        return bytes([tag, len(body)]) + body
    length = len(body).to_bytes((len(body).bit_length() + 7) // 8, "big")
    return bytes([tag, 128 + len(length)]) + length + body


def _sequence(*parts: bytes) -> bytes:
    return _der(0x30, *parts)


def _integer(value: int) -> bytes:
    return _der(2, value.to_bytes(value.bit_length() // 8 + 1, "big"))


def _bits(data: bytes) -> bytes:
    return _der(3, b"\0", data)


def _id(encoded: str) -> bytes:
    """An object identifier, given as the hexadecimal digits of its encoding."""
    return _der(6, bytes.fromhex(encoded))


def _extension(id: str, *value: bytes, critical: bool = False) -> bytes:
    return _sequence(_id(id), _der(1, b"\xff") if critical else b"", _der(4, *value))


def _pem(label: str, der: bytes) -> str:
    text = base64.b64encode(der).decode()
    return "\n".join([f"-----BEGIN {label}-----", *textwrap.wrap(text, 64), f"-----END {label}-----", ""])


_CURVE: Final = _id("2a8648ce3d030107")  # prime256v1
_PUBLIC_KEY: Final = _sequence(_id("2a8648ce3d0201"), _CURVE)  # id-ecPublicKey
_SIGNATURE: Final = _sequence(_id("2a8648ce3d040302"))  # ecdsa-with-SHA256
# The validity period of every certificate: from 1970 to 9999, so that a machine with a wrong clock accepts it, too.
_VALIDITY: Final = _sequence(_der(0x17, b"700101000000Z"), _der(0x18, b"99991231235959Z"))


# --- certificates -------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Authority:
    """The certificate authority of one cluster: its private `key`, and its self-signed `certificate` in PEM."""

    key: Key
    certificate: str

    @classmethod
    def new(cls) -> Authority:
        """Create an authority with a new random key."""
        key = Key.new()
        name = _name_of_authority(key)
        extensions = (
            _extension("551d13", _sequence(_der(1, b"\xff")), critical=True),  # basicConstraints: CA
            _extension("551d0f", _der(3, b"\1\6"), critical=True),  # keyUsage: keyCertSign, cRLSign
        )
        return cls(key, _issue(key, name, name, key.public, extensions))

    def issue(self, machine: str, public: bytes, hosts: Iterable[str]) -> str:
        """Issue a certificate, in PEM, for `machine` and its `public` key. It is valid for the names and addresses in
        `hosts`."""
        extensions = (
            _extension("551d13", _sequence(), critical=True),  # basicConstraints: no CA
            _extension("551d0f", _der(3, b"\7\x80"), critical=True),  # keyUsage: digitalSignature
            _extension("551d25", _sequence(_id("2b06010505070301"), _id("2b06010505070302"))),  # TLS servers, clients
            _extension("551d11", _sequence(*map(_alternative, sorted(set(hosts))))),  # subjectAltName
        )
        return _issue(self.key, _name_of_authority(self.key), _name(machine), public, extensions)


def fingerprint(certificate: str) -> bytes:
    """The SHA-256 digest of a `certificate` in PEM. A joining node recognises the authority by it. Raises ValueError if
    the text is not PEM."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).digest()


def key_in(certificate: bytes) -> bytes:
    """Extract the public key from a `certificate` in DER. Works only for certificates that this module has issued."""
    return certificate.partition(_PUBLIC_KEY + b"\3\x42\0")[2][:65]


def is_host(name: str) -> bool:
    """Whether `name` is a host name or an IP address that can be put into a certificate."""
    try:
        return len(_alternative(name)) > 2
    except UnicodeError:
        return False


def is_for(certificate: str, host: str) -> bool:
    """Whether `certificate`, in PEM, is valid for the host name or IP address `host`. Raises ValueError if the text is
    not PEM."""
    if not is_host(host):
        return False
    wanted, certified = _alternative(host), ssl.PEM_cert_to_DER_cert(certificate)
    # The tag 0x82 marks a host name. Those are compared without case, but the bytes of an IP address are not.
    return wanted in certified or (wanted[0] == 0x82 and wanted.lower() in certified.lower())


def is_of(certificate: str, machine: str) -> bool:
    """Whether `certificate`, in PEM, was issued to `machine`. Raises ValueError if the text is not PEM."""
    return _name(machine) in ssl.PEM_cert_to_DER_cert(certificate)


def _name(text: str) -> bytes:
    """Encode the X.509 name `CN=text` in DER."""
    return _sequence(_der(0x31, _sequence(_id("550403"), _der(12, text.encode()))))


def _name_of_authority(key: Key) -> bytes:
    return _name(f"authority {_key_id(key.public).hex()}")


def _alternative(name: str) -> bytes:
    """Encode an IP address or a host name as an entry of the extension subjectAltName."""
    try:
        return _der(0x87, ip_address(name).packed)
    except ValueError:
        return _der(0x82, name.encode("idna"))


def _key_id(public: bytes) -> bytes:
    return hashlib.sha256(public).digest()[:20]


def _issue(key: Key, issuer: bytes, subject: bytes, public: bytes, extensions: Iterable[bytes]) -> str:
    key_ids = (
        _extension("551d0e", _der(4, _key_id(public))),  # subjectKeyIdentifier
        _extension("551d23", _sequence(_der(0x80, _key_id(key.public)))),  # authorityKeyIdentifier
    )
    body = _sequence(
        _der(0xA0, _integer(2)),  # version 3
        _integer(1 + secrets.randbits(126)),
        _SIGNATURE,
        issuer,
        _VALIDITY,
        subject,
        _sequence(_PUBLIC_KEY, _bits(public)),
        _der(0xA3, _sequence(*extensions, *key_ids)),
    )
    return _pem("CERTIFICATE", _sequence(body, _SIGNATURE, _bits(key.sign(body))))
