"""A server asks another one a few questions as an ordinary client, without blocking its event loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from ddb import strict_json, wire
from ddb.errors import DdbError
from ddb.net.addresses import Encrypt
from ddb.net.loop import Loop
from ddb.protocol.host_port import parse_address

TIMEOUT_S: Final = 3.0


def inquire(
    loop: Loop,
    address: str,
    encrypt: Encrypt | None,
    requests: Sequence[dict[str, Any]],
    done: Callable[..., None],
    bind_host: str | None = None,
) -> None:
    """Send `requests` on a new connection. Call `done` with the first error message, or else the reason why the
    connection ended, and one reply for each request. A reply is empty if its request failed, or got no answer within
    TIMEOUT_S."""
    replies: list[dict[str, Any]] = []
    errors: list[str] = []

    def on_payload(payload: bytes) -> None:
        try:
            reply = strict_json.decode(payload)
        except DdbError:
            reply = {}
        replies.append(reply if reply.get("ok") is True else {})
        if "message" in reply:
            errors.append(str(reply["message"]))
        if len(replies) == len(requests):
            channel.close()

    channel = loop.connect(parse_address(address), TIMEOUT_S / 2, bind_host, encrypt)
    channel.on_open = lambda: channel.send(b"".join(wire.frame(strict_json.encode(request)) for request in requests))
    channel.on_payload = on_payload
    channel.on_close = lambda: done(
        errors[0] if errors else channel.reason, *replies, *({} for _ in requests[len(replies) :])
    )
    loop.call_later(TIMEOUT_S, channel.close)
