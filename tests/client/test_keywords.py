"""A wrong keyword is a TypeError that names the right ones."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

import pytest

import ddb
import ddb.aio
from ddb.client.keywords import explains_keywords

NOBODY = "127.0.0.1:1"
BOTH = pytest.mark.parametrize("module", [ddb, ddb.aio], ids=["blocking", "asyncio"])

CALLS: dict[str, Callable[[Any], Any]] = {
    r"acquire\(\) got an unexpected keyword argument 'timeout'. It takes wait_s.$": lambda db: db.lock("l").acquire(
        timeout=1
    ),
    "'blocking'.* With wait_s=0, it does not wait": lambda db: db.read_lock("l").acquire(blocking=False),
    "'block'.* With wait_s=0": lambda db: db.queue("q").get(block=False),
    "'wait'. It takes name, ttl_s, wait_s, value, on_lost": lambda db: db.lock("l", wait=1),
    "'ttl'.* ttl_s": lambda db: db.put("k", 1, ttl=5),
    "'ex'.* ttl_s": lambda db: db.pipeline().put("k", 1, ex=5),
    "'max_lag'.* max_lag_s": lambda db: db.get("k", read="stale", max_lag=1),
    "'timeout'.* timeout_s": lambda db: db.watch("k", timeout=1),
    "'every'.* every_s": lambda db: db.once("job", print, every=60),
}


@BOTH
@pytest.mark.parametrize("said", CALLS)
def test_the_error_names_the_right_keyword(module: Any, said: str) -> None:
    async def call() -> None:
        await CALLS[said](module.connect(NOBODY))

    with pytest.raises(TypeError, match=said):
        asyncio.run(call())


@BOTH
def test_every_function_with_a_duration_parameter_lists_it_in_unknown_keyword_errors(module: Any) -> None:
    functions = [module.connect, module.Client.__init__]
    for cls in filter(inspect.isclass, (getattr(module, name) for name in dir(module))):
        functions += [method for name, method in inspect.getmembers(cls, inspect.isfunction) if name[0] != "_"]

    async def call(function: Any) -> None:
        await function(nonsense=1)

    for function in functions:
        if function.__qualname__ != "Session.begin":  # only the client calls this
            for name in inspect.signature(function).parameters:
                if name.endswith("_s"):
                    with pytest.raises(TypeError, match=f"It takes .*{name}"):
                        asyncio.run(call(function))


def test_other_type_errors_stay_as_they_are() -> None:
    @explains_keywords
    def run(wait_s: float) -> None:
        raise TypeError("the program's own")

    with pytest.raises(TypeError, match=r"^the program's own$"):
        run(wait_s=1)
    with pytest.raises(TypeError, match="missing 1 required"):
        run()


def test_a_decorated_async_method_is_still_a_coroutine_function() -> None:
    assert inspect.iscoroutinefunction(ddb.aio.Client.put) and not inspect.iscoroutinefunction(ddb.Client.put)
