"""All chance comes from the seed. Each process has its own numbers, so one that draws more does not shift the others.

The order of a set is chance, too. For strings, simulator.py fixes it with PYTHONHASHSEED. Most other objects are
ordered by their address in memory, so the sets of futures that Python makes get an order here.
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
    """A set that keeps the order in which its items came."""

    def __init__(self, items: Iterable[Any] = ()) -> None:
        self._items = dict.fromkeys(items)

    def __contains__(self, item: object) -> bool:
        return item in self._items

    def __iter__(self) -> Iterator[Any]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def __getattr__(self, name: str) -> Any:
        """All other methods of `set`, which then lose the order of new items."""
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
        """Remove an item, if it is there."""
        self._items.pop(item, None)


def order_sets() -> None:
    """Give asyncio ordered sets, and number the futures of threads. Call this after the imports."""
    for name in sys.modules.keys() & MODULES_WITH_SETS:
        vars(sys.modules[name])["set"] = OrderedSet
    numbers = itertools.count()
    future = importlib.import_module("concurrent.futures").Future
    future.__hash__ = lambda self: self.__dict__.setdefault("_number", next(numbers))


def _of_the_caller(method: str) -> Callable[..., Any]:
    return lambda *arguments, **keywords: getattr(scheduler.current.owner.random, method)(*arguments, **keywords)


def install() -> None:
    """Put seeded numbers in the place of Python's. `uuid`, `secrets` and `tempfile` get theirs from these."""
    for name in random.__all__:
        if hasattr(random.Random, name):
            setattr(random, name, _of_the_caller(name))
    vars(os)["urandom"] = vars(random)["_urandom"] = random.randbytes
    real_seed = random.Random.seed

    def seed(self: random.Random, a: Any = None, version: int = 2) -> None:
        real_seed(self, random.getrandbits(64) if a is None else a, version)

    random.Random.seed = seed  # type: ignore[method-assign]
