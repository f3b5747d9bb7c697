"""Names the right keyword or method when a call has a wrong one.

Programs that come from other libraries write `lock.acquire(timeout=1)` or `db.put("a", 1, ttl=5)`. In ddb, a time ends
with its unit, as in `wait_s` and `ttl_s`. Python's own TypeError names only the wrong keyword.

A correct call is passed on unchecked. The keywords are looked at only after a call has raised TypeError.
"""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Callable, Collection
from typing import Any, cast

from ddb.errors import BadRequest
from ddb.protocol import hints


def explains_keywords[F: Callable[..., Any]](thing: F) -> F:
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
            called = "connect" if "servers" in known else function.__name__
            hint = hints.for_arguments("python", called, [one for one in given if one not in known])
            if called == "connect":
                hint = hint or hints.for_arguments("python", "*", [name])
            advice = f" {_as_in(function.__module__, hint)}" if hint else no_wait
            if function.__qualname__.startswith(("Pipeline.", "Attempt.", "Queue.")):
                advice = no_wait  # the hints are about the client's own `put` and `get`
            raise TypeError(f"{wrong} It takes {', '.join(known)}.{advice}") from None


def refuses_folder[F: Callable[..., Any]](method: F) -> F:
    """Make `method` refuse a last positional argument that ends in a slash. It would be taken for a single key."""

    @functools.wraps(method)
    def checked(*arguments: Any, **keywords: Any) -> Any:
        if arguments and isinstance(key := arguments[-1], str) and key.endswith("/"):
            raise BadRequest(
                f"{key!r} looks like a folder. To watch the keys in it, pass `prefix={key!r}`. To watch the one key "
                f"of that name, pass `key={key!r}`."
            )
        return method(*arguments, **keywords)

    return cast(F, checked)


def explains_attributes[C: type](cls: C) -> C:
    """Make a class add a hint to its AttributeError for a method of another library, such as `db.set`. Type checkers
    don't see this `__getattr__`, so they still report every wrong name.

    It slows each attribute access by tens of nanoseconds, so don't use it on classes for tight loops, like `Attempt`.
    """

    def __getattr__(self: Any, name: str) -> Any:
        try:
            # Repeat the lookup to get its error, which may come from a property. A mixin may also have the attribute.
            return getattr(super(cast(Any, cls), self), "__getattr__", self.__getattribute__)(name)
        except AttributeError as error:
            habit = name if cls.__name__ == "Client" else f"{cls.__name__}.{name}"
            if error.name == name and not name.startswith("_") and (hint := hints.for_name("python", habit)):
                error.args = (f"{error}. {_as_in(cls.__module__, hint)}",)
                error.obj = None  # or the traceback would add its own guess, such as `get` for `set`
            raise

    cast(Any, cls).__getattr__ = __getattr__
    return cls


def _as_in(module: str, hint: str) -> str:
    """The `hint`, without `await` unless `module` belongs to the asyncio client."""
    return hint if ".aio." in module else re.sub(r"\(await (.*)\)|await ", r"\1", hint)
