"""A problem that lasts is logged when it begins, and not at every retry."""

from __future__ import annotations


class LogOnce:
    """Remembers the messages that currently apply."""

    def __init__(self) -> None:
        self._current: tuple[str, ...] = ()

    def new(self, *messages: str) -> list[str]:
        """Record that only `messages` apply now. Returns those that didn't at the last call."""
        before, self._current = self._current, messages
        return [message for message in messages if message not in before]
