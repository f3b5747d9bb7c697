"""Copies of a program's values that keep their classes, for a transaction that reads its own writes.

Invariant: such a copy can be changed, and would be stored exactly like the plain copy that the put has made.
"""

from __future__ import annotations

import contextlib
import copy
import marshal
from collections.abc import Mapping, MutableMapping
from typing import Any, Final

from ddb import strict_json
from ddb.client.values import JSON_SCALARS, STANDARD_DICTS, as_dict, from_wire, json_copy, to_wire

SCALARS: Final = JSON_SCALARS | {bytes}


def copy_like(original: Any, kept: Any) -> Any:
    """Return a copy of `kept`, with the classes of its `original` as far as that is possible."""
    copied, _ = json_copy(kept)
    if copied is not None and fingerprint(original):
        return _refilled(original, copied) if type(original) in STANDARD_DICTS else copied
    with contextlib.suppress(Exception):  # the program may have put anything into the original since
        if is_same(copied := _copy_with_classes(original), kept):
            return copied
    return _copy_with_classes(kept)


def is_same(one: Any, other: Any) -> bool:
    """Whether two values would be stored alike. `==` would take 1 for True."""
    if (first := fingerprint(one)) and first == fingerprint(other):
        return True
    try:
        return strict_json.encode(to_wire(one)) == strict_json.encode(to_wire(other))
    except Exception:  # a changed original may hold anything
        return False


def fingerprint(value: Any) -> bytes | None:
    """Bytes that stand for `value`, made at the speed of C. None if it holds more than Python's basic types."""
    try:
        return marshal.dumps(as_dict(value), 2)  # later versions also tell which objects are shared
    except ValueError:
        return None


class _NamedList(list[Any]):
    """The copy of a named tuple. It is a list, as the copy of any tuple is, but its fields keep their names."""

    _kind: Any = None

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or not hasattr(self._kind, name):
            raise AttributeError(name)
        return getattr(self._kind._make(self), name)


def _copy_with_classes(value: Any) -> Any:
    """Return a deep copy in which each container that can be changed keeps its class."""
    if type(value) in SCALARS:
        return value
    if type(value) in STANDARD_DICTS:
        return _refilled(value, _copy_with_classes(dict(value)))
    if isinstance(value, MutableMapping | list | bytearray) and type(value) not in (dict, list):
        with contextlib.suppress(Exception):  # it becomes a plain container
            return _copy_of_own_class(value)
    if isinstance(value, Mapping):
        return {name: _copy_with_classes(inner) for name, inner in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_make"):
        named = _NamedList(map(_copy_with_classes, value))
        named._kind = type(value)
        return named
    if isinstance(value, list | tuple):
        return [*map(_copy_with_classes, value)]
    return from_wire(to_wire(value))


def _refilled(standard: Any, content: dict[str, Any]) -> Any:
    """Return one of the STANDARD_DICTS that is like `standard`, but has this `content`."""
    copied = standard.copy()
    copied.clear()
    copied.update(content)
    return copied


def _copy_of_own_class(value: Any) -> Any:
    """Copy a container of any other class. Raises an exception if that gives none that can be changed."""
    is_mapping = isinstance(value, Mapping)
    content = [*(value.values() if is_mapping else value)]
    copies = [*map(_copy_with_classes, content)]
    try:
        copied = copy.deepcopy(value, dict(zip(map(id, content), copies)))
    except Exception:  # it has an attribute such as a lock, or a `__getattr__` that raises KeyError
        base: Any = dict if is_mapping else list
        copied = base.__new__(type(value))
        base.__init__(copied, zip(value, copies) if is_mapping else copies)
        vars(copied).update(vars(value))
    if getattr(value, "__dict__", None) is value:  # its items are its attributes
        copied.__dict__ = copied
    (copied.update if is_mapping else copied.extend)({})  # an immutable class refuses even this
    if copied is value:
        raise TypeError("Copying the value returned the original object.")
    return copied
