"""What locks, elections and parties report, and how much their waiters read."""

import asyncio
import string
from unittest import mock

import pytest

from ddb import aio, errors, strict_json
from ddb.client.aio.locks import locks
from tests.support.simulated_tests import simulated

NAME = 'a/"b"\\🌊'


async def waiter(lock):
    task = asyncio.create_task(lock.acquire())
    await asyncio.sleep(0.1)
    assert not task.done()
    return task


async def collect(iterator):
    """Return a list that receives what `iterator` yields, and the task that fills it."""

    async def fill():
        async for one in iterator:
            seen.append(one)

    seen = []
    task = asyncio.create_task(fill())
    await asyncio.sleep(0.1)
    return seen, task


@simulated()
async def test_a_lock_rejects_a_value_that_is_a_pending_pipeline_call(sim):
    db = sim.connect()
    with pytest.raises(errors.BadRequest):
        db.lock(NAME, value=db.pipeline().get("k"))


@simulated()
async def test_a_holder_that_tries_its_own_lock_is_refused_without_a_request(sim):
    async with sim.connect().lock(NAME) as lock:
        sim.asked.clear()
        assert await lock.acquire(wait_s=0) is False
        with pytest.raises(errors.BadRequest):
            await lock.acquire(wait_s=1)
        assert not sim.ops


@pytest.mark.parametrize("comes_back", [False, True])
@simulated()
async def test_a_lock_reports_that_it_is_lost_once_its_key_was_deleted(sim, caplog, comes_back):
    db = sim.connect()
    lock = db.lock(NAME, 1)
    assert not lock.lost and "lost" not in repr(lock)
    with pytest.raises(errors.LockLost):
        async with lock:
            await asyncio.sleep(0.4)
            assert lock.held and not lock.lost and str(lock.token) in repr(lock)
            assert ["value" in item for item in sim.asked[-1].reply["items"]] == [False]
            await db.delete(lock.key)
            if comes_back:
                await db.put(lock.key, 1, lease=lock.lease)
            await asyncio.sleep(0.4)
            assert lock.lost and not lock.held and "lost" in repr(lock)
            with pytest.raises(errors.LockLost):
                lock.check()
    lock.check()
    assert not [record for record in caplog.records if record.name == "ddb.client"]


@simulated()
async def test_the_loss_of_a_lock_does_not_hide_the_error_of_its_block(sim):
    with pytest.raises(KeyError):
        async with sim.connect().lock(NAME) as lock:
            await sim.end_lease(lock.lease.id)
            raise KeyError


@simulated()
async def test_a_lease_that_expires_during_release_does_not_raise_lock_lost(sim):
    async with sim.connect().lock(NAME, 0.3):
        sim.delays_s["lease_revoke"] = 0.7
    assert sim.asked[-1].reply["error"] == "bad_request"


@simulated()
async def test_on_lost_is_called_for_a_holder_but_not_for_a_waiter(sim, caplog):
    db, calls = sim.connect(), []
    lock = db.lock(NAME, 1, on_lost=lambda: calls.append("lost"))
    async with db.lock(NAME):
        waiting = await waiter(lock)
        await sim.end_lease(max(sim.leases))
        await asyncio.sleep(0.5)
    assert await waiting and not calls
    await sim.end_lease(lock.lease.id)
    await asyncio.sleep(0.5)
    assert calls == ["lost"] and not [record for record in caplog.records if record.name == "ddb.client"]


@simulated()
async def test_a_lock_whose_lease_ran_out_while_the_reply_was_in_flight_is_acquired_again(sim):
    sim.on_request = lambda request: sim.ops == ["lease_grant", "txn"] and sim.pause("main", 0.6)
    lock = sim.connect().lock(NAME, 0.5)
    assert await lock.acquire() and lock.held and sim.ops.count("lease_grant") == 2


@simulated()
async def test_a_waiter_whose_key_was_deleted_joins_the_line_again(sim):
    db = sim.connect()
    await db.lock(NAME).acquire()
    waiting = await waiter(db.lock(NAME))
    await db.delete_prefix("ddb/")
    assert await waiting and await db.count() == 1


@simulated()
async def test_cancel_ends_a_wait_immediately_even_before_it_has_begun(sim):
    db = sim.connect()
    async with db.lock(NAME):
        lock = db.lock(NAME, wait_s=2)
        tasks = [await waiter(lock), asyncio.create_task(lock.acquire())]
        await asyncio.sleep(0)
        with sim.takes(0, 0.1):
            await lock.cancel()
            assert await asyncio.gather(*tasks) == [False, False]


@pytest.mark.parametrize(("limit", "named"), [(1, ["Ada"]), (4, ["Ada", "Bob", "Cyd"])])
@simulated()
async def test_an_acquire_timeout_error_lists_the_first_three_holders(sim, limit, named):
    db, names = sim.connect(), ["Ada", "Bob", "Cyd", "Dan", "Eve"]
    for name in names[:limit]:
        await db.semaphore(NAME, limit, value=name).acquire()
    await waiter(db.semaphore(NAME, limit, value="Eve"))
    with pytest.raises(errors.NotInTime, match=r"0\.25") as caught:
        async with db.semaphore(NAME, limit, wait_s=0.25):
            pass
    assert [name for name in names if name in str(caught.value)] == named


@simulated()
async def test_a_block_that_times_out_waits_only_briefly_to_learn_the_holders(sim):
    db = sim.connect()
    await db.lock(NAME).acquire()
    sim.delays_s["scan"] = 60
    with sim.takes(0, 1.5), pytest.raises(errors.NotInTime):
        async with db.lock(NAME, wait_s=0):
            pass


@simulated()
async def test_a_waiter_fetches_neither_values_nor_the_keys_of_later_waiters(sim):
    db = sim.connect()
    async with db.lock(NAME):
        first, _ = await waiter(db.lock(NAME)), await waiter(db.lock(NAME))
        assert ["value" in item for item in sim.asked[-1].reply["results"][-1]["items"]] == [False] * 3
        sim.asked.clear()
    assert await first and sim.ops == ["lease_revoke", "scan"] and sim.asked[-1]["read"] == "stale"
    assert ["value" in item for item in sim.asked[-1].reply["items"]] == [False]


@pytest.mark.parametrize("flaw", ["refused", "incomplete", "not newer"])
@simulated()
async def test_a_waiter_rereads_the_lock_after_an_unusable_stale_read(sim, flaw):
    db = sim.connect()
    async with db.lock(NAME):
        waiting = await waiter(db.lock(NAME))
        rev = sim.asked[-1].reply["rev"]
        reply = {
            "refused": strict_json.failure(errors.Forbidden("Refused.")),
            "incomplete": strict_json.encode({"ok": True, "items": [], "more": True, "next": "z", "rev": rev + 1}),
            "not newer": strict_json.encode({"ok": True, "items": [], "more": False, "rev": rev}),
        }[flaw]
        sim.on_request = lambda request: request.get("read") == "stale" and request.responder.reply(reply)
        sim.asked.clear()
    assert await waiting and sim.ops == ["lease_revoke", "scan", "scan"]


@simulated()
async def test_a_semaphore_admits_a_waiter_as_soon_as_any_holder_leaves(sim):
    db = sim.connect()
    oldest = db.semaphore(NAME, 2)
    assert await oldest.acquire() and await db.semaphore(NAME, 2).acquire()
    waiting = await waiter(db.semaphore(NAME, 2))
    assert not await db.semaphore(NAME, 2).acquire(wait_s=0)
    assert "scan" not in sim.ops, "a change behind the waiter does not wake it"
    with sim.takes(0, 0.1):
        await oldest.release()
        assert await waiting


@simulated()
async def test_a_line_that_is_too_long_for_the_transaction_is_read_separately(sim, monkeypatch):
    monkeypatch.setattr(locks, "SHORT_LINE", 2)
    db = sim.connect()
    for _ in range(3):
        assert await db.semaphore(NAME, 3).acquire(wait_s=0)
    assert sim.ops.count("lease_grant") == 3
    with pytest.raises(errors.BadRequest):
        await db.semaphore(NAME, 4).acquire(wait_s=0)


@simulated()
async def test_a_contender_whose_reply_is_lost_keeps_its_place(sim):
    sim.on_request = lambda request: sim.ops == ["lease_grant", "txn"] and request.lose_reply()
    assert await sim.connect().lock(NAME).acquire()
    assert sim.ops == ["lease_grant", "txn", "txn", "scan"]


@simulated()
async def test_a_read_write_lock_lists_the_active_readers_or_the_single_writer_as_holders(sim):
    db = sim.connect()
    writer = db.write_lock(NAME, value="writer")
    async with db.read_lock(NAME, value="Ada"), db.read_lock(NAME, value="Bob", wait_s=0):
        writing, _ = await waiter(writer), await waiter(db.read_lock(NAME))
        assert [holder.value for holder in await writer.holders()] == ["Ada", "Bob"]
    assert await writing and [holder.value for holder in await writer.holders()] == ["writer"]


@simulated()
async def test_only_the_leader_can_proclaim_and_the_next_campaign_reuses_the_value(sim):
    db = sim.connect()
    election = db.election(NAME)
    assert await election.campaign("first") and (await election.leader()).value == "first"
    await election.proclaim(NAME)
    await db.delete(election.key)
    with pytest.raises(errors.LockLost):
        await election.proclaim("deposed")
    await election.resign()
    assert await election.campaign() and (await election.leader()).value == NAME


@simulated()
async def test_an_election_observer_sees_each_new_value_once_and_stops_when_its_client_closes(sim):
    election = sim.connect().election(NAME)
    await election.campaign("oldest")
    for value in ("older", "current"):
        await election.proclaim(value)
    async with sim.connect() as db:
        seen, observing = await collect(db.election(NAME).observe())
        await election.proclaim("next")
        await asyncio.sleep(0.1)
    await observing
    assert [(leader.value, leader.token) for leader in seen] == [("current", election.token), ("next", election.token)]


@simulated()
async def test_a_member_hears_of_its_share_only_when_it_changes(sim):
    db = sim.connect()
    party = db.party(NAME)
    await party.acquire()
    seen, _ = await collect(party.shares("abcd"))
    async with db.party(NAME) as other:
        await db.put(other.key, "a new value", lease=other.lease)
    await sim.end_lease(party.lease.id)
    await asyncio.sleep(0.1)
    assert [len(share) for share in seen] == [4, 2, 4, 0]


@simulated()
async def test_party_work_assignment_is_stable_across_processes_and_releases(sim):
    """Each member computes its own share, so any difference would give an item to two members, or to none."""
    db = sim.connect()
    while (await db.put("k", 0)).rev < 10:  # the shares depend on the tokens
        pass
    async with db.party(NAME) as a, db.party(NAME) as b, db.party(NAME) as c:
        shares = ["".join(await party.share(string.ascii_lowercase)) for party in (a, b, c)]
    assert shares == ["ceflmqst", "bgkruvwxy", "adhijnopz"]


@simulated()
async def test_an_observer_reads_again_if_the_history_was_compacted(sim, monkeypatch):
    db = sim.connect()
    watch = mock.Mock(wraps=db.watch, side_effect=[errors.Compacted("Too old."), mock.DEFAULT])
    monkeypatch.setattr(aio.Client, "watch", watch)
    seen, _ = await collect(db.election(NAME).observe())
    async with db.election(NAME, value="next"):
        await asyncio.sleep(0.1)
        assert seen[-1].value == "next"
