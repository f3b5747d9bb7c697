"""One lock after another, and from hand to hand: what that costs, and what it leaves behind."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

import ddb
from ddb.client import prefetched_leases
from ddb.client.generated import leases, recipe
from ddb.client.generated.client import Client
from ddb.client.runtime import threads as runtime
from tests.support.fake_server import FakeServer
from tests.support.harness import Cluster, wait
from tests.support.interrupts import interrupted_at
from tests.support.timeouts import HANG_S, HOUR_S


@pytest.fixture(autouse=True)
def slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """No pause of the machine ends a series, and no waiter looks again by itself."""
    monkeypatch.setattr(prefetched_leases, "YOUNG_MAX_S", HOUR_S)
    monkeypatch.setattr(recipe, "POLL_S", HOUR_S)


@pytest.fixture
def db(alone: Cluster, client: Client) -> Iterator[Client]:
    """A client that has a prefetched lease."""
    with ddb.connect(alone.addresses, timeout_s=HOUR_S) as db:
        series(db)
        yield db


def series(db: Client, count: int = prefetched_leases.SERIES_MIN) -> None:
    for _ in range(count):
        with db.lock("series", HOUR_S):
            pass


def all_leases(db: Client) -> set[int]:
    return {lease["lease"] for lease in db.call({"op": "lease_list"})["leases"]}


def threads(name: str = "ddb") -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name.startswith(name)}


@pytest.mark.parametrize("exactly_once", [False, True])
def test_back_to_back_locks_take_two_round_trips_each_and_start_no_threads(
    alone: Cluster, client: Client, exactly_once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runtime, "POLL_S", HANG_S)
    monkeypatch.setattr(
        "ddb.client.transport.deadlines.WINDOW_MIN_S", HANG_S
    )  # so no pause of the machine makes a write late
    leases_before, threads_before = all_leases(client), threads()
    with ddb.connect(alone.addresses, timeout_s=HOUR_S, exactly_once=exactly_once) as db:
        series(db, prefetched_leases.SERIES_MIN + 1)
        with (
            mock.patch.object(db._connections, "_exchange", wraps=db._connections._exchange) as exchange,
            mock.patch.object(threading.Thread, "start") as start,
        ):
            series(db, 10)
        assert (exchange.call_count, start.call_count) == (20, 0)
        (prefetched,) = all_leases(client) - leases_before
        assert prefetched not in [lease.id for lease in (*db.leases(), *client.leases())]
    assert all_leases(client) <= leases_before and threads() <= threads_before


def test_a_lock_is_kept_alive_even_while_another_locks_on_lost_callback_hangs(
    db: Client, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runtime, "POLL_S", 0.02)
    monkeypatch.setattr(leases, "KEEPALIVES_PER_TTL", 5 * HOUR_S)
    told, may_return = threading.Event(), threading.Event()
    lost = db.lock("lost", HOUR_S, on_lost=lambda: (told.set(), may_return.wait(HANG_S)))
    assert lost.acquire()
    client.lease_revoke(lost.lease.id)
    assert told.wait(HANG_S)
    series(db)
    with db.lock("kept", HOUR_S) as kept:
        until_s = kept.lease.until_s
        wait(lambda: kept.lease.until_s > until_s)
    may_return.set()
    wait(lambda: not threads("ddb-starter"), what="a client without locks needs no thread")


def test_postponed_work_waits_until_a_thread_can_start(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = mock.Mock(return_value=0.0)
    monkeypatch.setattr(runtime, "now", clock)
    monkeypatch.setattr(runtime, "POLL_S", 0.01)
    done, starter = threading.Event(), runtime.Starter()
    _work = starter.start(lambda _: done.set(), "ddb-work", 10.0)  # work that nobody keeps is forgotten
    with mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("no more threads")):
        clock.return_value = 10.0
        wait(lambda: "no more threads" in caplog.text)
    assert done.wait(HANG_S)
    starter.close()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.slow
def test_an_interrupt_at_any_point_releases_a_lock_with_a_prefetched_lease(db: Client) -> None:
    for moment in itertools.count():
        if not interrupted_at(moment, lambda: series(db, 1)):
            break
        wait(lambda: not db.count("ddb/"), what=f"the lock is free after an interrupt at moment {moment}")
        series(db, 1)
    assert moment > 10


@pytest.mark.parametrize("refused_releases", [0, 1])
def test_a_release_does_not_retry_a_refused_lease_prefetch(server: FakeServer, refused_releases: int) -> None:
    refusals: dict[str, float] = {}

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if refusals.get(request["op"]):
            refusals[request["op"]] -= 1
            return {"ok": False, "error": "overloaded", "message": "Not now."}
        puts = request.get("then", [])[:1]
        items = [{"key": put["key"], "rev": 8, "created": 8, "version": 1} for put in puts]
        return {"ok": True, "lease": 5, "rev": 8, "results": [{}, {"items": items, "more": False, "rev": 8}]}

    server.answer = answer
    with ddb.connect(server.address, discover=False, timeout_s=HOUR_S) as db:
        series(db)
        with db.lock("l", HOUR_S):
            refusals.update(lease_grant=float("inf"), lease_revoke=refused_releases)
            before = len(server.ops)
        assert server.ops[before:] == ["lease_grant", "lease_revoke"] + ["lease_revoke"] * refused_releases


def test_a_waiter_needs_no_thread_for_its_watch_and_can_be_cancelled(db: Client, client: Client) -> None:
    lock, before = db.lock("l", HOUR_S), threads("ddb-watch")
    with client.lock("l", HOUR_S), ThreadPoolExecutor() as pool:
        waiting = pool.submit(lock.acquire)
        wait(lambda: any(lock._waiting.values()))
        assert threads("ddb-watch") <= before
        lock.cancel()
        assert waiting.result(HANG_S) is False


def test_a_prefetched_lease_neither_hides_another_clusters_leases_nor_warns_on_close(
    cluster: Callable[..., Cluster], caplog
) -> None:
    one, other = cluster(1, registry=False), cluster(1, registry=False)
    with other.client(timeout_s=HANG_S) as elsewhere:
        db = one.client(timeout_s=HANG_S, unreachable_s=0)

        def has_prefetched_lease() -> bool:
            with db.lock("printer", HOUR_S):
                pass
            return bool(db.call({"op": "lease_list"})["leases"])

        wait(has_prefetched_lease)
        (prefetched,) = db.call({"op": "lease_list"})["leases"]
        granted = [elsewhere.lease(prefetched["ttl"]).id for _ in range(prefetched["lease"])]
        assert prefetched["lease"] in granted and not db.leases()
        assert [lease.id for lease in elsewhere.leases()] == granted
        one.nodes[0].kill()
        db.close()
    assert "ends only when its time is over" not in caplog.text
