"""Reads the trace of a simulated node."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

from ddb.net.streams import Event


class Reader:
    """Collects trace events. It stands in for a client's `Responder`, connection and stream."""

    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.is_writable = True
        self.connection = SimpleNamespace(await_reply=lambda responder: None, on_close=None, sock="")

    def open(self, body: bytes, rev: None, kind: bytes) -> Reader:
        return self

    def send(self, events: list[Event]) -> None:
        self.events += [json.loads(event.body) for event in events]

    def told(self, **wanted: Any) -> list[dict[str, Any]]:
        return [event for event in self.events if wanted.items() <= event.items()]
