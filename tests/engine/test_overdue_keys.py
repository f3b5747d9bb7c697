"""No request uses a key whose time is over, however late its deletion is. On simulated time."""

import asyncio

import pytest

from ddb import errors, store
from ddb.engine import key_expiry, overdue_keys
from ddb.engine.checkpoints import Checkpoints
from ddb.protocol.messages import FreeSpace
from ddb.replica.replica_state import ReplicaState
from ddb.service import reading
from tests.support.simulated_tests import simulated
from tests.tools.sim.programs.overdue import READS, USES, is_seen

KEY = 'code/"\\🌊'


def delay_deletions(sim, for_s):
    engine = sim.node(sim.leader).engine
    engine.key_expiry._look_at = engine._now() + for_s


def puts(prefix, count, **more):
    return [{"op": "put", "key": f"{prefix}{number:05}", "value": 1, **more} for number in range(count)]


def lag_s(sim):
    return sim.node(sim.leader).engine.key_expiry.lag_s()


@pytest.mark.slow
@pytest.mark.parametrize("how", USES)
@pytest.mark.parametrize("backlog", [0, 200])
@simulated()
async def test_a_write_deletes_an_expired_key_immediately_and_a_read_waits_for_its_deletion(sim, how, backlog):
    db = sim.connect(exactly_once=True)
    delay_deletions(sim, 4)
    await db.batch(puts("a/", backlog, ttl=0.5))
    await db.put(KEY, 100, ttl_s=1)
    await db.put("lives", 100, ttl_s=60)
    await db.snapshot()
    await asyncio.sleep(2)
    with sim.takes(0, 0.1):
        assert await is_seen(db, how, "lives") and await db.get(KEY, read="stale") is not None
    with sim.takes(*((1, 3) if how in READS else (0, 0.1))):
        assert not await is_seen(db, how, KEY)
    assert (await db.history(key=KEY)).changes[1].reason == "expired"


@simulated(3)
async def test_incrementing_an_expired_counter_starts_again_from_one(sim):
    db = sim.connect(*sim.followers, discover=False)
    for _ in range(14):
        assert (await db.incr(KEY, ttl_s=1)).value == 1
        await asyncio.sleep(1.01)


@simulated(3)
async def test_reads_of_an_expired_key_fail_while_it_cannot_be_deleted_even_on_a_restarted_follower(sim, monkeypatch):
    db, follower = sim.connect(), sim.followers[0]
    await db.put(KEY, 1, ttl_s=10)
    with monkeypatch.context() as full:
        full.setattr(ReplicaState, "space_for_writes", FreeSpace.NOTHING)
        await asyncio.sleep(9)
        sim.kill(follower, restart_s=0.1)
        await asyncio.sleep(3)
        assert lag_s(sim) == pytest.approx(2, abs=0.3)
        for node in (follower, sim.leader):
            with pytest.raises(errors.Overloaded, match="Expired keys are not deleted yet"):
                await db.call({"op": "get", "key": KEY}, at=sim.address(node), timeout_s=2)
    assert await db.get(KEY) is None and lag_s(sim) == 0


@simulated()
async def test_a_scan_after_a_range_delete_in_the_same_transaction_returns_no_expired_keys(sim):
    db = sim.connect()
    delay_deletions(sim, 60)
    await db.batch(puts("a/", 5) + puts("b/", 200, ttl=0.1))
    await asyncio.sleep(2)
    done = await db.txn(then=[{"op": "delete_range", "prefix": "a/"}, {"op": "scan", "limit": 1}])
    assert done.results[1]["items"] == []


@simulated()
async def test_a_request_on_a_range_too_large_to_check_waits_for_the_expiry_backlog(sim, monkeypatch):
    monkeypatch.setattr(overdue_keys, "SEARCHED_ROWS_MAX", 10)
    db = sim.connect(timeout_s=30)
    delay_deletions(sim, 5)
    await db.batch(puts("a/", 20) + puts("b/", 200, ttl=0.1))
    await asyncio.sleep(2)
    with sim.takes(0, 0.1):
        assert len((await db.scan("a/")).items) == 20
    count, done = await asyncio.gather(db.count(), sim.connect().txn({"prefix": "", "count": 20}))
    assert count == 20 and done


@pytest.mark.slow
@pytest.mark.parametrize("is_in_file", [False, True])
@pytest.mark.parametrize("is_huge", [False, True])
@simulated()
async def test_a_range_is_refused_only_if_it_has_an_overdue_key(sim, monkeypatch, is_in_file, is_huge):
    if is_huge:
        monkeypatch.setattr(store, "SHORT_RANGE_KEYS", 10, raising=False)
        monkeypatch.setattr(reading, "COUNTED_AT_ONCE", 10)
    db = sim.connect(timeout_s=1)
    delay_deletions(sim, 600)
    await db.queue("mail").put_all([KEY] * (100 if is_huge else 3000), delay_s=1)
    for prefix in ("a/", "b/", "z/"):
        await db.batch(puts(prefix, 2500))
    for key in ("a.", "a/00000", "a/00001", "a/deleted", "a0", "b/01000"):
        await db.put(key, 1, ttl_s=1)
    if is_in_file:
        await db.snapshot()
    await db.batch(puts("a/", 2, ttl=3600) + puts("a/", 1) + [{"op": "delete", "key": "a/deleted"}])
    await asyncio.sleep(3)
    for within in ({"prefix": "a/"}, {"start": "z/"}):
        done = await db.txn({**within, "count": 2500}, [{"op": "count", **within}, *puts("c/", 1)])
        assert done.results[0]["count"] == await db.count(**within) == 2500
    for use in (db.count("b/"), db.txn({"prefix": "b/", "count": 2500})):
        with pytest.raises(errors.Overloaded):
            await use


@simulated()
async def test_the_key_that_a_read_waits_for_is_deleted_before_older_ones(sim, monkeypatch):
    monkeypatch.setattr(key_expiry, "KEYS_MAX", 10)
    db = sim.connect()
    await db.batch(puts("a/", 1000, ttl=0.1))
    await db.put(KEY, 1, ttl_s=0.2)
    await asyncio.sleep(2)
    assert await db.get(KEY) is None and await db.count(read="stale") > 500


@simulated()
async def test_writers_can_not_outrun_expiry(sim, monkeypatch):
    monkeypatch.setattr(key_expiry, "KEYS_MAX", 20)  # so 200 keys end in a second, while the writer offers 500
    db = sim.connect()
    for number in range(120):
        await db.batch(puts(f"{number}/", 25, ttl=0.2))
        await asyncio.sleep(0.05)
        assert lag_s(sim) < 2


@simulated()
async def test_a_write_that_waits_for_expiry_holds_up_only_its_own_connection(sim, monkeypatch):
    db, other = sim.connect(), sim.connect()
    await db.put("order", 0)
    pipe = db.pipeline()
    calls = [pipe.put("order", 1), pipe.put("order", 2, ttl_s=60), pipe.put("order", 3)]
    with monkeypatch.context() as behind:
        behind.setattr(key_expiry.KeyExpiry, "holds_ttl", lambda self: True)
        sending = asyncio.create_task(pipe.send())
        await asyncio.sleep(0.05)
        with sim.takes(0, 0.05):
            assert await other.lock("free").acquire() and (await other.get("order")).value == 1
    await sending
    assert [call.result.version for call in calls] == [2, 3, 4]


@simulated(3)
async def test_applying_a_clock_entry_late_barely_affects_ttls_when_a_follower_becomes_leader(sim, monkeypatch):
    db = sim.connect()
    delay_deletions(sim, 60)
    with monkeypatch.context() as busy:
        busy.setattr(Checkpoints, "may_apply", False)
        await db.put(KEY, 1, ttl_s=30)
        await asyncio.sleep(5)
    await db.transfer()
    assert 24 < (await db.get(KEY)).ttl_s < 26
