"""Checks that a function which a program passes to the client will really run.

Calling an `async def` or a generator function runs none of its body. `check_function` refuses such a function when it
is passed. A lambda can hide one, so `check_result` also looks at what each call returns.
"""

from __future__ import annotations

import annotationlib
import contextlib
import functools
import inspect
from collections.abc import Callable
from typing import Final

from ddb.errors import BadRequest

_ADVICE: Final = (
    "Pass a plain `def`. It can start a coroutine on an event loop with `asyncio.run_coroutine_threadsafe`. "
    "The `ddb.aio` client awaits jobs, `on_change` and `on_lost`."
)


def check_function(
    name: str, function: Callable[..., object], arguments: int | None = None, *, is_awaited: bool = False
) -> None:
    """Raise BadRequest if a call of `function` with that many `arguments` would not run it. `name` is for the
    message."""
    if not callable(function):
        raise BadRequest(
            f"{name} must be a function, not {type(function).__name__}. Pass the function itself (`f`), not its "
            "result (`f()`)."
        )
    inner = function
    while isinstance(inner, functools.partial):
        inner = inner.func
    # Don't follow `__wrapped__`, because a decorator may well run the coroutine that it wraps.
    for body in (inner, type(inner).__call__):
        if inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body):
            raise BadRequest(f"{name} is a generator function, so it would never run. Pass one without `yield`.")
        if inspect.iscoroutinefunction(body) and not is_awaited:
            raise BadRequest(f"{name} is an `async def`, but nothing would await it. {_ADVICE}")
    # A decorator that sets `__signature__` may supply some of those arguments itself.
    if arguments is not None and not hasattr(inner, "__signature__"):
        try:
            with contextlib.suppress(ValueError):  # a built-in function may have no signature
                as_text = annotationlib.Format.STRING  # an annotation may name what only the type checker knows
                inspect.signature(function, follow_wrapped=False, annotation_format=as_text).bind(*range(arguments))
        except TypeError:
            wanted = {0: "a call without arguments", 1: "one argument"}.get(arguments, f"{arguments} arguments")
            raise BadRequest(f"{name} must accept {wanted}.") from None


def check_result[T](name: str, result: T) -> T:
    """Return the `result` of a program's function. Raises BadRequest if it is a coroutine, whose work is still undone.
    A future or a task is fine, because it runs by itself."""
    if inspect.iscoroutine(result):
        result.close()
        raise BadRequest(
            f"{name} returned the coroutine `{result.__qualname__}`, which never ran. In an `async def`, await it. "
            "Elsewhere, start it on an event loop with `asyncio.run_coroutine_threadsafe`, or use the `ddb.aio` client."
        )
    return result
