"""The example in each public docstring of the client runs, against a real node, and answers what it says.

`db` is a client of that node, `servers` its address. Each docstring begins with an empty database. In client/aio/
`db` is an asyncio client, and the examples may `await`.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import re
import threading
from typing import Any

import pytest

import ddb
from ddb.client.aio import client as aio_client
from tests.support.examples import ASYNCIO, BLOCKING, check, examples_of
from tests.support.harness import Cluster
from tests.support.processes import REPOSITORY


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
