"""Formats a length of time. ranges.py parses one."""

from __future__ import annotations

from typing import Final

_UNITS: Final = ((86400, "d", "d"), (3600, "h", "h"), (60, "m", "min"), (1, "s", "s"))


def duration(seconds: float, units_max: int = 2, is_prose: bool = False) -> str:
    """Such as "4m59s", which options accept, or "4 min 59 s" in prose. Units after the first `units_max` are cut off.
    A fraction of a second is kept, so round `seconds` first."""
    parts: list[str] = []
    for unit_s, short, long in _UNITS:
        count, seconds = divmod(seconds, unit_s) if unit_s > 1 else (seconds, 0)
        if count or (unit_s == 1 and not parts):
            parts.append(f"{count:.13g} {long} " if is_prose else f"{count:.13g}{short}")
        elif parts:
            parts.append("")
    return "".join(parts[:units_max]).strip()
