"""A lease is kept alive, and counts as lost before the cluster can end it."""

from __future__ import annotations

import asyncio
import threading
from typing import Any
from unittest import mock

import pytest

from ddb import errors
from tests.support.either_client import client_of
from tests.support.fake_server import FakeLeases, FakeServer
from tests.support.harness import wait
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HOUR_S


def test_a_lease_is_kept_alive_by_one_thread_that_stops_when_the_with_block_exits(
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
        assert not lease.lost and repr(lease).startswith("<Lease 5 3")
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


def test_a_lease_that_cannot_be_renewed_is_lost_and_calls_on_lost_once(server: FakeServer) -> None:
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


def test_a_lease_unknown_to_the_cluster_is_marked_lost_at_the_next_keepalive(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.generated.leases.KEEPALIVES_PER_TTL", 100 * HOUR_S)
    leases = FakeLeases(server)
    with client_of(server) as db:
        lease = db.lease(HOUR_S).keep()
        leases.known = False
        wait(lambda: lease.lost)
        with pytest.raises(errors.BadRequest):
            lease.keepalive()


def test_an_exception_in_a_callback_is_logged_and_the_client_keeps_working(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    leases = FakeLeases(server)
    with client_of(server) as db:
        lease = db.lease(0.01, on_lost=lambda: 1 / 0).keep()
        db.on_state(lambda state: 1 / 0)
        leases.willing = False
        wait(lambda: "a callback of on_lost failed" in caplog.text and lease.lost)
        server.answer = lambda request: {"ok": True, "count": 3, "rev": 1}
        db._cluster.set_state("lost")
        assert db.count() == 3
    assert "a callback of on_state failed" in caplog.text


def test_all_leases_are_listed(server: FakeServer) -> None:
    def answer(request: dict[str, Any]) -> dict[str, Any]:
        page = [{"lease": n, "ttl": 1, "keys": 0} for n in range(1, 8) if n >= request.get("from", 0)][:3]
        return {"ok": True, "leases": page, "more": page[-1]["lease"] < 7, "rev": 1}

    server.answer = answer
    with client_of(server) as db:
        assert [lease.id for lease in db.leases()] == [1, 2, 3, 4, 5, 6, 7]


# On simulated time


@simulated()
async def test_a_lease_is_renewed_three_times_per_ttl_until_its_with_block_exits(sim: Observed) -> None:
    async with sim.connect().lease(3) as lease:
        await asyncio.sleep(10.5)
        assert not lease.lost and list(sim.leases) == [lease.id]
    assert sim.ops == ["lease_grant", *["lease_keepalive"] * 10, "lease_revoke"]
    assert lease.lost and not sim.leases and asyncio.all_tasks() == {asyncio.current_task()}


@pytest.mark.parametrize(
    ("fault", "least_s", "most_s"),
    [("the node is frozen", 2.99, 3.01), ("the lease is revoked", 0.99, 1.01), ("the program is frozen", 10, 10.01)],
)
@simulated()
async def test_a_lost_lease_calls_on_lost_once_and_stays_lost(
    sim: Observed, fault: str, least_s: float, most_s: float
) -> None:
    told = asyncio.Queue[str]()
    async with sim.connect().lease(3, on_lost=lambda: told.put("lost")) as lease:
        with sim.takes(least_s, most_s):
            if fault == "the lease is revoked":
                await sim.end_lease(lease.id)
            else:
                sim.pause("n1" if fault == "the node is frozen" else "main", 10)
            await told.get()
        await asyncio.sleep(15)
        assert lease.lost and lease.remaining_s == 0 and told.empty() and not sim.leases
        with pytest.raises(errors.BadRequest):
            await lease.keepalive()
    assert asyncio.all_tasks() == {asyncio.current_task()}
