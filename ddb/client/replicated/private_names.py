"""Finds the private attributes of a class that was renamed for a migration.

Python stores `self.__total` of the class Counter as `_Counter__total`. Once that class is called CounterV1, the same
code looks for `_CounterV1__total`.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any, Final

from ddb.client.replicated.declared_classes import has_own_form, words_of

_PRIVATE: Final = re.compile(r"_([^\W_]\w*?)(__\w+)")


def are_similar(one: str, other: str) -> bool:
    """Whether one name of a class is part of the other, as with Job and JobV1."""
    return one in other or other in one


def current_name(cls: Any, name: str, stored: Collection[str], only_similar: bool = False) -> str:
    """Return the name that `cls` has for the attribute `name`, which is one of `stored`. That is `name` itself, unless
    exactly one private attribute of `cls` can be meant."""
    match = _PRIVATE.fullmatch(name)
    if match is None:
        return name
    former, private = match.groups()
    owners = {base.__name__.lstrip("_") for base in cls.__mro__}
    names = {own: owner for owner in owners if (own := f"_{owner}{private}") in words_of(cls)}
    free = [own for own in names if own not in stored]
    if only_similar or len(free) > 1:
        free = [own for own in free if are_similar(former, names[own])]
    return free[0] if len(free) == 1 and name not in names else name


def with_current_names(cls: Any, content: Any, attributes: Collection[str] = ()) -> Any:
    """Return the stored `content` of an object, with the names that `cls` has for its private attributes. `attributes`
    are names that the object is known to have had."""
    if not has_own_form(cls):
        if type(content) is not dict:
            return content
        return {current_name(cls, name, content): value for name, value in content.items()}
    # `__getstate__` may have put the attributes anywhere, and among keys that are data.
    if type(content) in (list, tuple):
        return type(content)(with_current_names(cls, item, attributes) for item in content)
    if type(content) is not dict:
        return content
    renamed = {}
    for key, value in content.items():
        if type(key) is str and repr(key) not in words_of(cls):  # `__setstate__` may spell out the old name
            key = current_name(cls, key, content, only_similar=key not in attributes)
        renamed[key] = with_current_names(cls, value, attributes)
    return renamed
