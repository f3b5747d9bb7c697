"""Finds the examples in the client's docstrings, and runs them."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import doctest
import importlib
import inspect
import io
import pkgutil
import sys
import traceback
import types
from collections.abc import Iterator
from typing import Any

from ddb.client import generated

MODULES = [
    module.name.removeprefix("ddb.client.generated.")
    for module in pkgutil.walk_packages(generated.__path__, "ddb.client.generated.")
]
BLOCKING = [f"generated.{name}" for name in MODULES]
ASYNCIO = [f"aio.{name}" for name in MODULES]
OPTIONS = doctest.ELLIPSIS | doctest.IGNORE_EXCEPTION_DETAIL


def examples_of(path: str) -> Iterator[tuple[str, str]]:
    """The names and docstrings of what is public in a module: its functions, classes, and their methods."""
    module = importlib.import_module(f"ddb.client.{path}")
    for name, thing in vars(module).items():
        if name.startswith("_") or getattr(thing, "__module__", "") != module.__name__:
            continue
        if inspect.isfunction(thing) or inspect.isclass(thing):
            yield name, inspect.getdoc(thing) or ""
        if inspect.isclass(thing):
            for part, value in vars(thing).items():
                if inspect.isfunction(value) and not part.startswith("_"):
                    yield f"{name}.{part}", value.__doc__ or ""


def execute(code: types.CodeType, names: dict[str, Any], loop: asyncio.AbstractEventLoop) -> None:
    """Execute one example, awaiting what it awaits."""
    waits = eval(code, names)  # the examples of this repository, and nobody else's
    if inspect.iscoroutine(waits):
        loop.run_until_complete(waits)


def said_by(example: doctest.Example, names: dict[str, Any], loop: asyncio.AbstractEventLoop) -> str:
    """Run one example, and return the output that an interactive Python would show."""
    shown = io.StringIO()
    show = sys.displayhook
    with contextlib.redirect_stdout(shown):
        try:
            code = compile(example.source, "<example>", "single", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
            sys.displayhook = lambda value: print(repr(value)) if value is not None else None
            execute(code, names, loop)
        except Exception as error:
            if example.exc_msg is None:
                raise AssertionError(f"line {example.lineno}: {example.source}{traceback.format_exc()}") from None
            kind = f"{type(error).__module__}.{type(error).__qualname__}"
            assert example.exc_msg.startswith(f"{kind}:"), f"{example.source} raised {error!r}"
            return ""
        finally:
            sys.displayhook = show
    assert example.exc_msg is None, f"{example.source} raised nothing"
    return shown.getvalue()


def check(text: str, names: dict[str, Any], loop: asyncio.AbstractEventLoop) -> None:
    for example in doctest.DocTestParser().get_examples(text):
        said = said_by(example, names, loop)
        if example.exc_msg is None:
            right = doctest.OutputChecker().check_output(example.want, said, OPTIONS)
            assert right, f"{example.source}says\n{said}and not\n{example.want}"
