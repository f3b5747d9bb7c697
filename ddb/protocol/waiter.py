"""Clients wait for the reply to a read or a write through a `Responder`, or a `Continuation` waits in their place."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ddb.errors import DdbError


class Waiter(Protocol):
    """Somebody who waits for a reply."""

    @property
    def deadline(self) -> float:
        """Until when it waits, in seconds of the replica's clock."""

    @property
    def done(self) -> bool:
        """Whether it has its reply."""

    @property
    def is_writable(self) -> bool:
        """Whether a reply of any size may be given now. If not, its connection applies backpressure."""

    def reply(self, body: bytes) -> None:
        """Hand over the reply, an encoded JSON object. A second one is ignored."""

    def fail(self, error: DdbError) -> None:
        """Hand over a failure instead."""


class Continuation:
    """Calls `then` with the reply, or `give_up` with the failure."""

    is_writable = True

    def __init__(
        self,
        deadline: float,
        then: Callable[[bytes], object] = lambda body: None,
        give_up: Callable[[DdbError], object] = lambda error: None,
    ) -> None:
        self.deadline = deadline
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
