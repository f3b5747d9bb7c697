"""The lists and dictionaries that a program has passed to a transaction or a task, which keep copies of them.

A later change to such an *original* is not written, so the commit warns of it:

    items = tx["cart"] = []
    items.append("milk")

A program that passes the changed original again under another key *reuses* it, as a loop does that fills one
dictionary for many keys. That program relies on the copies, and gets no warning.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import operator
import sys
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any, Final

from ddb.client.values import from_wire, to_wire

_log = logging.getLogger("ddb.client")
_SCALARS: Final = {str, int, float, bool, bytes, type(None)}


@dataclass(slots=True)
class _Part:
    """A `container` within an original. It had this `content` when it was last passed, under `key`."""

    container: Any
    content: list[Any]
    key: str | None
    is_reused: bool = False

    @property
    def has_changed(self) -> bool:
        try:
            before, after = self.content, _content(self.container)
        except Exception:  # the program has closed it, as it may close a view
            return False
        return len(before) != len(after) or not (all(map(operator.is_, before, after)) or _is_same(before, after))


@dataclass(slots=True)
class _Put:
    """The program has put `original` under `key`, at this `place` in its code."""

    key: str
    original: Any
    parts: list[_Part]
    place: str


class Originals:
    """The originals of one transaction or task."""

    def __init__(self) -> None:
        self._parts: dict[tuple[int, int], _Part] = {}  # by the container's id, and its depth in the original
        self._unread: dict[str, _Put] = {}
        # A put that the program has read back counts even if a later one replaces it, because that may build on it.
        self._read: list[_Put] = []

    def note(self, write: Mapping[str, Any]) -> None:
        """Note a put, a delete or an enqueue that has passed its check."""
        key, value = write.get("key"), write.get("value")
        parts: list[_Part] = []
        if type(value) not in _SCALARS:
            self._collect(value, 0, key, parts)
        if key is not None:
            self._unread.pop(key, None)
            if parts:
                self._unread[key] = _Put(key, value, parts, _place_in_program())

    def _collect(self, container: Any, depth: int, key: str | None, parts: list[_Part]) -> None:
        content = _content(container)
        part = _Part(container, content, key)
        known = self._parts.setdefault((id(container), depth), part)
        if known is not part:
            known.is_reused |= key != known.key and known.has_changed
            known.content, known.key = content, key
        parts.append(known)
        for inner in content:
            if type(inner) not in _SCALARS:
                self._collect(inner, depth + 1, key, parts)

    def read_back(self, key: str, kept: Any) -> Any:
        """Return the value that the program shall get for `key`, whose copy is `kept`. That copy has only JSON's types.
        So the first read replaces it by an equal one with the original's classes, such as `Counter`."""
        put = self._unread.pop(key, None)
        if put is not None:
            self._read.append(put)
            with contextlib.suppress(Exception):  # not every class can be copied
                if _is_same(typed := _copy_with_classes(put.original), kept):
                    return typed
        return kept

    def warn_of_changes(self) -> None:
        """Log a warning for each key whose original has changed since its put."""
        changed = {
            put.key: put.place
            for put in (*self._read, *self._unread.values())
            if any(not part.is_reused and part.has_changed for part in put.parts)
        }
        for key, place in changed.items():
            _log.warning(
                "%s: the value for the key %r was changed after this put, which had copied it. That change is not "
                "written. Put the value after its last change.",
                place,
                key,
            )


class _NamedList(list[Any]):
    """The copy of a named tuple. It is a list, as the copy of any tuple is, but its fields keep their names."""

    _kind: Any = None

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or not hasattr(self._kind, name):
            raise AttributeError(name)
        return getattr(self._kind._make(self), name)


def _copy_with_classes(value: Any) -> Any:
    """Return a deep copy in which each container that can be changed keeps its class."""
    if type(value) in _SCALARS:
        return value
    if isinstance(value, MutableMapping | list | bytearray) and type(value) not in (dict, list):
        content = _content(value)
        copied: Any = copy.deepcopy(value, {id(inner): _copy_with_classes(inner) for inner in content})
        if getattr(value, "__dict__", None) is value:  # its items are its attributes
            copied.__dict__ = copied
        if copied is not value:
            return copied
    if isinstance(value, Mapping):
        return {name: _copy_with_classes(inner) for name, inner in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_make"):
        named = _NamedList(map(_copy_with_classes, value))
        named._kind = type(value)
        return named
    if isinstance(value, list | tuple):
        return [*map(_copy_with_classes, value)]
    return from_wire(to_wire(value))


def _content(value: Any) -> list[Any]:
    """The objects that are directly in `value`, including the names of a dictionary."""
    if isinstance(value, (list, tuple)):
        return [*value]
    if isinstance(value, (dict, Mapping)):
        return [*value, *value.values()]
    return [bytes(value)] if isinstance(value, bytearray) else []


def _is_same(one: Any, other: Any) -> bool:
    """Whether two values would be stored alike. `==` would take 1 for True."""
    with contextlib.suppress(Exception):  # a changed original may hold anything
        return repr(to_wire(one)) == repr(to_wire(other))
    return False


def _place_in_program() -> str:
    """The file and the line from which the program has called the client."""
    frame = sys._getframe()
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("ddb.client."):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
