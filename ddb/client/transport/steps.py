"""The steps that a call yields, and the answers that it gets back.

They are the interface between the failover, which only decides, and the connections, which do the I/O.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Sequence
from typing import Any, Final, NamedTuple

from ddb import strict_json
from ddb.client.requests import with_advice
from ddb.client.transport.deadlines import Expiry
from ddb.errors import BY_CODE, BadRequest, DdbError, Internal

CLOSED: Final = "This client is closed; connect again."
LATE: Final = "no answer in time"


class Exchange(NamedTuple):
    """A step: send `payloads` to `address` on one connection, and give the call a list with an `Answer` to each.

    If a reply has not come by `deadline_at`, stop using the connection, so that a late reply is never mistaken for that
    of another request. As long as bytes come or go, the deadline is extended, but not beyond `end_at`. If the node
    sends heartbeats, `silence_s` replaces the deadline: give up when nothing has come for that long.

    An open connection may be reused if no reply is missing on it. Each stage of opening a new one (TCP, TLS, handshake)
    may take `connect_s`.

    With `check_cluster`, the handshake must show that the node belongs to the client's cluster. The payloads wait for
    the end of the handshake, unless `piggyback` allows them to be sent with it. If there are writes among them,
    `expiry` is their deadline. Unless the program has `chosen` the address, a node that names an unrelated cluster in
    the handshake is refused, too (known_cluster.py).
    """

    address: str
    payloads: Sequence[bytes]
    deadline_at: float
    end_at: float
    check_cluster: bool = False
    silence_s: float | None = None
    connect_s: float = math.inf
    piggyback: bool = False
    expiry: Expiry | None = None
    chosen: bool = False


class Sleep(NamedTuple):
    """A step: sleep for `seconds`."""

    seconds: float


class Failed(Exception):
    """A request got no reply. `reason` says why in a few words, such as "connection refused".

    `sent` is False only if the server certainly did not receive the whole request. `connected` tells whether there was
    a connection at all. `untrusted` means that a server is there, but is too old or doesn't fit the client's
    credentials.
    """

    def __init__(self, reason: str, *, sent: bool, connected: bool = True, untrusted: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.sent = sent
        self.connected = connected
        self.untrusted = untrusted

    @property
    def late(self) -> bool:
        """Whether the failure is a timeout, and not a refused or broken connection."""
        return self.reason == LATE


def unconnected(reason: str, untrusted: bool = False) -> Failed:
    """Return the failure of a request for which no connection could be opened."""
    return Failed(reason, sent=False, connected=False, untrusted=untrusted)


Answer = bytes | Failed | DdbError
"""The answer to one request: the reply's bytes, a `Failed` if none came, or the error of a refused handshake."""

type Steps[T] = Generator[Exchange | Sleep, Any, T]
"""A generator that yields steps, is sent their answers, and returns a result of type T."""

Outcome = dict[str, Any] | DdbError
"""The outcome of one request among several: its reply, or the error."""


def is_success(answer: Answer) -> bool:
    """Whether `answer` is a successful reply. This checks only the first bytes, which is faster than decoding."""
    return isinstance(answer, bytes) and answer.startswith(b'{"ok":true')


def decoded(answer: Answer) -> Any:
    """Decode a reply. Raises Failed if it is not JSON. If `answer` is an exception, raises that."""
    if not isinstance(answer, bytes):
        raise answer
    try:
        return strict_json.decode_trusted(answer)
    except BadRequest as error:
        raise Failed(str(error), sent=True) from None


def error_of(address: str, reply: Any) -> DdbError:
    """Convert the error `reply` of the server at `address` into an exception."""
    if not isinstance(reply, dict):
        return Internal(f"{address} sent an invalid reply; is it a ddb server?")
    message = str(reply.get("message") or f"{address} returned error {reply.get('error')!r} with no message.")
    error = BY_CODE.get(str(reply.get("error")), Internal)(with_advice(message))
    error.fields = {name: value for name, value in reply.items() if name not in ("ok", "error", "message", "id")}
    return error
