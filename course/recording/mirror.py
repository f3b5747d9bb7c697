"""A copy of the objects that the variables of one process reach. Comparing an object with its copy finds its changes.

Each object has one copy with one number, however many names it has. So the page can tell which names share an object.

A copy keeps its object alive, but a program may rely on Python to close a socket that it drops. So the mirror counts
references as Python does, and `collect` releases the objects that the program has dropped.
"""

import sys
from collections.abc import Callable, Collection, Iterator
from itertools import compress, count, dropwhile
from operator import is_, is_not

from course.recording.objects import has_parts, parts_of, shape_of, text_of

LOOSE_MAX = 8


class Copy:
    """An object as it was last seen, or the local variables of a call."""

    __slots__ = ("holders", "keys", "labels", "names", "number", "original", "parts", "values")

    def __init__(self, number: int, original: object = None) -> None:
        self.number = number
        self.original = original
        self.holders = 0
        self.parts: dict[str, Copy | str] = {}  # by label, such as ".term", "[3]" or "['n1']"
        self.labels: list[str] = []
        self.names: list[str] = []  # these three come from `parts_of`
        self.keys: list[object] = []
        self.values: list[object] = []


class Mirror:
    """Hands `write` the items "new", "set" and "gone"; see tracer.py."""

    def __init__(self, write: Callable[[object], object], numbers: Iterator[int]) -> None:
        self.copies: dict[int, Copy] = {}  # by the id of the original
        self.loose: dict[Copy, None] = {}  # no variable holds these, but they may be on their way to one
        self._write = write
        self._numbers = numbers
        self._unread: list[Copy] = []

    def assign(self, copy: Copy, label: str, value: object) -> None:
        """Set a variable."""
        part = self._hold(value)
        self._release(copy.parts.get(label))
        copy.parts[label] = part
        if self._unread:
            self._read_new_objects()
        self._write(("set", copy.number, {label: part if isinstance(part, str) else part.number}))

    def delete(self, copy: Copy, label: str) -> None:
        """Remove a variable."""
        self._release(copy.parts.pop(label, None))
        self._write(("set", copy.number, {label: None}))

    def clear(self, copy: Copy) -> None:
        """A call has ended, or an object is gone."""
        for part in copy.parts.values():
            if type(part) is Copy:
                self._release(part)
        copy.parts = {}

    def compare(self, copy: Copy) -> int:
        """Write down the changes of one object, and return their number. Its parts have their own copies."""
        if copy.original is None:
            return 0
        old = copy.keys, copy.values  # a `__del__` must not run before the copy is up to date
        if changes := self._update(copy):
            self._read_new_objects()
            self._write(("set", copy.number, changes))
        del old
        return len(changes)

    def collect(self) -> None:
        """Release the loose objects that only the mirror still holds."""
        while self.loose:
            unused = [copy for copy in self.loose if sys.getrefcount(copy.original) <= 2]  # the copy and the argument
            if not (unused := unused or [*self.loose][:-LOOSE_MAX]):
                return
            for copy in unused:
                del self.loose[copy], self.copies[id(copy.original)]
                self.clear(copy)
                if shape_of(copy.original).is_instance:
                    self._write(("gone", copy.number))
            for copy in unused:
                copy.keys, copy.values, copy.original = [], [], None

    def _hold(self, value: object) -> Copy | str:
        if type(value) is str or type(value) is int or value is None:
            return text_of(value)
        copy = self.copies.get(id(value))
        if copy is None:
            if not has_parts(value):
                return text_of(value)
            copy = self.copies[id(value)] = Copy(next(self._numbers), value)
            self._unread.append(copy)
        elif not copy.holders:
            self.loose.pop(copy, None)
        copy.holders += 1
        return copy

    def _release(self, part: Copy | str | None) -> None:
        if type(part) is Copy:
            part.holders -= 1
            if not part.holders:
                self.loose[part] = None

    def _read_new_objects(self) -> None:
        while self._unread:  # no recursion, because objects may be nested to any depth
            copy = self._unread.pop()
            shape = shape_of(copy.original)
            name = text_of(copy.original).strip("<>") if shape.base is type else shape.name
            self._write(("new", copy.number, self._update(copy), name, shape.base.__name__))

    def _update(self, copy: Copy) -> dict[str, int | str | None]:
        names, keys, values = parts_of(copy.original)
        known, changes = len(copy.values), dict[str, int | str | None]()
        places = [*compress(count(), map(is_not, values, copy.values)), *range(known, len(values))]
        keeps_labels = len(values) >= known and names == copy.names and all(map(is_, keys, copy.keys))
        if keeps_labels and not places:
            return changes
        copy.names, copy.keys, copy.values = names, keys, values
        if issubclass(type(copy.original), (set, frozenset)):  # its order may depend on addresses
            keys = sorted(values[len(names) :], key=text_of)
            values, keeps_labels = values[: len(names)] + keys, False
        if keeps_labels:
            copy.labels += _item_labels(keys, range(known - len(names), len(values) - len(names)), copy.parts)
        else:
            copy.labels = [f".{name}" for name in names] + _item_labels(keys, range(len(values) - len(names)), {})
            places, kept = [*range(len(values))], set(copy.labels)
            if issubclass(type(copy.original), dict):
                for label in _moved_to_end(copy.parts, copy.labels):  # the page lists keys in the order of insertion
                    self.delete(copy, label)
            for label in [label for label in copy.parts if label not in kept]:
                self._release(copy.parts.pop(label))
                changes[label] = None
        for place in places:
            label, part = copy.labels[place], self._hold(values[place])
            if (old := copy.parts.get(label)) is not None:
                self._release(old)
            if part != old:
                copy.parts[label], changes[label] = part, part if isinstance(part, str) else part.number
        return changes


def _moved_to_end(old: Collection[str], new: list[str]) -> list[str]:
    """The old labels that follow the longest start of `new` that is still in the old order."""
    rest = iter(old)
    return [label for label in dropwhile(lambda label: label in rest, new) if label in old]


def _item_labels(keys: list[object], places: range, taken: dict[str, Copy | str]) -> list[str]:
    labels: dict[str, None] = {}
    for place in places:
        label = f"[{text_of(keys[place]) if keys else place}]"
        labels[f"{label[:-1]} #{place + 1}]" if label in labels or label in taken else label] = None  # as two sockets
    return [*labels]
