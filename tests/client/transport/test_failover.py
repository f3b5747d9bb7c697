"""The client's promises hold while leaders and programs fail, on simulated time. test_killed_nodes.py has real ones."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from ddb import aio, errors
from tests.cluster.programs.ledger import Ledger
from tests.support.proving import few, size
from tests.support.simulated_tests import Observed, simulated

pytestmark = [pytest.mark.proof, pytest.mark.parametrize("seed", range(1, 1 + size(1, 20)))]


FAULTS = ("kill", "freeze")


KEY = '"\\😀'


VALUE = ['"\\', 10**30, "😀"]


async def through_failovers(sim: Observed, *steps: Callable[[], Awaitable[Any]]) -> None:
    """Repeat each of the `steps` in a task of its own, while one leader is killed and the next one frozen. The tasks
    hurry when a fault is near, so that it hits requests that are under way."""
    pause_s, is_over = 0.0, False

    async def repeat(step: Callable[[], Awaitable[Any]]) -> None:
        while not is_over:
            await step()
            await asyncio.sleep(pause_s)

    async with asyncio.TaskGroup() as tasks:
        for step in steps:
            tasks.create_task(repeat(step))
        for fault in FAULTS:
            pause_s = 0.0
            await asyncio.sleep(sim.rng.uniform(0.03, 0.05))
            term, pause_s = sim.raft(sim.leader).term, 0.5
            await sim.fail_leader(fault)
            assert sim.raft(sim.leader).term > term
            await asyncio.sleep(0.5)
        is_over = True


@pytest.mark.parametrize("how", few(["exactly_once", "session"]))
@simulated(3)
async def test_increments_succeed_exactly_once_across_failovers(sim: Observed, seed: int, how: str) -> None:
    db = sim.connect(exactly_once=how == "exactly_once")
    counted: list[int] = []

    async def count() -> None:
        counted.append((await db.incr(KEY)).value)

    async def count_in_a_pipeline() -> None:
        async with db.pipeline() as pipe:
            calls = [pipe.incr(KEY) for _ in range(20)]
        values = [call.result.value for call in calls]
        assert values == sorted(values)
        counted.extend(values)

    async def count_with_a_lease() -> None:
        lease = await db.lease(600)
        assert await db.put("mine", VALUE, if_={"exists": False}, lease=lease)
        await count()
        await db.lease_revoke(lease.id)

    async with db.session() if how == "session" else contextlib.nullcontext():
        with_lease = [count_with_a_lease] if how == "exactly_once" else []
        await through_failovers(sim, *[count] * 4, count_in_a_pipeline, *with_lease)
    assert sorted(counted) == list(range(1, len(counted) + 1))
    assert await db.get(KEY, 0) == len(counted) and not sim.leases


@pytest.mark.slow
@simulated(3)
async def test_transactional_transfers_preserve_the_total_balance_across_failovers(sim: Observed, seed: int) -> None:
    db = sim.connect(exactly_once=True, timeout_s=30)
    accounts = [f"account/{n}" for n in range(4)]
    done = []

    async def transfer(tx: aio.Attempt) -> None:
        for account, by in zip(sim.rng.sample(accounts, 2), (-1, 1)):
            tx.put(account, await tx.get(account, 0) + by)

    async def move() -> None:
        done.append(await db.transact(transfer))

    await db.update(dict.fromkeys(accounts, 100))
    await through_failovers(sim, *[move] * 4)
    items = await db.scan("account/")
    assert sum(item.value for item in items) == 400
    assert sum(item.version - 1 for item in items) == 2 * len(done), "each transfer was done once"


@simulated(3)
async def test_a_watch_tells_each_change_once_and_in_order(sim: Observed, seed: int) -> None:
    db = sim.connect(exactly_once=True)
    watchers = [sim.connect(), *(sim.connect(node, discover=False) for node in sim.cluster.nodes)]
    told: list[list[aio.Event]] = [[] for _ in watchers]
    written = []

    async def write() -> None:
        key, value = f"w/{len(written) % 7}", len(written)
        written.append(((await db.put(key, value)).rev, key, value))
        await db.put("other", value)

    for watcher, events in zip(watchers, told):
        await watcher.on_change(events.append, prefix="w/")
    await through_failovers(sim, write)
    await asyncio.sleep(1)
    for events in told:
        assert [(event.rev, event.key, event.value) for event in events] == written


@pytest.mark.slow
@simulated(3)
async def test_a_lock_stays_exclusive_and_its_fencing_tokens_increase(sim: Observed, seed: int) -> None:
    inside: list[aio.Lock] = []
    tokens: list[int] = []

    async def contend(db: aio.Client) -> None:
        async with db.lock("resource") as lock:
            inside.append(lock)
            await asyncio.sleep(0.005)
            assert inside == [lock]
            tokens.append(lock.token)
            inside.remove(lock)

    clients = [sim.connect(), sim.connect()] * 2
    await through_failovers(sim, *(lambda db=db: contend(db) for db in clients))
    assert tokens == sorted(set(tokens)) and len(tokens) > 10


@pytest.mark.slow
@simulated(3)
async def test_each_item_of_a_queue_is_finished_once(sim: Observed, seed: int) -> None:
    queue, put, finished = sim.connect().queue("work"), [], []

    async def produce() -> None:
        await queue.put(len(put))
        put.append(len(put))

    async def work() -> None:
        with contextlib.suppress(ZeroDivisionError, errors.NotInTime):
            async with queue.take(wait_s=0.1) as task:
                value = task.value
                1 / sim.rng.randrange(5)  # now and then it is given back, for somebody else
            finished.append(value)

    await through_failovers(sim, produce, *[work] * 3)
    while await queue.size():
        await work()
    assert sorted(finished) == put


@pytest.mark.slow
@simulated(3)
async def test_no_queue_item_is_delivered_twice_when_consumers_are_killed(sim: Observed, seed: int) -> None:
    """A killed consumer may take one item along: the one that it had removed and had not yet got."""
    queue, put, got = sim.connect().queue("work"), [], []

    async def consume() -> None:
        own = sim.connect().queue("work")
        while True:
            got.append(await own.get())

    async def produce() -> None:
        await queue.put(len(put))
        put.append(len(put))
        if len(put) in (3, 8):
            sim.clock.after(sim.rng.uniform(0, 0.01), None, sim.kill, f"consumer{len(put) % 4}")

    consumers = [sim.start(consume(), on=f"consumer{n}") for n in range(4)]
    await through_failovers(sim, produce)
    await asyncio.sleep(1)
    assert not await queue.size() and not any(consumer.done() for consumer in consumers)
    assert len(got) == len(set(got)) >= len(put) - 2 > 8 and set(got) <= set(put)


@pytest.mark.slow
@simulated(3)
async def test_every_acknowledged_call_of_a_replicated_object_is_there_once(sim: Observed, seed: int) -> None:
    places: dict[str, int] = {}
    pause_s = 0.0

    async def call(name: str) -> None:
        ledger = sim.connect().replicated("ledger", Ledger)
        for number in itertools.count():
            line = f'{name} "{number}" \\ 🦆'
            places[line] = await ledger.call(Ledger.add, line)
            await asyncio.sleep(pause_s)

    callers = [sim.start(call(f"caller{n}"), on=f"caller{n}") for n in range(4)]
    for fault in ("kill", "freeze caller", "freeze", "kill caller"):
        pause_s, enough = 0.0, len(places) + 50
        await sim.until(lambda enough=enough: len(places) > enough)
        if fault in FAULTS:
            pause_s = 0.5
            await sim.fail_leader(fault)
        elif fault == "freeze caller":
            sim.pause("caller0", 2.0)
        else:
            sim.kill("caller1")
    pause_s = 0.5
    await asyncio.sleep(3)
    assert not any(caller.done() for caller in callers), "no call has failed"
    db, acknowledged = sim.connect(), dict(places)
    lines = (await db.replicated("ledger", Ledger).read()).lines
    assert all(lines[place] == line for line, place in acknowledged.items()), "each is where its caller was told"
    assert len(set(lines)) == len(lines) <= len(places) + 4, "each caller has at most one call under way"
    assert await db.count("ddb/object/ledger/log/") < len(lines), "snapshots were stored"


@simulated(3)
async def test_a_client_given_one_address_survives_repeated_leader_crashes(sim: Observed, seed: int) -> None:
    db, kept = sim.connect("n1"), {}
    for number in range(3):
        kept[f"{number}/before"] = (await db.put(f"{number}/before", 1)).rev
        sim.kill(sim.leader, restart_s=2.0)
        await asyncio.sleep(0.01)  # the connections end, so no write is in doubt
        with sim.takes(0, 1.5):
            kept[f"{number}/after"] = (await db.put(f"{number}/after", 1)).rev
        assert {item.key: item.rev for item in await db.scan()} == kept
        await asyncio.sleep(3)
    assert set(db.servers) == {sim.address(node) for node in sim.cluster.nodes}


@pytest.mark.slow
@simulated(3)
async def test_no_request_fails_during_a_graceful_leader_shutdown(sim: Observed, seed: int) -> None:
    db, leader, left = sim.connect(), sim.leader, 0
    for value in itertools.count(1):
        assert (await db.incr("n")).value == value
        if value == 10:
            sim.clock.after(sim.rng.uniform(0, 0.005), None, sim.cluster.terminate, leader, 600)
        left += sim.cluster.node(leader) is None
        if left == 10:
            break


@simulated()
async def test_a_client_reports_changes_in_its_connection_state(sim: Observed, seed: int) -> None:
    db, states = sim.connect(), []
    db.on_state(states.append)
    assert db.state == "suspended"
    await db.count()
    sim.kill("n1", restart_s=1.0)
    with pytest.raises(errors.Unreachable):
        await db.count(timeout_s=0.3)
    assert states == ["connected", "suspended", "lost"] and db.state == "lost"
    assert await db.count() == 0
    assert states[-1] == "connected" and all(a != b for a, b in itertools.pairwise(states))


@simulated(3)
async def test_calls_and_watches_fail_over_from_a_frozen_leader(sim: Observed, seed: int) -> None:
    leader = sim.leader
    db = sim.connect(leader, discover=False, timeout_s=600)
    watch = await db.watch("left")
    await db.put("first", 1)
    db._cluster.given += tuple(sim.address(node) for node in sim.followers)
    sim.pause(leader, 600)
    with sim.takes(1.5, 2.0), pytest.raises(errors.OutcomeUnknown):
        await db.put("lost", VALUE)
    with sim.takes(0, 0.5):
        await db.put("left", VALUE)
        assert (await anext(watch)).value == VALUE
