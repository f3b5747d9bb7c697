"""Counts in messages for people."""

from __future__ import annotations


def plural(count: int, noun: str, commas: bool = True) -> str:
    """`count` with the right form of a regular `noun`: "0 keys", "1 key", "2,500 keys".

    Turn `commas` off in a result that scripts may parse.
    """
    number = f"{count:,}" if commas else str(count)
    return f"{number} {noun}" if count == 1 else f"{number} {noun}s"
