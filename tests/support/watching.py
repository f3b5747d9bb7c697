"""Fakes that give a test control over a watcher's connection."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from ddb import wire
from ddb.errors import DdbError
from ddb.net.streams import Stream, as_frame


class FakeConnection:
    """A connection whose output stays buffered until the test drains it."""

    def __init__(self) -> None:
        self.sock: object | None = object()
        self.pending: list[Any] = []
        self.sent: list[bytes] = []
        self.waiting: list[int] = []
        self.closing = False
        self.stream: Stream | None = None
        self.on_close: Callable[[], None] | None = None
        self.most_bytes = 0
        self.has_heartbeats = False

    @property
    def output_bytes(self) -> int:
        return sum(self.waiting)

    def send(self, data: bytes) -> None:
        assert not self.closing, "nothing is sent behind the end"
        self.sent.append(data)
        self.waiting.append(len(data))
        self.most_bytes = max(self.most_bytes, self.output_bytes)

    def mark_dirty(self) -> None:
        pass

    def end_stream(self) -> None:
        self.stream = None
        self.closing = True

    def drain(self, pieces: int | None = None) -> None:
        """Simulate the client reading `pieces` chunks of output. With None, keep reading until there is no more."""
        while True:
            del self.waiting[: len(self.waiting) if pieces is None else pieces]
            if self.stream is None or self.sock is None or not self.stream.is_ready:
                return
            self.stream.resume()
            if pieces is not None:
                return

    def events(self) -> list[dict[str, Any]]:
        """Return all the messages sent so far, decoded from JSON."""
        parser = wire.FrameBuffer(1 << 30)
        return [json.loads(payload) for payload in parser.feed(b"".join(self.sent))]


class FakeResponder:
    """A responder that records the stream that was opened on it, or the error that it failed with."""

    def __init__(self) -> None:
        self.connection = FakeConnection()
        self.reply_by = 5.0
        self.error: DdbError | None = None
        self.first: dict[str, Any] | None = None

    @property
    def done(self) -> bool:
        return self.error is not None or self.first is not None

    def open(self, body: bytes, rev: int) -> Stream:
        self.first = json.loads(body)
        assert self.first is not None and self.first["rev"] == rev
        self.connection.stream = Stream(self.connection, as_frame)  # type: ignore[arg-type]
        return self.connection.stream

    def fail(self, error: DdbError) -> None:
        self.error = error
