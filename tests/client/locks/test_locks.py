"""Locks, semaphores, elections and parties: on simulated time, and then with threads at a real node."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

import ddb
from ddb import aio, errors
from ddb.client import prefetched_leases
from ddb.client.aio.client import Client
from ddb.client.aio.locks import locks as aio_recipes
from ddb.client.aio.recipe import POLL_S
from ddb.client.recipe_keys import is_held
from ddb.tools.verify.hostile_values import STRINGS
from tests.support.either_client import client_of
from tests.support.fake_server import WATCH_HEAD, FakeServer, failure, frames
from tests.support.harness import wait
from tests.support.proving import examples, few, size
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HOUR_S

SEEDS = st.integers(0, 10_000)


@given(
    seed=SEEDS,
    count=st.integers(1, 8),
    limit=st.integers(1, 3),
    loss=st.sampled_from([0, 0.3]),
    shared=st.booleans(),
)
@examples(size(40, 320))
@simulated()
async def test_a_semaphore_never_exceeds_its_limit_and_issues_unique_fencing_tokens(
    sim: Observed, seed: int, count: int, limit: int, loss: float, shared: bool
) -> None:
    sim.loss = loss
    db, inside, tokens = sim.connect(), 0, []
    one = db.semaphore("s", limit)

    async def contend() -> None:
        nonlocal inside
        async with one if shared else db.semaphore("s", limit) as semaphore:
            inside += 1
            assert inside <= limit and semaphore.held
            tokens.append(semaphore.token)
            await asyncio.sleep(sim.rng.uniform(0, 1))
            inside -= 1

    await asyncio.gather(*(contend() for _ in range(count)))
    assert len(set(tokens)) == count and not await db.count("ddb/") and (limit > 1 or tokens == sorted(tokens))


@given(seed=SEEDS, readers=st.integers(0, 5), writers=st.integers(0, 4))
@examples(size(40, 240))
@simulated()
async def test_a_write_lock_excludes_everybody_and_a_read_lock_only_writers(
    sim: Observed, seed: int, readers: int, writers: int
) -> None:
    db, reading, writing, most = sim.connect(), 0, 0, 0

    async def read() -> None:
        nonlocal reading, most
        async with db.read_lock("l"):
            reading += 1
            most = max(most, reading)
            assert not writing
            await asyncio.sleep(1)
            reading -= 1

    async def write() -> None:
        nonlocal writing
        async with db.write_lock("l"):
            writing += 1
            assert writing == 1 and not reading
            await asyncio.sleep(1)
            writing -= 1

    await asyncio.gather(*(read() for _ in range(readers)), *(write() for _ in range(writers)))
    assert writers or most == readers, "readers disturb no reader"


@simulated()
async def test_when_a_holder_leaves_only_the_next_one_wakes_up(sim: Observed) -> None:
    db = sim.connect()
    locks = [db.lock("l") for _ in range(6)]
    waiting = []
    for lock in locks:
        waiting.append(asyncio.create_task(lock.acquire()))
        await asyncio.sleep(1)
    for lock, task in zip(locks, waiting):
        assert task.done() and lock.held and sum(task.done() for task in waiting) == locks.index(lock) + 1
        before = len(sim.asked)
        await lock.release()
        await asyncio.sleep(1)
        assert sim.ops[before:].count("scan") <= 1


@simulated()
async def test_a_single_lock_takes_three_requests_and_leaves_no_lease(sim: Observed) -> None:
    async with sim.connect().lock("l"):
        pass
    assert sim.ops == ["lease_grant", "txn", "lease_revoke"]
    assert not sim.leases


async def series(db: Client, ttl_s: float = 10.0) -> None:
    """Take so many locks that the client has a prefetched lease."""
    for _ in range(prefetched_leases.SERIES_MIN):
        async with db.lock("series", ttl_s):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("kind", few(["lock", "semaphore", "read_lock", "write_lock", "election", "party"], 2))
@simulated()
async def test_back_to_back_locks_each_get_a_new_lease_prefetched_by_the_previous_release(
    sim: Observed, kind: str
) -> None:
    db = sim.connect()
    lock = db.semaphore("l", 2) if kind == "semaphore" else getattr(db, kind)("l")
    await series(db)
    held = []
    for _ in range(5):
        sim.asked.clear()
        async with lock:
            assert sim.ops == ["txn"]
            held.append((lock.token, lock.key, lock.lease, lock.guard))
        assert sim.ops == ["txn", "lease_grant", "lease_revoke"]
    tokens, keys, leases, guards = zip(*held)
    assert list(tokens) == sorted(set(tokens)) and len(set(keys)) == 5
    async with lock:
        assert all(lease.lost for lease in leases) and not await db.put("k", 1, if_=guards[-1])
        await leases[-1].revoke()
        await asyncio.sleep(25)
        assert lock.held and await db.put("k", 1, if_=lock.guard)


@simulated()
async def test_a_prefetched_lease_is_used_only_while_fresh_and_its_ttl_counts_from_the_request(
    sim: Observed,
) -> None:
    db = sim.connect()
    await series(db)
    released_s = sim.now
    await asyncio.sleep(0.5)
    async with db.lock("l") as lock:
        assert lock.lease.until_s < released_s + 10
    (prefetched,) = sim.leases
    await asyncio.sleep(prefetched_leases.YOUNG_MAX_S)
    async with db.lock("l") as lock:
        assert lock.lease.id > prefetched
    assert not sim.leases, "the series is over, and its prefetched lease was revoked"
    await series(db)
    async with db.lock("l", 20) as lock:
        assert sim.leases[lock.lease.id] == 20_000


@simulated()
async def test_a_free_lock_is_acquired_immediately_even_if_the_prefetched_lease_was_revoked(sim: Observed) -> None:
    db = sim.connect()
    await series(db)
    await sim.end_lease(*sim.leases)
    assert await db.lock("l").acquire(wait_s=0)


@simulated()
async def test_a_client_that_releases_many_locks_keeps_few_prefetched_leases(sim: Observed) -> None:
    db = sim.connect()
    await series(db)
    locks = [db.lock(f"l{n}") for n in range(2 * prefetched_leases.PREFETCHED_MAX)]
    assert all(await asyncio.gather(*(lock.acquire() for lock in locks)))
    for lock in locks:
        await lock.release()
    assert len(sim.leases) == prefetched_leases.PREFETCHED_MAX


@pytest.mark.slow
@pytest.mark.parametrize("loss", [0, 0.7])
@pytest.mark.parametrize("limit", [1, 2])
@simulated()
async def test_waiters_keep_their_order_when_there_are_too_many_to_read_in_one_transaction(
    sim: Observed, limit: int, loss: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aio_recipes, "SHORT_LINE", 3)
    sim.loss = loss
    db, tokens = sim.connect(timeout_s=60), []

    async def work(value: Any) -> None:
        async with db.lock("l", 600, value=value) if limit == 1 else db.semaphore("l", 2, 600, value=value) as lock:
            holders = await lock.holders()
            assert (value, lock.token) in [(holder.value, holder.token) for holder in holders]
            tokens.append(lock.token)

    await asyncio.gather(*map(work, [*STRINGS[:8], b"\xff", 10**30, "x" * 100_000]))
    assert limit > 1 or tokens == sorted(tokens)


@simulated()
async def test_a_waiter_falls_back_to_a_linearizable_read_if_its_stale_read_is_out_of_date(sim: Observed) -> None:
    old = b'{"ok":true,"items":[],"more":false,"rev":1}'
    sim.on_request = lambda request: request.get("read") == "stale" and request.responder.reply(old)
    db = sim.connect()
    async with db.lock("l"):
        waiting = asyncio.create_task(db.lock("l").acquire())
        await asyncio.sleep(1)
        sim.asked.clear()
    assert await waiting
    assert [request.get("read", request["op"]) for request in sim.asked] == ["lease_revoke", "stale", "scan"]


@simulated()
async def test_a_waiter_that_loses_its_lease_rejoins_at_the_back_of_the_queue(sim: Observed) -> None:
    db = sim.connect()
    async with db.lock("l"):
        first, second = db.lock("l"), db.lock("l")
        tasks = []
        for lock in (first, second):
            tasks.append(asyncio.create_task(lock.acquire()))
            await asyncio.sleep(1)
        await sim.end_lease(sorted(sim.leases)[1])
        await asyncio.sleep(1)
    await asyncio.sleep(1)
    assert second.held and not first.held
    await second.release()
    await asyncio.gather(*tasks)


@simulated()
async def test_a_waiter_polls_the_lock_in_case_its_watch_misses_the_release(sim: Observed) -> None:
    db = sim.connect()
    async with db.lock("l", 600):
        waiting = asyncio.create_task(db.lock("l", 600).acquire())
        await asyncio.sleep(1)
        sim.node("n1").engine.replica.machine.on_changes = None
    with sim.takes(2, POLL_S):
        assert await waiting


@simulated()
async def test_a_waiter_watches_any_node_when_the_leader_is_unknown(sim: Observed) -> None:
    db = sim.connect()
    async with sim.connect().lock("l") as holder:
        with mock.patch.object(type(db._cluster), "follow"):
            waiting = asyncio.create_task(db.lock("l").acquire())
            await asyncio.sleep(1)
            assert db._cluster.leader is None
            await holder.release()
            with sim.takes(0, 0.1):
                assert await waiting


@simulated()
async def test_a_lock_acquired_through_wait_for_belongs_to_the_calling_task(sim: Observed) -> None:
    db = sim.connect()
    for recipe, ask in ((db.lock("l"), "acquire"), (db.election("e"), "campaign")):

        async def fail(recipe: Any = recipe, ask: str = ask) -> None:
            assert not await getattr(recipe, ask)(wait_s=0)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(getattr(recipe, ask)(), 1)

        assert await asyncio.wait_for(getattr(recipe, ask)(), 5)
        await asyncio.create_task(fail())
        assert recipe.held
        with pytest.raises(errors.BadRequest, match="already"):
            await getattr(recipe, ask)()
        await asyncio.wait_for(recipe.release(), 5)
    assert not await db.count("ddb/")


@pytest.mark.parametrize("through", [asyncio.create_task, asyncio.shield, lambda work: asyncio.wait_for(work, 5)])
@simulated()
async def test_acquire_and_release_work_through_create_task_shield_and_wait_for(
    sim: Observed, through: Callable[[Any], Any]
) -> None:
    db = sim.connect()
    election, double, barrier = db.election("e"), db.double_barrier("d", 1), db.barrier("b")
    for take, leave in (
        (election.campaign, election.resign),
        (double.enter, double.leave),
        (barrier.hold, barrier.release),
    ):
        await through(take())
        if take == barrier.hold:
            await through(take())  # holds it already
        assert await db.count("ddb/") == 1
        await through(leave())
        assert not await db.count("ddb/")


@simulated()
async def test_a_lock_lost_and_reacquired_inside_a_with_block_is_released_on_exit(sim: Observed) -> None:
    sim.set_round_trip("main", 0.02)  # so that the block sees the loss
    db = sim.connect()
    lock = db.lock("l", 3, on_lost=lambda: lock.acquire())
    async with lock:
        token, lease = lock.token, lock.lease
        await sim.end_lease(lease.id)
        await asyncio.sleep(5)
        assert lock.held and lock.token > token and await db.lock("l").acquire(wait_s=0) is False
    assert not lock.held and not await db.count("ddb/")
    async with lock:
        await sim.end_lease(lock.lease.id)
        while not lock.lost:
            await asyncio.sleep(0.01)
        await lock.release()
    await asyncio.sleep(5)
    assert not lock.held and not await db.count("ddb/"), "nobody wants it after the block"


@simulated()
async def test_a_partitioned_holder_reports_its_lock_lost_before_the_cluster_expires_the_lease(
    sim: Observed,
) -> None:
    told = []
    lock = sim.connect().lock("l", 3, on_lost=lambda: told.append((sim.now, len(sim.leases))))
    assert await lock.acquire()
    await asyncio.sleep(30.5)
    assert lock.held
    sim.cluster.network.block([("main", "n1")])
    until_s = lock.lease.until_s
    assert sim.now < until_s <= sim.now + 3
    await asyncio.sleep(30)
    assert told == [(pytest.approx(until_s, abs=0.001), 1)] and lock.lost and not sim.leases


@simulated()
async def test_only_one_acquire_succeeds_if_both_the_holder_and_on_lost_reacquire_a_lost_lock(sim: Observed) -> None:
    sim.set_round_trip("main", 0.02)  # so that the block sees the loss
    got = []

    async def again() -> None:
        got.append(await lock.acquire())

    lock = sim.connect().lock("l", 3, on_lost=again)
    async with lock:
        await sim.end_lease(lock.lease.id)
        while not lock.lost:
            await asyncio.sleep(0.01)
        await again()
        await asyncio.sleep(POLL_S + 1)
        assert sorted(got) == [False, True] and lock.held


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "barrier", "double_barrier", "take", "lease"])
@simulated()
async def test_a_task_that_is_cancelled_at_any_moment_of_its_block_leaves_nothing_held(
    sim: Observed, kind: str
) -> None:
    db = sim.connect()
    queue = db.queue("q")
    make = {
        "lock": lambda: db.lock("l", 60),
        "barrier": lambda: db.barrier("b", 60),
        "double_barrier": lambda: db.double_barrier("d", 1, 60),
        "take": lambda: queue.take(ttl_s=60),
        "lease": lambda: db.lease(60),
    }[kind]

    async def work() -> None:
        async with make():  # type: ignore[attr-defined]
            await asyncio.sleep(0.002)

    await queue.put("letter")
    for moment in itertools.count():
        if not await queue.size():
            await queue.put("letter")
        task = asyncio.create_task(work())
        await asyncio.sleep(moment / 2500)
        if not task.cancel():
            break
        with contextlib.suppress(asyncio.CancelledError):
            await task
        await asyncio.sleep(0.3)
        keys = {key async for key in db.keys("ddb/")}
        of_items = {key.replace("/item/", folder) for key in keys if "/item/" in key for folder in ("/item/", "/info/")}
        assert keys - of_items == {"ddb/queue/q/tickets"}
        assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("ddb-lease")]
    assert moment > 10


@simulated()
async def test_a_semaphore_needs_no_more_writes_than_a_lock_and_its_keys_are_excluded_from_exports(
    sim: Observed,
) -> None:
    db = sim.connect()
    async with db.semaphore("s", 2):
        assert sim.ops == ["lease_grant", "txn"]
        assert [is_held(key) async for key in db] == [True, True]


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
@simulated()
async def test_a_contender_retries_if_its_lease_is_lost_before_it_joins_the_wait_queue(
    sim: Observed, kind: str
) -> None:
    db = sim.connect()
    sim.delays_s["txn"] = 0.1
    acquiring = asyncio.create_task((db.lock("l") if kind == "lock" else db.semaphore("s", 1)).acquire())
    await sim.until(lambda: "txn" in sim.ops)
    await sim.end_lease(*sim.leases)
    assert await acquiring and sim.ops.count("lease_grant") == 2


@simulated()
async def test_a_semaphore_with_another_limit_is_refused(sim: Observed) -> None:
    db = sim.connect()
    async with db.semaphore("s", 2):
        with pytest.raises(errors.BadRequest, match="the limit 2, and not 3"):
            await db.semaphore("s", 3).acquire()
    async with db.semaphore("s", 3):
        pass
    assert not await db.count("ddb/")


@simulated()
async def test_acquire_and_campaign_default_to_the_wait_s_given_at_construction(sim: Observed) -> None:
    db = sim.connect()
    async with db.lock("l"), db.election("e"):
        for ask in (db.lock("l", wait_s=5).acquire, db.election("e", wait_s=5).campaign):
            began_s = sim.now
            assert not await ask()
            assert 5 <= sim.now - began_s < 6
            assert not await ask(wait_s=0)


@simulated()
async def test_a_wait_for_a_lock_can_be_cancelled(sim: Observed) -> None:
    db = sim.connect()
    async with db.lock("l"):
        lock = db.lock("l")
        tasks = [asyncio.create_task(lock.acquire()) for _ in range(3)]
        await asyncio.sleep(1)
        await lock.cancel()
        assert await asyncio.gather(*tasks) == [False] * 3
    assert await lock.acquire(wait_s=0), "the lock can be used again"
    await lock.release()
    assert not await db.count("ddb/")


@simulated()
async def test_closing_a_client_revokes_its_prefetched_lease(sim: Observed) -> None:
    async with sim.connect() as db:
        await series(db)
        assert len(sim.leases) == 1
    assert not sim.leases


@simulated()
async def test_observing_an_election_yields_each_new_leader_and_proclaimed_value(sim: Observed) -> None:
    db, seen = sim.connect(), []

    async def look() -> None:
        async for leader in db.election("e").observe():
            seen.append(leader and leader.value)

    looking = asyncio.create_task(look())
    await asyncio.sleep(1)
    async with db.election("e", value="Ada") as ada:
        await db.put(f"{ada.prefix}x/{'0' * 16}", "Eve")
        bob = asyncio.create_task(db.election("e").campaign("Bob"))
        await asyncio.sleep(1)
        await ada.proclaim("Ada!")
        await asyncio.sleep(1)
    await bob
    await asyncio.sleep(1)
    looking.cancel()
    assert seen == [None, "Ada", "Ada!", "Bob"]


@simulated()
async def test_party_members_split_work_evenly_and_few_items_move_when_a_member_joins(sim: Observed) -> None:
    db, items = sim.connect(), [str(n) for n in range(60)]
    async with db.party("p", value="a") as a, db.party("p", value="b") as b:
        before = [await party.share(items) for party in (a, b)]
        assert sorted(before[0] + before[1]) == sorted(items) and [*map(len, before)] == [30, 30]
        async with db.party("p", value="c") as c:
            after = [await party.share(items) for party in (a, b, c)]
            assert await c.members() == ["a", "b", "c"] and [*map(len, after)] == [20, 20, 20]
            assert sorted([*after[0], *after[1], *after[2]]) == sorted(items)
            assert len(set(after[0]) & set(before[0])) + len(set(after[1]) & set(before[1])) > 30
            assert [len(await party.share(items[:2])) for party in (a, b, c)].count(1) == 2


@pytest.mark.parametrize("power", [False, True], ids=["killed", "without power"])
@simulated(3)
async def test_a_dead_holders_lock_passes_to_the_next_waiter_only_after_its_ttl(sim: Observed, power: bool) -> None:
    async def acquire() -> aio.Lock:
        lock = sim.connect().lock("l", ttl_s=3)
        await lock.acquire()
        return lock

    dead = await sim.result(sim.start(acquire(), on="other"))
    await asyncio.sleep(1.5)
    sim.kill("other", power)
    held_until_s = dead.lease.until_s
    async with sim.connect().lock("l") as lock:
        assert lock.token > dead.token and held_until_s <= sim.now < held_until_s + 0.5


@simulated(3)
async def test_a_frozen_holder_detects_its_lost_lock_and_its_guarded_write_is_rejected(sim: Observed) -> None:
    async def hold() -> tuple[bool, bool]:
        db = sim.connect()
        lock = db.lock("l", ttl_s=2)
        await lock.acquire()
        await asyncio.sleep(1.5)
        return lock.lost, (await db.put("page", "stale", if_=lock.guard)).applied

    holder = sim.start(hold(), on="other")
    await asyncio.sleep(1)
    sim.pause("other", for_s=4)
    db = sim.connect()
    async with db.lock("l") as lock:
        assert await db.put("page", "fresh", if_=lock.guard)
        assert await sim.result(holder) == (True, False)
        assert await db.get("page", None) == "fresh"


@simulated(3)
async def test_an_election_passes_on_when_its_leader_is_killed(sim: Observed) -> None:
    async def campaign(name: str) -> bool:
        return await sim.connect().election("mayor", ttl_s=2).campaign(name)

    assert await sim.result(sim.start(campaign("Ada"), on="ada"))
    bob = sim.start(campaign("Bob"), on="bob")
    async with contextlib.aclosing(sim.connect().election("mayor").observe()) as leaders:
        assert (await anext(leaders)).value == "Ada"
        await asyncio.sleep(3)
        assert not bob.done()
        sim.kill("ada")
        with sim.takes(1.3, 2.5):
            assert (await anext(leaders)).value == "Bob"
    assert await sim.result(bob)


@pytest.mark.parametrize("fault", ["kill", "freeze"])
@simulated(3)
async def test_a_waiter_acquires_the_lock_even_if_the_leader_serving_its_watch_fails(sim: Observed, fault: str) -> None:
    db, leader = sim.connect(), sim.leader
    async with db.lock("l", 600):
        waiting = asyncio.create_task(db.lock("l", 600).acquire())
        await asyncio.sleep(1)
        assert (await db.status(at=sim.address(leader)))["watchers"] == 1
        sim.kill(leader) if fault == "kill" else sim.pause(leader, 600)
    with sim.takes(0, 3):
        assert await waiting


# Threads


def test_a_waiting_thread_that_loses_its_lease_rejoins_the_wait_queue(client: ddb.Client) -> None:
    semaphore = client.semaphore("s", 1, HOUR_S)
    with ThreadPoolExecutor(1) as pool:
        with client.semaphore("s", 1, HOUR_S) as holder:
            with pytest.raises(errors.BadRequest, match="the limit 1, and not 3"):
                client.semaphore("s", 3).acquire()
            waiting = pool.submit(semaphore.acquire)
            wait(lambda: any(semaphore._waiting.values()))
            lost = holder.contenders()[1].token
            client.lease_revoke(max(lease.id for lease in client.leases()))
        assert waiting.result() and semaphore.token > lost


def test_the_blocking_client_observes_election_leader_changes(client: ddb.Client) -> None:
    ada, bob = client.election("e", HOUR_S), client.election("e", HOUR_S)
    with contextlib.closing(ada.observe()) as leaders, ThreadPoolExecutor(1) as pool:
        assert next(leaders) is None
        assert ada.campaign("Ada") and next(leaders).value == "Ada"
        campaign = pool.submit(bob.campaign, "Bob")
        wait(lambda: len(ada.contenders()) == 2)
        ada.proclaim("Ada!")
        ada.resign()
        assert [next(leaders).value, next(leaders).value] == ["Ada!", "Bob"] and campaign.result()


@pytest.mark.parametrize("trouble", ["refuses", "is silent"])
def test_a_waiter_retries_if_the_leader_refuses_or_ignores_its_watch(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    keys = ["ddb/lock/l/" + "0" * 16]

    def answer(request: dict[str, Any]) -> dict[str, Any] | bytes:
        if request["op"] == "watch" and server.ops.count("watch") == 1:
            return failure("overloaded") if trouble == "refuses" else b""
        if request["op"] == "watch":
            del keys[:-1]
            return frames(WATCH_HEAD, {"event": "delete", "key": "ddb/lock/l/" + "0" * 16, "rev": 9})
        if request.get("read") == "stale":
            return failure("no_leader")
        keys.extend(put["key"] for put in request.get("then", [])[:1])
        items = [{"key": key, "rev": n, "created": n, "version": 1} for n, key in enumerate(keys, 7)]
        page = {"items": items, "more": False, "rev": 8}
        return {"ok": True, "lease": 5, "results": [{}, page], **page}

    monkeypatch.setattr("ddb.client.generated.watch.FIRST_REPLY_S", 0.05)
    monkeypatch.setattr("ddb.client.transport.timeouts.BRIEF_S", 0.05)
    server.answer = answer
    with client_of(server) as db:
        assert db.lock("l", HOUR_S).acquire()
