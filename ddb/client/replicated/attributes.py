"""Reads and writes the attributes that an object really holds, in its dictionary or its slots. Its properties, its
`__setattr__` and `frozen=True` play no part."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from typing import Any


def attributes_of(owner: object) -> dict[str, Any]:
    """The attributes of `owner`, by name. Don't change the result, which may be the object's own `__dict__`."""
    return by_name(object.__getstate__(owner))


def by_name(attributes: Any) -> dict[str, Any]:
    """Merge the result of `object.__getstate__` into one dictionary. That result is None, a dictionary, or for a class
    with slots, a pair of them."""
    if isinstance(attributes, tuple):  # the class has slots
        return {**(attributes[0] or {}), **attributes[1]}
    return attributes or {}


def set_attributes(owner: object, attributes: Mapping[str, Any]) -> None:
    """Put `attributes` into `owner`. Raises AttributeError if it has no place for one."""
    cls: Any = type(owner)
    for name, value in attributes.items():
        if hasattr(owner, "__dict__") and not _is_slot(cls, name):
            vars(owner)[name] = value
        else:
            object.__setattr__(owner, name, value)


@functools.lru_cache(1024)
def _is_slot(cls: Any, name: str) -> bool:
    return any(inspect.ismemberdescriptor(vars(base).get(name)) for base in cls.__mro__)
