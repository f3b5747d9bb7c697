"""Faults to plant in a front. Each edits the requests that reach it, or its replies."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

from tests.programs.reference_comparison import Send
from tests.support.consul import Reply

Fault = Callable[[Send], Send]


def in_request(pattern: str, replacement: str) -> Fault:
    """Replace `pattern` in the target and in the body."""

    def edit(data: bytes) -> bytes:
        return re.sub(pattern.encode(), replacement.encode(), data)

    return lambda send: lambda method, target, body: send(method, edit(target.encode()).decode(), body and edit(body))


def in_reply(edit: Callable[[Reply], Reply]) -> Fault:
    return lambda send: lambda *request: edit(send(*request))


def in_body(pattern: bytes, replacement: bytes | Callable[[re.Match[bytes]], bytes]) -> Fault:
    return in_reply(lambda reply: replace(reply, body=re.sub(pattern, replacement, reply.body)))


def _without_known_leader(reply: Reply) -> Reply:
    return replace(reply, headers={name: text for name, text in reply.headers.items() if "knownleader" not in name})


def _no_index_for_missing_keys(reply: Reply) -> Reply:
    is_missing = reply.status == 404 and "x-consul-index" in reply.headers
    return replace(reply, headers={**reply.headers, "x-consul-index": "0"}) if is_missing else reply


def _falling_indexes(send: Send) -> Send:
    """Equal indexes stay equal, and the header stays above them."""

    mirrored = in_body(rb'(?<=(?:Create|Modify)Index":) ?\d+', lambda found: b"%d" % (10**9 - int(found[0])))(send)

    def falling(method: str, target: str, body: bytes | None) -> Reply:
        reply = mirrored(method, target, body)
        if "x-consul-index" in reply.headers:
            reply.headers["x-consul-index"] = str(10**9 if "recurse" in target else 10**9 - reply.index)
        return reply

    return falling


FAULTS: dict[str, tuple[Fault, str]] = {
    "flags pass through a float": (in_body(rb'(?<="Flags":) ?\d+', lambda found: b"%d" % float(found[0])), "'Flags'"),
    "an empty value is not null": (in_body(rb'"Value": ?null', b'"Value":""'), "'Value': ''"),
    "every write creates its key anew": (
        in_body(rb'"CreateIndex": ?\d+,\s*"ModifyIndex": ?(\d+)', rb'"CreateIndex":\1,"ModifyIndex":\1'),
        "'CreateIndex'",
    ),
    "indexes fall": (_falling_indexes, "ranks of new indexes': [0"),
    "a header is missing": (in_reply(_without_known_leader), "knownleader"),
    "a missing key has the index 0": (in_reply(_no_index_for_missing_keys), "too low"),
    "an error has other words": (in_body(b"invalid session", b"unknown session"), "unknown session"),
    "cas is ignored": (in_request(r"\bcas=", "ignored="), "cas="),
    "release stores other flags": (in_request(r"\brelease=", "flags=7&release="), "'Flags': 7"),
    "queries don't block": (in_request(r"\bindex=", "ignored="), "'waited': False"),
}
"""Each fault, and a text that the report of the difference must contain."""
