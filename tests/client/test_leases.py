"""A lease is kept alive, and counts as lost before the cluster can end it."""

from __future__ import annotations

import asyncio
import threading
from typing import Any
from unittest import mock

import pytest

from ddb import errors
from tests.support.either_client import aio_of, client_of
from tests.support.fake_server import FakeLeases, FakeServer
from tests.support.harness import wait
from tests.support.timeouts import HANG_S, HOUR_S


def test_a_lease_is_kept_alive_by_one_thread_that_ends_with_its_block(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.generated.leases.KEEPALIVES_PER_TTL", 100 * HOUR_S)
    leases = FakeLeases(server)
    before = set(threading.enumerate()) | set(server._threads)
    with client_of(server) as db, db.lease(HOUR_S) as lease:
        first_s = lease.until_s
        own = [t for t in threading.enumerate() if t.name == "ddb-lease-5"]
        assert len(own) == 1
        wait(lambda: leases.beats >= 6 and lease.until_s > first_s + 0.05)
        assert not lease.lost
    assert server.ops.count("lease_revoke") == 1  # a keep-alive on another connection may still arrive after it
    assert lease.lost and not own[0].is_alive()
    with pytest.raises(errors.BadRequest, match="closed or lost"):
        lease.keep()
    assert {t for t in threading.enumerate() if t.name.startswith("ddb")} <= before


def test_a_lease_ends_with_its_block_though_no_thread_can_start(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeLeases(server)
    with client_of(server) as db:
        with db.lease(HOUR_S) as lease:
            monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError("no more threads")))
        monkeypatch.undo()
        assert lease.lost and "lease_revoke" in server.ops


def test_a_lease_that_can_not_be_kept_alive_is_lost_and_tells_once(server: FakeServer) -> None:
    leases = FakeLeases(server)
    told: list[str] = []
    with client_of(server) as db:
        lease = db.lease(0.2, on_lost=lambda: told.append("lost")).keep()
        leases.willing = False
        wait(lambda: lease.lost)
        wait(lambda: told)
        assert lease.remaining_s == 0
        leases.willing = True
        assert lease.lost, "once lost, always lost"
    assert len(told) == 1


def test_a_lease_that_the_cluster_has_ended_is_lost_at_the_next_sign_of_life(server: FakeServer) -> None:
    leases = FakeLeases(server)
    with client_of(server) as db:
        lease = db.lease(0.6).keep()
        leases.known = False
        wait(lambda: lease.lost)
        with pytest.raises(errors.BadRequest):
            lease.keepalive()


def test_a_callback_that_fails_harms_nobody(server: FakeServer, caplog: pytest.LogCaptureFixture) -> None:
    leases = FakeLeases(server)
    with client_of(server) as db:
        lease = db.lease(0.2, on_lost=lambda: 1 / 0).keep()
        db.on_state(lambda state: 1 / 0)
        leases.willing = False
        wait(lambda: "a callback of on_lost failed" in caplog.text and lease.lost)
        server.answer = lambda request: {"ok": True, "count": 3, "rev": 1}
        db._known.turn("lost")
        assert db.count() == 3
    assert "a callback of on_state failed" in caplog.text


def test_all_leases_are_listed(server: FakeServer) -> None:
    def answer(request: dict[str, Any]) -> dict[str, Any]:
        page = [{"lease": n, "ttl": 1, "keys": 0} for n in range(1, 8) if n >= request.get("from", 0)][:3]
        return {"ok": True, "leases": page, "more": page[-1]["lease"] < 7, "rev": 1}

    server.answer = answer
    with client_of(server) as db:
        assert [lease.id for lease in db.leases()] == [1, 2, 3, 4, 5, 6, 7]


def test_an_asyncio_lease_is_kept_alive_by_a_task_and_tells_when_it_is_lost(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.aio_leases.KEEPALIVES_PER_TTL", 100 * HOUR_S)
    leases = FakeLeases(server)
    told: list[str] = []

    async def lost() -> None:
        told.append("lost")

    async def work() -> None:
        async with aio_of(server) as db:
            async with db.lease(HOUR_S, on_lost=lost) as lease:
                while leases.beats < 4:
                    await asyncio.sleep(0.01)
                assert not lease.lost and told == []
                later_s = lease.until_s + HOUR_S  # as if the machine had slept
                monkeypatch.setattr("ddb.client.aio_leases.now", lambda: later_s)
                while not told:
                    await asyncio.sleep(0.01)
                assert lease.lost
            assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("ddb")]

    asyncio.run(asyncio.wait_for(work(), HANG_S))
