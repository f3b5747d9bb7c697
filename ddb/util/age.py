"""An age, as nodes send it and as lists show it."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Final, NamedTuple

_UNITS_S: Final = {"d": 86400, "h": 3600, "m": 60, "s": 1}
_ONE_UNIT_FROM: Final = 50  # "50m" is right within 2 %, but "2m" may be a third too low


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
        bound, whole_s = "" if self.is_exact else ">", round(self.seconds)
        for (unit, unit_s), (small, small_s) in pairwise(_UNITS_S.items()):
            count, rest = whole_s // unit_s, whole_s % unit_s // small_s
            if count >= 2:
                return f"{bound}{count}{unit}" + (f"{rest}{small}" if rest and count < _ONE_UNIT_FROM else "")
        return f"{bound}{whole_s}s"


ABSENT: Final = Age(None, True)
"""The age of something that does not exist, such as the oldest item of an empty queue."""
