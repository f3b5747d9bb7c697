"""The asyncio client in any event loop, and in one after another."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from ddb import aio, errors
from ddb.client.runtime.aio import run_callback
from ddb.client.transport.aio_connections import Link
from tests.support.harness import Cluster


def test_an_asyncio_client_may_be_used_in_a_second_event_loop(alone: Cluster) -> None:
    db = aio.connect(alone.addresses)
    watch = None

    async def first() -> None:
        nonlocal watch
        await db.put("k", 1)
        watch = await db.watch("k")

    async def second() -> None:
        assert watch is not None
        assert (await db.put("k", 2)).version >= 2 and (await anext(watch)).value == 2
        async with db.lock("l"):
            pass
        await db.close()

    asyncio.run(first())
    asyncio.run(second())


def test_an_asyncio_client_is_refused_in_a_second_loop_while_the_first_one_runs(alone: Cluster) -> None:
    db = aio.connect(alone.addresses)

    async def first() -> None:
        await db.count()
        with pytest.raises(errors.BadRequest, match="in use in another event loop"):
            await asyncio.to_thread(asyncio.run, db.count())
        assert await db.count() >= 0
        await db.close()

    asyncio.run(first())


def test_an_asyncio_client_works_with_transports_of_another_class(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Foreign:
        """Like uvloop's: no asyncio.Transport, but with its methods."""

        def __init__(self, transport: Any) -> None:
            self._transport = transport

        def __getattr__(self, name: str) -> Any:
            return getattr(self._transport, name)

    made = Link.connection_made
    monkeypatch.setattr(Link, "connection_made", lambda link, transport: made(link, Foreign(transport)))

    async def work() -> None:
        async with aio.connect(alone.addresses) as db, db.watch("k") as watch:
            await db.put("k", "🧊")
            assert (await anext(watch)).value == "🧊"

    asyncio.run(work())


def test_a_callback_that_awaits_a_cancelled_future_does_not_cancel_its_caller(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        cancelled = asyncio.get_running_loop().create_future()
        cancelled.cancel()
        await run_callback("on_change", lambda: cancelled)
        telling = asyncio.create_task(run_callback("on_change", asyncio.sleep, 60))
        await asyncio.sleep(0)
        telling.cancel()
        with pytest.raises(asyncio.CancelledError):
            await telling

    asyncio.run(work())
    assert caplog.text.count("a callback of on_change failed") == 1
