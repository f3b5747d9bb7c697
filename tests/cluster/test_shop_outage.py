"""The manual's shop.py under steady traffic, through a whole outage, with a restart in the middle.

With `-s`, the first two tests print how long requests and recovery took. Under `-e proofs`, the outage lasts a minute.
"""

import contextlib
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import ddb
from tests.support.applications import SHOP, shop
from tests.support.harness import Cluster, wait
from tests.support.missing_packages import needs
from tests.support.processes import DDB, environment
from tests.support.proving import size

BANNER = {"banner": 'Sale "🦉"'}
UNAVAILABLE = (503, "2")
PER_S = 20
REQUESTS_MAX = 300 * PER_S
RECYCLED = "--max-requests 60 --max-requests-jitter 60"  # every few seconds, a worker starts with a new client

pytestmark = [pytest.mark.slow, needs("fastapi", "gunicorn", "uvicorn_worker")]


@dataclass
class Request:
    began_at: float
    ended_at: float
    answer: object
    user: str | None


class Traffic:
    """Sends PER_S orders and as many page views a second to `ask`, without waiting for earlier answers."""

    def __init__(self, ask):
        self.ask = ask
        self.futures = []
        self._stop = threading.Event()
        self._pool = ThreadPoolExecutor(400)
        self._pool.submit(self._run)

    def _run(self):
        for number in range(REQUESTS_MAX):
            if self._stop.wait(1 / PER_S):
                return
            self.futures += [self._pool.submit(self._send, user) for user in (None, f"user{number}")]

    def _send(self, user):
        began_at = time.monotonic()
        answer = order(self.ask, user) if user else self.ask("/")
        return Request(began_at, time.monotonic(), answer, user)

    def done(self, orders):
        requests = [future.result() for future in self.futures.copy() if future.done()]
        return [request for request in requests if bool(request.user) == orders]

    def placed(self, since=0.0):
        return [one for one in self.done(orders=True) if one.ended_at > since and one.answer != UNAVAILABLE]

    def refused(self, since=0.0):
        return [one for one in self.done(orders=True) if one.began_at > since and one.answer == UNAVAILABLE]

    def close(self):
        self._stop.set()
        self._pool.shutdown()


def order(ask, user):
    return ask("/orders?item=owl", user, "first")


def variables_for(cluster, directory):
    """An open cluster's shop gets all addresses, and a secured one's gets credentials that name only the registry."""
    if not cluster.registry.is_secured:
        return {"DDB_SERVER": cluster.addresses}
    admin, file = environment(DDB_CREDENTIALS=str(cluster.registry.directory / "admin.ddb")), str(directory / "app.ddb")
    subprocess.run([*DDB, "user", "add", "app", "--all-keys", "rw", "--file", file], env=admin, check=True)
    return {"DDB_SERVER": "", "DDB_CREDENTIALS": file}


@pytest.mark.proof
@pytest.mark.parametrize("fault", ["killed", "silent"])
@pytest.mark.parametrize("secure", [False, True], ids=["open", "secured"])
@pytest.mark.parametrize("loading", ["--preload", RECYCLED], ids=["preloaded", "recycled"])
def test_the_shop_serves_flags_and_refuses_orders_during_an_outage(tmp_path, secure, fault, loading):
    with Cluster(tmp_path, 3, secure=secure) as cluster, contextlib.ExitStack() as stack:
        db, variables = cluster.client(timeout_s=60), variables_for(cluster, tmp_path)
        db.put("flags/banner", BANNER["banner"], repeat=True)
        ask = stack.enter_context(shop(db, tmp_path, variables, loading=loading))
        assert ask("/") == BANNER
        traffic = stack.enter_context(contextlib.closing(Traffic(ask)))
        wait(lambda: len(traffic.placed()) >= PER_S)

        lost = [cluster.leader(), cluster.followers()[0]]
        for node in lost:
            node.kill() if fault == "killed" else node.stop_signal()
        lost_at = time.monotonic()
        wait(lambda: len(traffic.refused(lost_at)) >= size(5, 30) * PER_S, 90)
        restarted = stack.enter_context(shop(db, tmp_path, variables, loading=loading))
        wait(lambda: restarted("/") == BANNER)
        moved_at = time.monotonic()
        traffic.ask = restarted  # as a load balancer would
        wait(lambda: len(traffic.refused(moved_at)) >= size(3, 30) * PER_S, 90)

        resumed_at = time.monotonic()
        for node in lost:
            node.spawn() if fault == "killed" else node.cont()
        (survivor,) = set(cluster.nodes) - set(lost)
        wait(lambda: survivor.ask(op="ready")["ok"])
        back_at = time.monotonic()
        wait(lambda: len(traffic.placed(resumed_at)) >= PER_S)
        traffic.close()

        pages, orders = traffic.done(orders=False), traffic.done(orders=True)
        assert [page.answer for page in pages if page.answer != BANNER] == []
        assert all(one.answer == UNAVAILABLE for one in orders if lost_at < one.began_at < one.ended_at < resumed_at)
        # Callers retry the orders that were in flight when the outage began or ended, and nothing is ordered twice.
        retried = [one for one in traffic.refused() if one.began_at < lost_at + 1 or one.ended_at > resumed_at]
        for one in retried:
            one.answer = wait(lambda one=one: (answer := order(restarted, one.user)) != UNAVAILABLE and answer)
        numbers = sorted(one.answer["order"] for one in traffic.placed())
        assert numbers == list(range(1, db.count("orders/") + 1))
        db.put("flags/banner", "Back", repeat=True)
        wait(lambda: restarted("/") == {"banner": "Back"} and restarted("/health") == {"flags_are_current": True})

    slowest_s = max(page.ended_at - page.began_at for page in pages)
    later = [one for one in orders if lost_at + 5 < one.began_at < one.ended_at < resumed_at]
    refusals = [one.ended_at - one.began_at for one in later if not moved_at < one.began_at < moved_at + 5]
    first_at = min(one.ended_at for one in orders if one.ended_at > resumed_at and one not in retried)
    print(
        f"\noutage {back_at - lost_at:.0f} s; slowest of {len(pages)} pages {1000 * slowest_s:.0f} ms; slowest 503 after "
        f"5 s {1000 * max(refusals, default=0):.0f} ms; first order {first_at - back_at:.2f} s after the recovery"
    )


@pytest.mark.proof
@pytest.mark.parametrize("fault", ["killed", "silent"])
@pytest.mark.parametrize("secure", [False, True], ids=["open", "secured"])
def test_a_new_worker_learns_of_an_outage_from_the_survivor(tmp_path, monkeypatch, secure, fault):
    with Cluster(tmp_path, 3, secure=secure) as cluster:
        cluster.client(timeout_s=60).put("flags/banner", BANNER["banner"], repeat=True)
        for name, value in variables_for(cluster, tmp_path).items():
            monkeypatch.setenv(name, value)
        cluster.wait_equal()
        survivor, *lost = *cluster.followers(), cluster.leader()
        for node in lost:
            node.kill() if fault == "killed" else node.stop_signal()
        wait(lambda: survivor.ask(op="ping", heartbeats=True)["leaderless"] > size(6, 10))
        times_s = []
        for _ in range(size(1, 10)):
            began_at = time.monotonic()
            with ddb.connect(exactly_once=True, fail_fast=True, timeout_s=60) as db:
                assert db.view("flags/", read="stale") == {"flags/banner": BANNER["banner"]}
                with pytest.raises(ddb.NoLeader) as caught:
                    db.incr("orders")
                times_s.append(time.monotonic() - began_at)
            assert int(re.search(r"unavailable for (\d+) s", caught.value.message)[1]) >= 6  # as the node reported
    print(f"\nslowest of {len(times_s)} new clients, until its first write is refused: {max(times_s):.2f} s")


def test_the_shop_asks_the_caller_to_retry_an_order_that_keeps_conflicting(tmp_path):
    """After an outage, the orders that were waiting all compete for the next number, and one of them may never win."""
    write = 'tx.put("last_order", answer["order"])'
    contended = SHOP.replace(write, f'{write}; "rival" in db and db.incr("last_order")')
    with Cluster(tmp_path, 1, registry=False) as cluster:
        db = cluster.client()
        db.put("rival", True)
        with shop(db, tmp_path, program=contended) as ask:
            assert order(ask, "ann") == UNAVAILABLE and db.count("orders/") == 0
            db.delete("rival")
            assert order(ask, "ann") == {"order": db["last_order"], "item": "owl"}


def test_the_shop_starts_with_its_defaults_and_serves_pages_while_orders_wait(tmp_path):
    """Orders wait for an hour here, so they occupy all threads, as they do in the first seconds of an outage."""
    patient = SHOP.replace("fail_fast=True", "timeout_s=3600").replace("fallback={}", "fallback={}, timeout_s=1")
    with Cluster(tmp_path, 1, registry=False) as cluster, ThreadPoolExecutor(100) as pool:
        db, (node,) = cluster.client(), cluster.nodes
        db.put("flags/banner", BANNER["banner"], repeat=True)
        node.stop_signal()
        with shop(db, tmp_path, program=patient.replace("return db.transact(place)", "return {}")) as ask:
            assert ask("/") == {"banner": "Welcome"} and ask("/health") == {"flags_are_current": False}
            orders = [pool.submit(order, ask, f"user{number}") for number in range(100)]
            assert [ask("/") for _ in range(100)] == [{"banner": "Welcome"}] * 100
            assert not any(one.done() for one in orders)
            node.cont()
            assert [one.result() for one in orders] == [{}] * 100
            wait(lambda: ask("/") == BANNER)
