"""The example in each public docstring of the client runs, against a real node, and answers what it says.

`db` is a client of that node, `servers` its address. Each docstring begins with an empty database. In client/aio/
`db` is an asyncio client, and the examples may `await`.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import doctest
import importlib
import inspect
import io
import re
import sys
import threading
import traceback
import types
from collections.abc import Iterator
from typing import Any

import pytest

import ddb
from ddb.client.aio import client as aio_client
from tests.support.harness import Cluster
from tests.support.processes import REPOSITORY

MODULES = [path.stem for path in sorted((REPOSITORY / "ddb/client/generated").glob("*.py")) if path.stem != "__init__"]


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
    """What an interactive Python shows of one example."""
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


def shown(modules: list[str]) -> list[Any]:
    """The docstrings with examples, as parameters of a test."""
    return [
        pytest.param(text, id=f"{module}.{name}")
        for module in modules
        for name, text in examples_of(module)
        if ">>>" in text
    ]


def empty(cluster: Cluster) -> None:
    with ddb.connect(cluster.addresses) as db:
        db.batch([{"op": "delete", "key": key} for key in [*db, "none"]])


@pytest.mark.parametrize("text", shown(BLOCKING))
def test_each_blocking_docstring_example_produces_its_documented_output(alone: Cluster, text: str) -> None:
    empty(alone)
    before = set(threading.enumerate())
    with ddb.connect(alone.addresses) as db, contextlib.closing(asyncio.new_event_loop()) as loop:
        check(text, {"db": db, "servers": alone.addresses, "connect": ddb.connect}, loop)
    assert set(threading.enumerate()) <= before, "no thread outlives its block, or its client"


@pytest.mark.slow
@pytest.mark.parametrize("text", shown(ASYNCIO))
def test_each_asyncio_docstring_example_produces_its_documented_output(alone: Cluster, text: str) -> None:
    empty(alone)
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        db = aio_client.connect(alone.addresses)
        try:
            check(text, {"db": db, "servers": alone.addresses, "connect": aio_client.connect}, loop)
        finally:
            loop.run_until_complete(db.close())
        loop.run_until_complete(loop.shutdown_asyncgens())
        assert not asyncio.all_tasks(loop), "no task outlives its client"


@pytest.mark.parametrize("client", [ddb.Client, aio_client.Client], ids=["blocking", "asyncio"])
def test_every_method_of_a_client_has_an_example(client: type) -> None:
    methods = inspect.getmembers(client, inspect.isfunction)
    missing = {name for name, method in methods if not name.startswith("_") and ">>>" not in (method.__doc__ or "")}
    assert missing <= {"enter", "ping", "transfer", "lease_keepalive", "lease_revoke"}


def test_the_table_of_other_clients_names_methods_that_exist() -> None:
    text = (REPOSITORY / "docs/other-clients.md").read_text(encoding="utf-8")
    cells = re.findall(r"^\| [^|]+ \| (`[^|]+) \|", text, re.MULTILINE)
    named = {name for cell in cells for name in re.findall(r"`(\w+)", cell)}
    assert len(cells) > 10 and not named - set(dir(ddb.Client))
