"""An age, as nodes send it and as lists show it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from ddb.util.durations import duration


class Age(NamedTuple):
    """How long ago something happened. Unless it `is_exact`, `seconds` is a lower bound, or None if it is unknown."""

    seconds: float | None
    is_exact: bool

    @classmethod
    def between(cls, then_ms: int, now_ms: int, is_exact: bool = True) -> Age:
        """The age of the moment `then_ms`, which may come from a clock that is ahead."""
        return cls(max(now_ms - then_ms, 0) / 1000, is_exact)

    @classmethod
    def from_reply(cls, reply: Mapping[str, Any], name: str = "age") -> Age:
        """The age in the field `name`. It is unknown if the field is missing."""
        return cls(reply.get(name), reply.get(f"{name}_is_exact", False))

    def fields(self, name: str, unit: str = "") -> dict[str, Any]:
        """This age as two fields of JSON."""
        return {name + unit: self.seconds, f"{name}_is_exact": self.is_exact}

    def __str__(self) -> str:
        if self.seconds is None:
            return "?"
        units_max = 3 if self.seconds // 86400 == 1 else 2  # "1d5h" could be 4 % too low
        return ("" if self.is_exact else ">") + duration(round(self.seconds), units_max)


ABSENT: Final = Age(None, True)
"""The age of something that does not exist, such as the oldest item of an empty queue."""
