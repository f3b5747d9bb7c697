"""The prefix that keys have in common."""

from collections.abc import Sequence


def common_prefix(keys: Sequence[str]) -> str:
    """The longest text with which all `keys` begin."""
    first, last = min(keys, default=""), max(keys, default="")
    return next((first[:length] for length, letter in enumerate(first) if letter != last[length]), first)


def folder_of(prefix: str) -> str:
    """`prefix` up to its last slash, or an empty string."""
    return prefix[: prefix.rfind("/") + 1]
