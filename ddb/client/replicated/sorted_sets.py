"""Sets that iterate and pop in sorted order, for the state of a replicated object.

The order of an ordinary set depends on the process, and on the items that the set once had. So `ready.pop()` would give
each program another job. A sorted order depends only on the items that are in the set now.

A command creates ordinary sets, and Python has no hook for that. So `SetSorter` replaces them afterwards.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

from ddb.client.replicated.attributes import attributes_of, set_attributes

_LEAVES: Final = frozenset((str, int, float, bool, bytes, type(None), date, datetime, timedelta, Decimal, UUID))
_OPERATIONS: Final = (
    "__and__ __or__ __sub__ __xor__ __rand__ __ror__ __rsub__ __rxor__ "
    "copy union intersection difference symmetric_difference"
)


def in_order(items: set[Any] | frozenset[Any]) -> list[Any]:
    """The `items` of any set, sorted."""
    unsorted = _unsorted(items)
    return sorted(unsorted, key=_key_for(unsorted))


def _unsorted(items: set[Any] | frozenset[Any]) -> list[Any]:
    return list(set.__iter__(items) if isinstance(items, set) else frozenset.__iter__(items))


def _key_for(items: list[Any]) -> Any:
    return None if set(map(type, items)) in ({str}, {int}) else _rank  # no key: the same order, but much faster


def _rank(item: Any) -> tuple[str, Any]:
    """A key that orders any two items, even of different types."""
    if isinstance(item, int | float | Decimal):
        return "number", item
    if isinstance(item, str):
        return "str", item
    if isinstance(item, bytes | timedelta):
        return type(item).__name__, item
    if isinstance(item, tuple):
        return "tuple", [_rank(part) for part in item]
    if isinstance(item, frozenset):
        return "frozenset", sorted(map(_rank, item))
    if isinstance(item, Enum):
        return type(item).__name__, _rank(item.value)
    if dataclasses.is_dataclass(item):
        return type(item).__name__, [_rank(getattr(item, field.name)) for field in dataclasses.fields(item)]
    return type(item).__name__, str(item)


class _Sorted:
    """The base of both kinds of sorted set. They print like ordinary sets, and a deep copy or a pickle of one is an
    ordinary set."""

    __slots__ = ()

    def __iter__(self: Any) -> Iterator[Any]:
        return iter(in_order(self))

    def __copy__(self: Any) -> Any:
        return self.copy()

    def __reduce__(self: Any) -> tuple[Any, ...]:
        # Make deep copies and pickles ordinary sets, which don't depend on this module.
        return (set if isinstance(self, set) else frozenset), (list(self),)

    def __repr__(self: Any) -> str:
        items = f"{{{repr(list(self))[1:-1]}}}" if self else ""
        return (items or "set()") if isinstance(self, set) else f"frozenset({items})"


class SortedSet(_Sorted, set[Any]):
    """A set that iterates in sorted order, and pops its smallest item."""

    __slots__ = ()

    def pop(self) -> Any:
        """Remove the smallest item, and return it."""
        if not self:
            raise KeyError("pop from an empty set")
        items = _unsorted(self)
        first = min(items, key=_key_for(items))
        self.remove(first)
        return first


class SortedFrozenSet(_Sorted, frozenset[Any]):
    """A frozenset that iterates in sorted order."""

    __slots__ = ()


_SORTED: Final[dict[type, Any]] = {
    set: SortedSet,
    SortedSet: SortedSet,
    frozenset: SortedFrozenSet,
    SortedFrozenSet: SortedFrozenSet,
}


def _with_sorted_result(operation: Callable[..., Any]) -> Callable[..., Any]:
    def method(*arguments: Any) -> Any:
        result = operation(*arguments)
        return result if result is NotImplemented else _SORTED[type(result)](result)

    return method


# Make set operations return sorted sets, so that `(ready - busy).pop()` also gives the same item in every program.
for _name in _OPERATIONS.split():
    setattr(SortedSet, _name, _with_sorted_result(getattr(set, _name)))
    setattr(SortedFrozenSet, _name, _with_sorted_result(getattr(frozenset, _name)))


class SetSorter:
    """One pass over a state that replaces ordinary sets by sorted ones. It descends into containers, and into objects
    for whose class `is_own` is true. It leaves other objects alone, such as a logger."""

    def __init__(self, is_own: Callable[[type], bool]) -> None:
        self._is_own = is_own
        self._done: dict[int, tuple[Any, Any]] = {}  # by `id()`: each value visited so far, and its replacement

    def sort(self, value: Any) -> Any:
        """Return `value`, changed in place if that is possible, or else its replacement."""
        if type(value) in _LEAVES:
            return value
        if id(value) not in self._done:
            self._done[id(value)] = (value, value)  # in case it contains itself
            self._done[id(value)] = (value, self._sorted(value))
        return self._done[id(value)][1]

    def sort_attributes(self, owner: object, attributes: dict[str, Any]) -> None:
        """Replace the sets in the given `attributes` of `owner`."""
        if changes := self._changes(attributes, attributes.values()):
            set_attributes(owner, changes)

    def _sorted(self, value: Any) -> Any:
        kind = type(value)
        if kind in _SORTED:
            items = self._replaced(_unsorted(value))
            return value if items is None and kind is _SORTED[kind] else _SORTED[kind](items or value)
        if isinstance(value, tuple):
            items = self._replaced(value)
            return value if items is None else tuple.__new__(kind, items)
        if isinstance(value, dict):
            if (keys := self._replaced(value)) is not None:
                # The new key equals the old one, so the dictionary would keep the old unless it is popped.
                for key in keys:
                    value[key] = value.pop(key)
            for key, new in self._changes(value, value.values()).items():
                value[key] = new
        elif isinstance(value, list | deque):
            for index, new in self._changes(range(len(value)), value).items():
                value[index] = new
        elif self._is_own(kind):
            self.sort_attributes(value, attributes_of(value))
        return value

    def _changes(self, places: Iterable[Any], values: Iterable[Any]) -> dict[Any, Any]:
        """Sort the sets within `values`. Returns the values that must be replaced, by their key or index from
        `places`."""
        if _LEAVES.issuperset(map(type, values)):
            return {}
        pairs = zip(places, values, strict=True)
        return {place: new for place, old in pairs if type(old) not in _LEAVES and (new := self.sort(old)) is not old}

    def _replaced(self, items: Any) -> list[Any] | None:
        """Return `items` as a list with their sets replaced, or None if no item had to be replaced."""
        changes = self._changes(range(len(items)), items)
        return [changes.get(index, item) for index, item in enumerate(items)] if changes else None
