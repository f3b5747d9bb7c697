"""Lets one test run against both the blocking client and the asyncio client, whose loop runs in another thread."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import ddb
from ddb.client.aio import client as aio_client
from ddb.client.generated.client import Client
from tests.support.fake_server import FakeServer
from tests.support.timeouts import HANG_S


class Program:
    """Creates blocking or asyncio clients, depending on `module`.

    Pass the result of each client call to this object, as in `program(db.get("k"))`. It awaits the result if necessary,
    so the same test code works with either client.
    """

    def __init__(self, module: Any, **options: Any) -> None:
        """`options` are the defaults for every client that this program creates."""
        self.module = module
        self.options = {"timeout_s": HANG_S, **options}
        self.clients: list[Any] = []
        self.threads = ThreadPoolExecutor(200)
        self.loop = asyncio.new_event_loop()
        self.threads.submit(self.loop.run_forever)

    def connect(self, *servers: Any, **options: Any) -> Any:
        self.clients.append(self.module.connect(*servers, **{**self.options, **options}))
        return self.clients[-1]

    def start(self, call: Callable[[], Any]) -> Future[Any]:
        """Run `call` in another thread or task, and return a future for its result."""

        async def task() -> Any:
            return await call()

        return self.threads.submit(call) if self.module is ddb else asyncio.run_coroutine_threadsafe(task(), self.loop)

    def __call__(self, result: Any) -> Any:
        return self.start(lambda: result).result() if inspect.isawaitable(result) else result

    def close(self) -> None:
        for client in self.clients:
            self(client.close())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.threads.shutdown()
        self.loop.close()


def client_of(*servers: FakeServer, **options: Any) -> Client:
    """Return a blocking client that only knows about the given fake `servers`."""
    return ddb.connect([s.address for s in servers], **{"timeout_s": HANG_S, "discover": False, **options})


def aio_of(*servers: FakeServer, **options: Any) -> aio_client.Client:
    """Return an asyncio client that only knows about the given fake `servers`."""
    return aio_client.connect([s.address for s in servers], **{"timeout_s": HANG_S, "discover": False, **options})
