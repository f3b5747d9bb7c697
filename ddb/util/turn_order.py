"""The order in which connections get turns for their large requests.

With round robin alone, a put of 200 KiB would wait for every other connection's batch of 10,000 keys. If the cheapest
request always went first, a batch might wait forever. So the two orders alternate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable


def turn_order[T](turn: int, oldest_first: Iterable[T], cost: Callable[[T], int]) -> list[T]:
    """The order for turn number `turn`. Costs are rounded to a power of two, so similar requests keep their places."""
    if turn % 2:
        return sorted(oldest_first, key=lambda waiting: cost(waiting).bit_length())
    return list(oldest_first)
