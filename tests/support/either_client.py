"""One test for both clients: the blocking one, and that for asyncio with its event loop in another thread."""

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
    """Makes blocking clients or those for asyncio. Called with the result of a call to either, it waits for its end."""

    def __init__(self, module: Any, **options: Any) -> None:
        """`options` are for each of its clients."""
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
        """Make the `call` in another thread or task."""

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
    """A blocking client that knows only these fake `servers`."""
    return ddb.connect([s.address for s in servers], **{"timeout_s": HANG_S, "discover": False, **options})


def aio_of(*servers: FakeServer, **options: Any) -> aio_client.Client:
    """The same for asyncio."""
    return aio_client.connect([s.address for s in servers], **{"timeout_s": HANG_S, "discover": False, **options})
