"""Names the right keywords when a call has a wrong one.

Programs that come from other libraries write `lock.acquire(timeout=1)` or `db.put("a", 1, ttl=5)`. In ddb, a time ends
with its unit, as in `wait_s` and `ttl_s`. Python's own TypeError names only the wrong keyword.

A correct call is passed on unchecked. The keywords are looked at only after a call has raised TypeError.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def explains_keywords(thing: F) -> F:
    """Make a function name its keywords if it gets an unknown one. For a class, do that for each of its own public
    methods that takes a time."""
    if not inspect.isclass(thing):
        return cast(F, _explaining(thing))
    for name, method in list(vars(thing).items()):
        if inspect.isfunction(method) and not name.startswith("_") and _takes_a_time(method):
            setattr(thing, name, _explaining(method))
    return cast(F, thing)


def _takes_a_time(function: Callable[..., Any]) -> bool:
    return any(name.endswith("_s") for name in function.__annotations__)


def _explaining(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        try:
            return function(*arguments, **keywords)
        except TypeError:
            _refuse_unknown(function, keywords)
            raise

    # An async method must stay one, because mocks and retry decorators ask `inspect.iscoroutinefunction`.
    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        try:
            return await function(*arguments, **keywords)
        except TypeError:
            _refuse_unknown(function, keywords)
            raise

    return functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)


def _refuse_unknown(function: Callable[..., Any], given: Collection[str]) -> None:
    """Raise a TypeError that lists the keywords of `function`, if it lacks one of those `given`."""
    known = [name for name in inspect.signature(function).parameters if name != "self"]
    for name in given:
        if name not in known:
            wrong = f"{function.__name__}() got an unexpected keyword argument {name!r}."
            no_wait = " With wait_s=0, it does not wait." if "wait_s" in known and "block" in name else ""
            raise TypeError(f"{wrong} It takes {', '.join(known)}.{no_wait}") from None
