"""Counters and locks through two fronts, while leaders and fronts are killed."""

from __future__ import annotations

import contextlib
import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from consul import Consul, ConsulException
from requests import RequestException

from tests.support.consul import Front, relayed
from tests.support.fake_server import FakeServer
from tests.support.harness import wait
from tests.support.proving import SEED, few, size

PAUSE_S = 0.03  # between two turns of a worker, which would otherwise take all the processor time there is
TROUBLE = (ConsulException, RequestException)
ROUNDS = size(1, 20)


@pytest.fixture
def three(cluster):
    return cluster(3)


@pytest.fixture
def fronts(three, tmp_path):
    with Front(tmp_path, three.addresses, name="one") as one, Front(tmp_path, three.addresses, name="two") as two:
        yield one, two
        assert "Traceback" not in one.log + two.log


@contextlib.contextmanager
def connected(fronts, rng):
    """A client of either front."""
    front = rng.choice(fronts)
    with Consul(front.host, front.port) as consul:
        yield consul


def under_faults(three, fronts, work, progress):
    """Run `work(number, stopped)` in four threads. Kill a leader or a front whenever the list `progress` has grown."""

    def goes_on():
        goal = len(progress) + 10
        wait(lambda: len(progress) >= goal or any(worker.done() for worker in workers), 60, "the workers go on")

    stopped = threading.Event()
    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work, number, stopped) for number in range(4)]
        try:
            for _, front in itertools.product(range(ROUNDS), fronts):
                goes_on()
                leader = three.leader(30)
                leader.kill()
                goes_on()
                front.kill()
                goes_on()
                front.start()
                leader.start()
                three.wait_ready(60)
        finally:
            stopped.set()
        for worker in workers:
            worker.result()


@pytest.mark.slow
@pytest.mark.proof
def test_a_cas_counter_stays_exact(three, fronts, record_property):
    """Each increment signs the value, so the history of the key tells which ones were applied."""
    outcomes = {True: [], False: [], None: []}
    have_read = threading.Barrier(4, timeout=60)

    def work(number, stopped):
        rng = random.Random(SEED + number)
        for attempt in itertools.takewhile(lambda _: not stopped.wait(PAUSE_S), itertools.count()):
            with contextlib.suppress(*TROUBLE), connected(fronts, rng) as consul:
                _, entry = consul.kv.get("counter")
                if attempt == 0:
                    have_read.wait()  # so three of them are too late
                count = int(entry["Value"].split()[0]) if entry else 0
                value = f'{count + 1} "{number}\\{attempt}🦀'
                outcomes[None].append(value)
                answer = consul.kv.put("counter", value.encode(), cas=entry["ModifyIndex"] if entry else 0)
                outcomes[None].remove(value)
                outcomes[answer].append(value)

    applied = []
    with three.client().on_change(lambda event: applied.append(event.value["value"]), "consul/kv/counter"):
        under_faults(three, fronts, work, outcomes[True])
        last = fronts[0].send("GET", "/v1/kv/counter?raw").text
        wait(lambda: last in applied, 30)
    assert [int(value.split()[0]) for value in applied] == list(range(1, len(applied) + 1))
    assert set(outcomes[True]) <= set(applied) <= {*outcomes[True], *outcomes[None]}
    assert outcomes[False], "the workers never met"
    record_property("increments", len(applied))
    record_property("unknown outcomes", len(outcomes[None]))


@pytest.mark.release
@pytest.mark.proof
def test_a_lock_has_one_holder(three, fronts, record_property):
    inside = threading.Lock()
    turns = []

    def surely(rng, call):
        """Repeat `call` until it is answered."""
        while True:
            with contextlib.suppress(*TROUBLE), connected(fronts, rng) as consul:
                return call(consul)
            assert time.monotonic() < deadline_s
            time.sleep(PAUSE_S)

    def take_turn(rng):
        session = surely(rng, lambda consul: consul.session.create(ttl=600, lock_delay=0))
        if surely(rng, lambda consul: consul.kv.put("lock", "", acquire=session)):
            assert inside.acquire(blocking=False), "two hold the lock"
            entry = surely(rng, lambda consul: consul.kv.get("lock")[1])
            turns.append(entry["LockIndex"])
            inside.release()
            assert entry["Session"] == session
            if rng.random() < 0.5:
                surely(rng, lambda consul: consul.kv.put("lock", "", release=session))
        surely(rng, lambda consul: consul.session.destroy(session))

    def work(number, stopped):
        rng = random.Random(SEED + number)
        while not stopped.wait(PAUSE_S):
            take_turn(rng)

    deadline_s = time.monotonic() + 200 * ROUNDS
    under_faults(three, fronts, work, turns)
    assert turns == list(range(1, len(turns) + 1))
    assert three.client().count("consul/held/") == 0
    record_property("turns", len(turns))


@pytest.mark.slow
def test_a_lock_expires_even_if_its_gateway_and_the_leader_are_dead(three, fronts, tmp_path):
    with Front(tmp_path, three.addresses, "--session-ttl-min", 2) as front:
        session = front.send("PUT", "/v1/session/create", {"TTL": "2s", "Behavior": "delete"}).json["ID"]
        assert front.send("PUT", f"/v1/kv/lock?acquire={session}").json is True
    three.leader().kill()
    wait(lambda: fronts[0].send("GET", "/v1/kv/lock").status == 404, 60)
    assert fronts[1].send("GET", "/v1/session/list").json == []


@pytest.mark.parametrize("lost", few([1, 10**6]))
def test_a_cas_whose_reply_is_lost_never_returns_false(alone, client, tmp_path, lost):
    """The cluster applies the `cas`, so a second one would fail. But its reply is lost, once or always."""
    losses = itertools.count()

    def pass_on(request):
        reply = relayed(alone.nodes[0], request)
        return None if "unlucky" in str(request) and next(losses) < lost else reply

    flags = "--no-discover", "--timeout", 30 if lost == 1 else 3
    with FakeServer(pass_on) as relay, Front(tmp_path, relay.address, *flags) as front:
        reply = front.send("PUT", "/v1/kv/k?cas=0", "unlucky")
    assert (reply.status, reply.text[:23]) == ((200, "true") if lost == 1 else (500, "The outcome is unknown."))
    assert client.get("consul/kv/k").version == 1


@pytest.mark.slow
def test_no_leader_is_named_without_a_majority(three, tmp_path):
    with Front(tmp_path, three.addresses, "--timeout", 2) as front:
        wait(lambda: front.send("GET", "/v1/status/leader").json == three.leader().address, 30)
        for node in (three.leader(), three.followers()[0]):
            node.stop_signal()
        assert front.send("GET", "/v1/status/leader").json == ""
        assert front.send("PUT", "/v1/kv/k?cas=0").status == 500
