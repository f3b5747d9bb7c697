"""Credentials: the file with which programs and people prove who they are, like `app.ddb`.

It is a JSON object with the addresses of the `servers`, the certificate of the cluster's `authority`, by which a client
knows that it talks to the right servers, and a secret `token`. Only its owner may read the file. The registry's
admin.ddb also names the `cluster` and its `members` (discovery/admin_file.py).

A token has 256 random bits, so nobody can guess it or recover it from its SHA-256 hash. The cluster stores only that
hash.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from ddb.errors import BadRequest
from ddb.strict_json import encode
from ddb.util import text
from ddb.util.paths import expanded

if TYPE_CHECKING:
    import ssl

ADMIN: Final = "admin.ddb"
"""The registry's file with the first administrator's credentials."""
NEW_ADMIN: Final = (
    "To create an administrator, run this on a node's host: ddb --server DATA-DIR/ddb.sock user add NAME --admin"
)
USES_MAX: Final = 1000
"""The most nodes that can join with one join code."""
CURVE: Final = "prime256v1"
"""The only curve that ddb offers for the TLS key exchange. With all curves enabled, OpenSSL 3.0 takes several
milliseconds to choose one. Every TLS implementation supports this one (RFC 8446 §9.1)."""


def new_token() -> str:
    """Generate a random token for a user."""
    import secrets  # slow to load, and a client never needs it

    return secrets.token_urlsafe(32)


def hash_token(token: str) -> str:
    """The SHA-256 hash of `token`, which the cluster stores in place of the token."""
    import hashlib  # slow to load, and a client never needs it

    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).hexdigest()


@dataclass(frozen=True, slots=True)
class Credentials:
    """The content of a credentials file. A server is "HOST:PORT" of a node, or "registry=HOST:PORT"."""

    servers: Sequence[str]
    authority: str  # a certificate, in PEM
    token: str = field(repr=False)
    cluster: str | None = None
    members: Mapping[str, str] = field(default_factory=dict, hash=False)  # addresses by id, oldest first

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Credentials:
        """Load the credentials in the file `path`. Raises BadRequest if it is unreadable or malformed."""
        try:
            found = json.loads(text.read(expanded(path)))
            servers = tuple(found["servers"])
            members = found.get("members")
            listed = (str(found.get("cluster")), members) if members and type(members) is dict else ()
            credentials = cls(servers, found["authority"], found["token"], *listed)
            fields = [*credentials.servers, credentials.authority, credentials.token]
            if not credentials.servers or not all(type(one) is str for one in fields):
                raise ValueError
            return credentials
        except OSError as error:
            is_lost = isinstance(error, FileNotFoundError) and os.path.basename(path) == ADMIN
            hint = f" Is it lost? {NEW_ADMIN}" if is_lost else ""
            raise BadRequest(f"Could not read the credentials file {path}: {error.strerror}.{hint}") from None
        except ValueError, LookupError, TypeError:
            raise BadRequest(f"{path} is not a valid credentials file. Create one with `ddb user add`.") from None

    def as_json(self) -> str:
        """The content of a new credentials file."""
        return json.dumps({"servers": self.servers, "authority": self.authority, "token": self.token}, indent=1) + "\n"

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the credentials to a new file that only its owner may read. Raises OSError, also if `path` exists."""
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(handle, "w", encoding="utf-8") as file:
            file.write(self.as_json())
            file.flush()
            os.fsync(handle)

    @property
    def introduction(self) -> bytes:
        """The encoded `auth` request, which a client sends first on each connection."""
        return encode({"op": "auth", "token": self.token})

    def context(self) -> ssl.SSLContext:
        """The TLS context for a client, which trusts only servers that this authority has certified. Raises BadRequest
        if `authority` is not a certificate."""
        return _context(self.authority)


@lru_cache(16)
def _context(authority: str) -> ssl.SSLContext:
    import ssl  # imported late, because it is slow to load and most clients don't use TLS

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ecdh_curve(CURVE)
    try:
        context.load_verify_locations(cadata=authority)
    except ssl.SSLError, ValueError:
        raise BadRequest("The `authority` field of the credentials contains no certificate.") from None
    return context
