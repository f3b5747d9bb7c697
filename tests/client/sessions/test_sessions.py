"""The writes of a session's block have numbers, so that the cluster applies each once."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from ddb import aio, errors
from ddb.client.generated.client import Client
from ddb.client.generated.sessions.numbering import end
from tests.support.either_client import aio_of, client_of
from tests.support.fake_server import FakeServer
from tests.support.harness import Cluster
from tests.support.timeouts import HANG_S


def test_only_writes_inside_a_session_block_get_sequence_numbers(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1, "client": 9, "value": 1, "found": False, "count": 0}
    with client_of(server) as db, client_of(server) as stranger:
        db.incr("n")
        with db.session() as session:
            assert session.id == 9
            db.put("k", 1)
            stranger.put("k", 2)
            db.get("k")
            thread = threading.Thread(target=lambda: db.put("k", 3))
            thread.start()
            thread.join()
            db.delete("k")
        db.put("k", 4)
    sent = [(r["op"], r.get("value", r.get("by")), r.get("client"), r.get("seq")) for r in server.requests]
    assert sent == [
        ("incr", 1, None, None),
        ("session_open", None, None, None),
        ("put", 1, 9, 1),
        ("put", 2, None, None),
        ("get", None, None, None),
        ("put", 3, None, None),
        ("delete", None, 9, 2),
        ("session_close", None, 9, None),
        ("put", 4, None, None),
    ]


def test_a_session_write_is_retried_with_the_same_sequence_number_until_answered(server: FakeServer) -> None:
    def answer(request: dict[str, Any]) -> dict[str, Any] | None:
        if request["op"] != "incr":
            return {"ok": True, "client": 9}
        return {"ok": True, "value": 1, "rev": 1} if server.ops.count("incr") > 3 else None

    server.answer = answer
    with client_of(server) as db, db.session():
        assert db.incr("n").value == 1
    assert [r["seq"] for r in server.requests if r["op"] == "incr"] == [1, 1, 1, 1]


def test_a_write_with_a_large_reply_keeps_its_session_exclusive_until_it_completes(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "client": 9}
    with client_of(server) as db, db.session() as session:
        large = session.begin([{"op": "txn"}], 0)
        db.call({"op": "get", "key": "k"})
        with pytest.raises(errors.Overloaded):
            session.begin([{"op": "put"}], 0)
        end(large)
        end(session.begin([{"op": "put"}, {"op": "put"}], 0))


def test_a_write_that_needs_the_session_exclusively_is_not_starved_by_other_tasks(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "client": 9, "rev": 1}

    async def work() -> None:
        async with aio_of(server) as db, db.session():

            async def write() -> None:
                while True:
                    await db.put("k", 1)

            writers = [asyncio.create_task(write()) for _ in range(3)]
            while len(server.requests) < 5:
                await asyncio.sleep(0.001)
            for _ in range(3):
                await db.put("k", 2, if_={"exists": True}, timeout_s=HANG_S)
            for writer in writers:
                writer.cancel()

    asyncio.run(work())


def test_a_task_started_in_a_session_block_can_still_write_after_the_block_exits(alone: Cluster) -> None:
    async def work() -> None:
        async with aio.connect(alone.addresses) as db:
            ended = asyncio.Event()

            async def later() -> int:
                await ended.wait()
                return (await db.incr("later")).value

            async with db.session():
                task = asyncio.create_task(later())
                await db.incr("within")
            ended.set()
            assert await task == 1

    asyncio.run(work())


def test_queues_and_counters_share_the_clients_sessions_which_close_with_the_client(
    alone: Cluster, client: Client
) -> None:
    def sessions() -> int:
        return int(alone.nodes[0].ask(op="status")["sessions"])

    before = sessions()
    with alone.client() as other, ThreadPoolExecutor(4) as pool:
        for _ in range(3):
            assert sorted(pool.map(lambda _: other.counter("c").incr(), range(8)))[-1] == client.counter("c").get()
            other.queue("q").put("x")
            assert other.queue("q").get() == "x"
        assert before < sessions() <= before + 5
    assert sessions() <= before + 1, "but for that of `client`"
