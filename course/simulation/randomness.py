"""Derives all randomness from the seed.

Each process has its own generator, so drawing more numbers in one process doesn't affect the others.

The iteration order of a set is another source of randomness. For strings, simulator.py pins it with PYTHONHASHSEED.
Most other objects hash by memory address, so this module gives the standard library's sets of futures a fixed order.
"""

import importlib
import itertools
import os
import random
import sys
from collections.abc import Callable, Iterable, Iterator, MutableSet
from typing import Any

from course.simulation.scheduler import scheduler

MODULES_WITH_SETS = ("asyncio.tasks", "asyncio.taskgroups")


class OrderedSet(MutableSet[Any]):
    """A set that preserves insertion order."""

    def __init__(self, items: Iterable[Any] = ()) -> None:
        self._items = dict.fromkeys(items)

    def __contains__(self, item: object) -> bool:
        return item in self._items

    def __iter__(self) -> Iterator[Any]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def __getattr__(self, name: str) -> Any:
        """Delegate any other method to `set`. Items added this way don't keep their insertion order."""
        method = getattr(set, name)

        def call(*others: Any) -> Any:
            items = set(self)
            result = method(items, *others)
            self._items = dict.fromkeys([*filter(items.__contains__, self), *items])
            return result

        return call

    def add(self, item: Any) -> None:
        """Add an item."""
        self._items[item] = None

    def discard(self, item: Any) -> None:
        """Remove an item if it is present."""
        self._items.pop(item, None)


def order_sets() -> None:
    """Make asyncio use ordered sets, and give `concurrent.futures` futures deterministic hashes.

    Call this after the program's libraries are imported.
    """
    for name in sys.modules.keys() & MODULES_WITH_SETS:
        vars(sys.modules[name])["set"] = OrderedSet
    numbers = itertools.count()
    future = importlib.import_module("concurrent.futures").Future
    future.__hash__ = lambda self: self.__dict__.setdefault("_number", next(numbers))


def _of_the_caller(method: str) -> Callable[..., Any]:
    return lambda *arguments, **keywords: getattr(scheduler.current.owner.random, method)(*arguments, **keywords)


def install() -> None:
    """Replace Python's sources of randomness with seeded ones. This also covers `uuid`, `secrets` and `tempfile`."""
    for name in random.__all__:
        if hasattr(random.Random, name):
            setattr(random, name, _of_the_caller(name))
    vars(os)["urandom"] = vars(random)["_urandom"] = random.randbytes
    real_seed = random.Random.seed

    def seed(self: random.Random, a: Any = None, version: int = 2) -> None:
        real_seed(self, random.getrandbits(64) if a is None else a, version)

    random.Random.seed = seed  # type: ignore[method-assign]
