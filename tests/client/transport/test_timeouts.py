"""Each call ends by its timeout, whatever the servers do."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any

import pytest

import ddb
from ddb import aio, errors
from tests.support.either_client import client_of
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import wait
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HOUR_S, each_request_takes


def test_without_a_node_every_call_ends_in_time() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:  # accepts, and never answers
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        hasty = ddb.connect(address, timeout_s=0.05, unreachable_s=HOUR_S, discover=False)
        with hasty, ddb.connect(address, timeout_s=HOUR_S, discover=False) as db:
            calls: list[Callable[[], object]] = [
                lambda: hasty.lock("l").acquire(wait_s=0),
                lambda: db.transact(lambda tx: tx.get("k"), timeout_s=0.05),
                lambda: db.watch("k", timeout_s=0.05),
                lambda: hasty.queue("q").get(wait_s=0),
                lambda: hasty.barrier("b").wait(wait_s=0),
                lambda: db.put("k", 1, timeout_s=0.05),
                lambda: db.get("k", timeout_s=0.05),
            ]
            for call in calls:
                with pytest.raises(errors.Unreachable):
                    call()


def test_a_per_call_timeout_overrides_a_shorter_client_timeout(server: FakeServer) -> None:
    with ddb.connect(server.address, timeout_s=0.001, discover=False) as db:
        server.answer = lambda request: {"ok": True, "found": False, "rev": 1} if len(server.requests) > 3 else None
        assert db.get("k", timeout_s=HOUR_S) is None


def test_non_blocking_lock_and_queue_calls_still_retry_while_there_is_no_leader(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)
    server.answer = lambda request: failure("no_leader")
    with ddb.connect(server.address, discover=False, timeout_s=250) as db:
        for work in (lambda: db.lock("l").acquire(wait_s=0), lambda: db.queue("q").get(wait_s=0)):
            with pytest.raises(errors.NoLeader):
                work()
    assert server.ops == ["lease_grant"] * 3 + ["scan"] * 3


def test_watch_wait_times_out_while_reconnecting_to_an_unresponsive_node(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.generated.watch.FIRST_REPLY_S", HOUR_S)
    server.answer = lambda request: {"ok": True, "watch": True, "rev": 7}
    with ddb.connect(server.address, discover=False, timeout_s=HOUR_S) as db, db.watch("k") as watch:
        server.silent = True
        server._connections[-1].shutdown(socket.SHUT_RDWR)
        wait(lambda: len(server.requests) == 2, what="the watch asks again")
        assert watch.wait(0.01) is None


def test_starting_a_watch_times_out_with_unreachable_when_the_server_is_down(server: FakeServer) -> None:
    server.close()
    with client_of(server, timeout_s=HOUR_S) as db, pytest.raises(errors.Unreachable):
        db.watch("k", timeout_s=0.05)


CALLS: dict[str, Callable[[aio.Client], Any]] = {
    "get": lambda db: db.get("k"),
    "put": lambda db: db.put("k", 1),
    "transact": lambda db: db.transact(lambda tx: tx.get("k"), timeout_s=2),
    "watch": lambda db: db.watch("k"),
    "lock": lambda db: db.lock("l").acquire(wait_s=0),
    "queue": lambda db: db.queue("q").get(wait_s=0),
    "barrier": lambda db: db.barrier("b").wait(wait_s=0),
}


@pytest.mark.parametrize("fault", ["frozen", "killed", "without power"])
@simulated()
async def test_without_a_node_a_call_uses_its_timeout_and_no_more(sim: Observed, fault: str) -> None:
    sim.pause("n1", 600) if fault == "frozen" else sim.kill("n1", power=fault == "without power")
    for call in CALLS.values():
        with sim.takes(1.2, 2.01), pytest.raises(errors.Unreachable):
            await call(sim.connect(timeout_s=2))
