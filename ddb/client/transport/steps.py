"""The steps that a call yields, and the answers that it gets back."""

from __future__ import annotations

import math
from collections.abc import Generator, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from ddb import wire
from ddb.client.requests import with_advice
from ddb.client.transport.deadlines import Expiry
from ddb.errors import BY_CODE, BadRequest, DdbError, Internal

T = TypeVar("T")
CLOSED: Final = "This client is closed; connect again."
LATE: Final = "no answer in time"


class Exchange(NamedTuple):
    """Send `payloads` to `address`, one behind the other on one connection. Give back a list with an `Answer` to each.

    If a reply has not come by `deadline_at`, close the connection, so that a late reply is never taken for another
    request's. While bytes come or go, the deadline moves on, at most until `end_at`. An open connection may be
    used again if no reply is missing on it. Each step of opening a new one (TCP, TLS, handshake) may take `connect_s`.

    If the node sends heartbeats, `silence_s` replaces `deadline_at`: give up when nothing has come for so long.

    With `check_cluster`, the node must say in the handshake that it is of the client's cluster. Send the payloads only
    after the handshake, unless they may `piggyback` along with it. If there are writes among them, they have an
    `expiry`.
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


class Sleep(NamedTuple):
    """Pause for `seconds`."""

    seconds: float


class Failed(Exception):
    """There is no reply. `reason` says why in a few words, as in "connection refused".

    `sent` is False only if the server surely did not receive the whole request. `connected` tells whether there was a
    connection at all.
    """

    def __init__(self, reason: str, *, sent: bool, connected: bool = True) -> None:
        super().__init__(reason)
        self.reason = reason
        self.sent = sent
        self.connected = connected

    @property
    def late(self) -> bool:
        """Whether only the time ran out."""
        return self.reason == LATE


def unconnected(reason: str) -> Failed:
    """The failure of a request that had no connection."""
    return Failed(reason, sent=False, connected=False)


Answer = bytes | Failed | DdbError
"""The payload of a reply, why there is none, or how the server refused the connection."""

Steps = Generator[Exchange | Sleep, Any, T]
"""The steps to a result of type T."""

Outcome = dict[str, Any] | DdbError
"""The outcome of one request among several: its reply, or the error."""


def is_success(answer: Answer) -> bool:
    """Whether `answer` is a reply that says "ok". It need not be decoded for that."""
    return isinstance(answer, bytes) and answer.startswith(b'{"ok":true')


def decoded(answer: Answer) -> Any:
    """Decode a reply. Raises Failed if it is not JSON, and the error if there is none."""
    if not isinstance(answer, bytes):
        raise answer
    try:
        return wire.decode_trusted(answer)
    except BadRequest as error:
        raise Failed(str(error), sent=True) from None


def error_of(address: str, reply: Any) -> DdbError:
    """The error that the reply of the server at `address` stands for."""
    if not isinstance(reply, dict):
        return Internal(f"{address} answered something that is no reply; is it a ddb server?")
    message = str(reply.get("message") or f"{address} answered {reply.get('error')!r} without a reason.")
    error = BY_CODE.get(str(reply.get("error")), Internal)(with_advice(message))
    error.fields = {name: value for name, value in reply.items() if name not in ("ok", "error", "message", "id")}
    return error
