"""Counts and lists in messages for people."""

from __future__ import annotations

from collections.abc import Iterable


def plural(count: int, noun: str, commas: bool = True) -> str:
    """`count` with the right form of a regular `noun`: "0 keys", "1 key", "2,500 keys".

    Turn `commas` off in a result that scripts may parse.
    """
    number = f"{count:,}" if commas else str(count)
    return f"{number} {noun}" if count == 1 else f"{number} {noun}s"


def listed(names: Iterable[str]) -> str:
    """The `names` in sorted order: "n1, n2 and n3"."""
    names = sorted(names)
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)
