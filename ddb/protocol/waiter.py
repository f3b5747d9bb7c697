"""How a read or a write delivers its reply: to a `Waiter`.

For a client's request, the waiter is a responder (net/responders.py). Code inside the node that wants a
callback instead uses a `Continuation`.
"""

from __future__ import annotations

from collections.abc import Callable, Sized
from typing import Protocol

from ddb.errors import DdbError


class Pipeline(Protocol):
    """A client's connection, as fair queuing sees it (replica/fair_queue.py)."""

    @property
    def pending(self) -> Sized:
        """The requests whose replies have not been sent yet."""


class Waiter(Protocol):
    """The receiver of the reply to one request."""

    @property
    def connection(self) -> Pipeline | None:
        """The client connection that sent the request, or None if it came from a node."""

    @property
    def reply_by(self) -> float:
        """The moment at which the request times out, in seconds of the replica's clock."""

    @property
    def done(self) -> bool:
        """Whether the request has been answered, with a reply or a failure."""

    @property
    def is_writable(self) -> bool:
        """Whether the waiter can take a large reply now. False while its connection is full (backpressure)."""

    def reply(self, body: bytes) -> None:
        """Deliver the reply, an encoded JSON object. Any later reply is ignored."""

    def fail(self, error: DdbError) -> None:
        """Deliver `error` instead of a reply."""


class Continuation:
    """A `Waiter` that calls `then` with the reply, or `give_up` with the error."""

    is_writable = True
    connection = None

    def __init__(
        self,
        reply_by: float,
        then: Callable[[bytes], object] = lambda body: None,
        give_up: Callable[[DdbError], object] = lambda error: None,
    ) -> None:
        self.reply_by = reply_by
        self.done = False
        self._then = then
        self._give_up = give_up

    def reply(self, body: bytes) -> None:
        if not self.done:
            self.done = True
            self._then(body)

    def fail(self, error: DdbError) -> None:
        if not self.done:
            self.done = True
            self._give_up(error)
