"""Pipelined requests take effect in their order, and nothing is done after its time.

Whole nodes run on virtual time (tools/sim/cluster.py), with raw connections that send several requests at once.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Iterator
from typing import Any

import pytest

from ddb.engine import checkpoints
from ddb.raft import Raft
from ddb.service import reading
from ddb.state import kv
from tests.support.healthy import Healthy, Reply
from tests.support.proving import few, size


def put(key: str, value: object, **fields: object) -> Reply:
    return {"op": "put", "key": key, "value": value, **fields}


@pytest.fixture
def sim() -> Iterator[Healthy]:
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        yield Healthy()
    finally:
        logging.disable(level)


@pytest.mark.parametrize("at", ["first", "follower"])
def test_a_pipelined_read_never_sees_a_later_write(sim: Healthy, at: str) -> None:
    pipe = sim.pipe(getattr(sim, at))
    get = {"op": "get", "key": "k"}
    for n in range(0, 20, 2):
        written = len(pipe.replies)
        pipe.send(put("k", n), get, {**get, "read": "stale"}, put("k", n + 1))
        sim.wait(lambda written=written: len(pipe.replies) == written + 4)
        assert pipe.replies[-3]["value"] == n
        assert (pipe.replies[-2]["value"] or 0) <= n


def test_a_pipelined_read_sees_an_earlier_write_even_if_a_request_in_between_failed(sim: Healthy) -> None:
    pipe = sim.pipe(sim.first)
    pipe.send(put("k", 1), {"op": "put", "key": "k"}, {"op": "get", "key": "k", "read": "stale"})
    sim.wait(lambda: len(pipe.replies) == 3)
    assert pipe.replies[1]["error"] == "bad_request"
    assert pipe.replies[2].get("value") == 1


@pytest.mark.slow
@pytest.mark.parametrize("at", ["first", "follower"])
def test_a_write_pipelined_after_a_range_delete_is_not_deleted(
    sim: Healthy, at: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server deletes a large range in steps. A later step must not delete a key that a client writes there
    afterwards."""
    monkeypatch.setattr(kv, "DELETED_ROWS_MAX", 2)
    pipe = sim.pipe(getattr(sim, at))
    keys = [f"p{n}" for n in range(7)]
    pipe.send(*(put(key, 1) for key in keys), {"op": "delete_range", "prefix": "p"}, put("p9", 2), put("p0", 2))
    pipe.send({"op": "scan", "prefix": "p"})
    sim.wait(lambda: len(pipe.replies) == 11)
    assert pipe.replies[7]["deleted"] == 7
    assert [(item["key"], item["value"]) for item in pipe.replies[-1]["items"]] == [("p0", 2), ("p9", 2)]


@pytest.mark.slow
def test_a_stalled_range_delete_reports_its_partial_progress(sim: Healthy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "DELETED_ROWS_MAX", 2)
    pipe = sim.pipe(sim.first)
    pipe.send(*(put(f"p{n}", 1) for n in range(7)))
    sim.wait(lambda: len(pipe.replies) == 7)
    table = sim.node(sim.first).engine.replica.machine.table
    monkeypatch.setattr(Raft, "accepts_writes", property(lambda raft: table.count() > 5))
    pipe.send({"op": "delete_range", "prefix": "p", "timeout": 1})
    sim.wait(lambda: len(pipe.replies) == 8)
    assert (pipe.replies[7]["deleted"], pipe.replies[7]["more"]) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize(("at", "mode"), [("first", "linearizable"), ("follower", "linearizable"), ("first", "stale")])
def test_a_large_count_on_a_worker_thread_respects_pipeline_order(
    sim: Healthy, at: str, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "COUNTED_AT_ONCE", 1)
    pipe = sim.pipe(getattr(sim, at))
    count = {"op": "count", "prefix": "k", "read": mode}
    pipe.send(put("a", 1), put("k1", 1), count, put("k2", 1), count, {**count, "prefix": ""})
    sim.wait(lambda: len(pipe.replies) == 6)
    assert [pipe.replies[position]["count"] for position in (2, 4, 5)] == [1, 2, 3]
    assert ("lag" in pipe.replies[2]) is (mode == "stale")
    assert pipe.replies[2]["rev"] < pipe.replies[3]["rev"] <= pipe.replies[4]["rev"]
    monkeypatch.setattr(checkpoints, "COUNTS_MAX", 3)
    pipe.send(*[count] * 9)
    sim.wait(lambda: len(pipe.replies) == 15)
    assert {reply.get("error") for reply in pipe.replies[6:]} == {None, "overloaded"}


def written(sim: Healthy, key: str) -> list[Any]:
    """The values that were put to `key`, in the order of the log."""
    sim.settle()
    entries = sim.ask(sim.first, op="log", limit=10_000)["entries"]
    return [c[2] for e in entries if (c := e.get("command")) and c[0] == "put" and c[1] == key]


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize(
    ("at", "seed"), few([(at, seed) for seed in range(size(1, 5)) for at in ("follower", "first", "other")])
)
def test_pipelined_writes_take_effect_in_their_order_while_the_leadership_moves(at: str, seed: int) -> None:
    sim = Healthy(seed)
    pipe = sim.pipe(getattr(sim, at))
    rng = random.Random(seed)
    for n in range(300):
        pipe.send(put("k", n))
        sim.run(rng.random() * 0.002)
        if n % 50 == 10:
            sim.cluster.ask({"op": "transfer"})
    sim.wait(lambda: len(pipe.replies) == 300)
    assert all(reply["ok"] for reply in pipe.replies)
    assert written(sim, "k") == list(range(300))


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("seed", few(range(size(2, 20))))
def test_pipelined_writes_are_applied_in_order_and_at_most_once_under_random_faults(seed: int) -> None:
    sim = Healthy(seed)
    cluster, rng = sim.cluster, random.Random(seed)
    pipes = [sim.pipe(name) for name in cluster.nodes for _ in range(2)]
    sent = 0
    for step in range(400):
        for pipe in pipes:
            pipe.send(put("k", [pipes.index(pipe), sent], timeout=rng.choice([0.5, 5])))
        sent += 1
        sim.run(rng.random() * 0.01)
        if step % 20 == 10:
            name, other = rng.sample(cluster.nodes, 2)
            links = [(name, other), (other, name)]
            harm = rng.randrange(4)
            if harm == 0:
                cluster.ask({"op": "transfer"})
            elif harm == 1 and not cluster.hosts[name].paused:
                cluster.hosts[name].pause()
                sim.clock.after(rng.random() * 2, None, cluster.hosts[name].resume)
            elif harm == 2:
                cluster.network.block(links)
                sim.clock.after(rng.random() * 2, None, cluster.network.unblock, links)
            else:
                cluster.network.reset(name, other)
    sim.wait(lambda: all(len(pipe.replies) == sent for pipe in pipes))
    done = written(sim, "k")
    for number, pipe in enumerate(pipes):
        own = [n for pipe_number, n in done if pipe_number == number]
        assert own == sorted(set(own))
        told = {n: reply.get("error", "ok") for n, reply in enumerate(pipe.replies)}
        assert {n for n in told if told[n] == "ok"} <= set(own)
        assert not {n for n in own if told[n] not in ("ok", "timeout")}


def test_a_forwarded_write_is_not_applied_after_its_timeout(sim: Healthy) -> None:
    """The leader stands still for less time than an election needs, and then finds the write in its socket."""
    assert sim.ask(sim.follower, **put("k", 1))["ok"]
    leader = sim.cluster.hosts[sim.first]
    leader.pause()
    assert sim.ask(sim.follower, **put("late", 1, timeout=0.1))["error"] == "timeout"
    sim.run(0.2)
    leader.resume()
    assert sim.ask(sim.follower, **put("k", 2))["ok"]
    assert written(sim, "k") == [1, 2]
    assert written(sim, "late") == []


@pytest.mark.slow
@pytest.mark.parametrize("at", ["first", "follower"])
def test_a_paused_node_rejects_writes_that_timed_out_during_the_pause(sim: Healthy, at: str) -> None:
    name = getattr(sim, at)
    pipe = sim.pipe(name)
    sim.cluster.hosts[name].pause()
    pipe.send({"op": "get", "key": "k"}, put("k", "old"))
    sim.run(6.0)
    assert sim.ask(sim.other, **put("k", "new"))["ok"]
    sim.cluster.hosts[name].resume()
    sim.wait(lambda: len(pipe.replies) == 2)
    assert pipe.replies[1]["error"] in ("overloaded", "no_leader")
    assert written(sim, "k") == ["new"]
    sim.run(1.0)
    assert sim.ask(name, **put("k", "newest"))["ok"]


def test_a_forwarded_membership_change_is_not_applied_after_its_timeout(sim: Healthy) -> None:
    leader = sim.cluster.hosts[sim.first]
    leader.pause()
    request = {"op": "member_remove", "name": sim.other, "timeout": 0.1}
    assert sim.ask(sim.follower, **request)["error"] == "timeout"
    sim.run(0.2)
    leader.resume()
    sim.settle()
    assert len(sim.ask(sim.first, op="members")["members"]) == 3


def test_a_request_forwarded_to_a_former_leader_fails_with_no_leader_instead_of_not_leader(
    sim: Healthy,
) -> None:
    sim.run(1.0)  # until the followers are connected, too
    pipe = sim.pipe(sim.follower)
    pipe.send({"op": "lease_keepalive", "lease": 1})
    sim.raft(sim.follower).leader = sim.node(sim.other).identity.id  # it has not heard yet that this one leads no more
    sim.wait(lambda: pipe.replies)
    assert pipe.replies[0]["error"] == "no_leader"


@pytest.mark.slow
def test_a_stale_read_is_never_older_than_it_says(sim: Healthy) -> None:
    """A process that wakes up has a state as old as the pause, and old messages in its sockets."""
    assert sim.ask(sim.first, **put("k", 1))["ok"]
    sim.run(1.0)
    asleep = [sim.first, sim.follower]
    stale = {"op": "get", "key": "k", "read": "stale"}
    pipes = [sim.pipe(name) for name in asleep]
    for name in sim.cluster.nodes:
        assert sim.ask(name, **stale, max_lag=0.5)["lag"] < 0.5
    for name, pipe in zip(asleep, pipes, strict=True):
        sim.cluster.hosts[name].pause()
        pipe.send(stale, {**stale, "max_lag": 0.3})
        sim.run(5.0)
        sim.cluster.hosts[name].resume()
        sim.wait(lambda pipe=pipe: len(pipe.replies) == 2)
        assert pipe.replies[0]["lag"] >= 5.0
        assert pipe.replies[1]["error"] == "no_leader"
