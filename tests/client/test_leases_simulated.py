"""How a client renews and ends its leases, and what it reports when it can't."""

import asyncio
import contextlib
import logging

import pytest

from ddb import errors
from ddb.client import prefetched_leases
from tests.support.forks import forked
from tests.support.simulated_tests import Observed, simulated

KEY = 'k/"\\🌊'


def refuse(sim, op, error=errors.Forbidden):
    sim.on_request = lambda request: request["op"] == op and request.responder.fail(error("Refused."))


def warnings(caplog):
    return [text for name, level, text in caplog.record_tuples if (name, level) == ("ddb.client", logging.WARNING)]


def background_tasks():
    return asyncio.all_tasks() - {asyncio.current_task()}


async def take_locks_until_one_is_prefetched(db):
    for _ in range(prefetched_leases.SERIES_MIN):
        async with db.lock(KEY):
            pass


# ---------------------------------------------------------------- renewals


@pytest.mark.parametrize(("takes_s", "renewals", "left_s"), [(0.5, 0, 2.5), (1.5, 1, 3)])
@simulated()
async def test_a_lease_ttl_counts_from_the_request_and_a_slow_grant_triggers_a_renewal(sim, takes_s, renewals, left_s):
    sim.delays_s["lease_grant"] = takes_s
    lease = await sim.connect().lease(3)
    assert sim.ops.count("lease_keepalive") == renewals and lease.remaining_s == pytest.approx(left_s, abs=0.05)


@simulated()
async def test_a_manual_keepalive_postpones_the_next_automatic_one(sim):
    async with sim.connect().lease(3) as lease:
        await asyncio.sleep(0.5)
        assert await lease.keepalive() == pytest.approx(3, abs=0.05)
        with sim.takes(0.95, 1.05):
            await sim.until(lambda: sim.ops.count("lease_keepalive") == 2, 2)


@simulated()
async def test_a_refused_keepalive_is_retried_after_a_twentieth_of_the_ttl(sim):
    async with sim.connect().lease(3) as lease:
        refuse(sim, "lease_keepalive")
        await asyncio.sleep(1.4)
        assert sim.ops.count("lease_keepalive") == 3 and not lease.lost
        with pytest.raises(errors.Forbidden):
            await lease.keepalive()


@pytest.mark.parametrize(("ttl_s", "timeout_s"), [(1.5, 1), (4.5, 2), (9, 3)])
@simulated()
async def test_a_keepalive_times_out_after_half_the_remaining_ttl_with_a_two_second_floor(
    sim, caplog, ttl_s, timeout_s
):
    caplog.set_level(logging.DEBUG, "ddb.client")
    sim.delays_s["lease_keepalive"] = 60
    async with sim.connect().lease(ttl_s) as lease:
        await asyncio.sleep(ttl_s / 3)
        with sim.takes(timeout_s - 0.1, timeout_s + 0.1):
            await sim.until(lambda: f"lease {lease.id}" in caplog.text.lower(), ttl_s)


@simulated()
async def test_a_reply_that_comes_too_late_does_not_revive_a_lease_with_a_callback(sim):
    lease = await sim.connect().lease(1, on_lost=print)
    await asyncio.sleep(0.8)
    sim.line().hold(0.4, "down")
    assert await lease.keepalive() == 0 and lease.lost and "lost" in repr(lease)


@simulated()
async def test_a_lost_lease_without_a_callback_warns_once_and_is_forgotten(sim, caplog):
    async with sim.connect() as db:
        lease = (await db.lease(1)).keep()
        await asyncio.sleep(0.1)
        sim.pause("main", 1.5)
        await asyncio.sleep(2)
        assert lease.lost and len(warnings(caplog)) == 1 and not background_tasks()
    assert sim.ops == ["lease_grant", "lease_keepalive"]


async def outage(sim, for_s):
    sim.kill(sim.leader, restart_s=for_s)
    await asyncio.sleep(for_s)


@pytest.mark.parametrize("fail_fast", [False, True])
@simulated()
async def test_a_lease_that_outlasts_an_outage_is_still_renewed(sim, fail_fast):
    async with sim.connect(fail_fast=fail_fast) as db:
        async with db.lease(10) as lease:
            await db.put(KEY, 1, lease=lease)
            await outage(sim, 12)
            assert "lost" in repr(lease)
            await asyncio.sleep(40)
            assert await db.get(KEY, None) == 1 and not lease.lost
        assert not sim.leases


@pytest.mark.parametrize("way", ["lost", "remaining_s", "on_lost"])
@simulated()
async def test_a_lease_expires_after_an_outage_if_the_program_has_seen_the_loss(sim, way):
    async with sim.connect().lease(3, on_lost=(lambda: None) if way == "on_lost" else None) as lease:
        await outage(sim, 4)
        if way != "on_lost":
            assert getattr(lease, way) == (way == "lost")
        await asyncio.sleep(10)
        assert not sim.leases and lease.lost


@simulated()
async def test_leaving_the_block_in_an_outage_ends_the_renewals(sim):
    async with sim.connect() as db:
        async with db.lease(3):
            sim.kill(sim.leader, restart_s=20)
            await asyncio.sleep(4)
        sim.asked.clear()
        await asyncio.sleep(30)
        assert not sim.leases and "lease_keepalive" not in sim.ops


@pytest.mark.parametrize("noticed_s", [0, 5])
@pytest.mark.parametrize("is_frozen", [False, True])
@simulated()
async def test_the_block_of_a_lease_raises_if_the_lease_is_gone_unnoticed(sim, is_frozen, noticed_s):
    with pytest.raises(errors.LockLost, match="expired or was revoked before the block finished"):
        async with sim.connect().lease(1) as lease:
            if is_frozen:
                sim.pause("main", 3)
            else:
                await sim.end_lease(lease.id)
            await asyncio.sleep(noticed_s + 0.01)


@pytest.mark.parametrize("way", ["revoke", "close", "give_back", "by id", "keepalive", "client", "exception"])
@simulated()
async def test_the_block_of_a_lease_reports_no_end_that_the_program_knows_of(sim, way):
    db = sim.connect()
    with pytest.raises(KeyError) if way == "exception" else contextlib.nullcontext():
        async with db.lease(1) as lease:
            if way in ("keepalive", "exception"):
                await sim.end_lease(lease.id)
            if way == "exception":
                raise KeyError
            ends = {"by id": lambda: db.lease_revoke(lease.id), "client": db.close}
            with pytest.raises(errors.BadRequest) if way == "keepalive" else contextlib.nullcontext():
                await (ends.get(way) or getattr(lease, way))()
            await asyncio.sleep(3)
    assert not sim.leases


@simulated()
async def test_a_renewal_task_that_is_cancelled_from_outside_warns(sim, caplog):
    lease = (await sim.connect().lease(3)).keep()
    await asyncio.sleep(0.1)
    (task,) = background_tasks()
    task.cancel()
    await asyncio.wait([task])
    (warning,) = warnings(caplog)
    assert task.cancelled() and str(lease.id) in warning


@simulated()
async def test_a_keepalive_racing_with_the_next_queue_item_does_not_mark_the_claim_lost(sim):
    async def work(task):
        if task.value == "first":
            sim.delays_s["scan"] = 0.2  # the keepalive looks for this claim only after it is completed
            await sim.until(lambda: "lease_keepalive" in sim.ops, 4)
        else:
            await asyncio.sleep(0.5)
            losses.append(task.lost)
            stop.set()

    queue, stop, losses = sim.connect().queue(KEY), asyncio.Event(), []
    await queue.put_all(["first", "second"])
    await queue.work(work, stop=stop)
    assert losses == [False] and sim.ops.count("lease_grant") == 1


# ---------------------------------------------------------------- ends


@pytest.mark.parametrize(("how", "is_revoked"), [("close", False), ("revoke", True), ("give_back", True)])
@simulated()
async def test_a_closed_or_revoked_lease_logs_no_warning_and_cannot_be_kept_alive_again(sim, caplog, how, is_revoked):
    async with sim.connect() as db:
        lease = (await db.lease(3)).keep().keep()
        await db.put(KEY, 1, lease=lease)
        await getattr(lease, how)()
        assert lease.lost is is_revoked and (await db.get(KEY) is None) is is_revoked and not background_tasks()
        with pytest.raises(errors.BadRequest):
            lease.keep()
    assert sim.ops.count("lease_revoke") == is_revoked and not warnings(caplog)


@simulated()
async def test_ending_a_lease_twice_is_no_error_but_using_it_again_is(sim, caplog):
    lease = await sim.connect().lease(3)
    for end in (lease.give_back, lease.revoke, lease.give_back):
        await end()
        assert not sim.leases and not warnings(caplog)
    with pytest.raises(errors.BadRequest) as caught:
        await lease.keepalive()
    assert "lease_grant" not in str(caught.value), "a Python program knows it as `db.lease`"
    with pytest.raises(errors.BadRequest):
        async with lease:
            pass


@simulated()
async def test_a_refused_revocation_raises_from_revoke_and_only_warns_at_the_end_of_a_block(sim, caplog):
    db = sim.connect()
    refuse(sim, "lease_revoke", errors.BadRequest)
    with pytest.raises(errors.BadRequest):
        await (await db.lease(3)).revoke()
    async with db.lock(KEY) as lock:
        lease = lock.lease
    assert lease.lost and len(warnings(caplog)) == 1


@pytest.mark.parametrize("how", ["give_back", "close the client"])
@simulated()
async def test_renewals_stop_as_soon_as_a_slow_revocation_begins(sim, how):
    db = sim.connect()
    lease = (await db.lease(1)).keep()
    sim.delays_s["lease_revoke"] = 0.6
    await (lease.give_back() if how == "give_back" else db.close())
    assert sim.ops == ["lease_grant", "lease_revoke"] and not sim.leases and not background_tasks()


@pytest.mark.parametrize("how", ["revoke", "give_back"])
@simulated()
async def test_ending_a_lost_lease_does_not_interrupt_its_callback(sim, how):
    steps = []

    async def on_lost():
        steps.append("began")
        await asyncio.sleep(0.2)
        steps.append("ended")

    lease = (await sim.connect().lease(1, on_lost=on_lost)).keep()
    await sim.end_lease(lease.id)
    await sim.until(lambda: steps, 0.5)
    await getattr(lease, how)()
    await sim.until(lambda: steps == ["began", "ended"], 0.5)


@simulated()
async def test_closing_the_client_ends_a_running_callback_and_refuses_to_keep_more_leases(sim, caplog):
    async with sim.connect() as db:
        unkept = await db.lease(3)
        lost = (await db.lease(1, on_lost=asyncio.Event().wait)).keep()
        await sim.end_lease(lost.id)
        await asyncio.sleep(0.5)
    assert not background_tasks()
    with pytest.raises(errors.BadRequest):
        unkept.keep()
    await unkept.give_back()
    assert not warnings(caplog)


@pytest.mark.parametrize(("how", "least_s", "most_s"), [("give_back", 3.5, 4.1), ("close the client", 0, 2.5)])
@simulated()
async def test_revoking_a_lease_on_a_dead_cluster_gives_up_early_only_during_close(sim, caplog, how, least_s, most_s):
    db = sim.connect(timeout_s=4)
    lease = (await db.lease(60)).keep()
    sim.kill("n1")
    await asyncio.sleep(0.1)
    with sim.takes(least_s, most_s):
        await (lease.give_back() if how == "give_back" else db.close())
    assert lease.lost and warnings(caplog)


@simulated()
async def test_a_forked_child_can_neither_rely_on_a_lease_nor_end_it(sim, caplog):
    db = sim.connect()
    leases = [await db.lease(1), (await db.lease(1)).keep()]
    await asyncio.sleep(0.1)
    with forked():
        for lease in leases:
            assert lease.remaining_s == 0 and lease.lost
            with pytest.raises(errors.BadRequest, match="fork"):
                async with lease:
                    pass
        await asyncio.sleep(0.5)
        for lease in leases:
            await lease.give_back()
    assert sim.ops == ["lease_grant"] * 2 and not warnings(caplog)


def test_a_lease_can_not_be_kept_or_given_back_once_its_event_loop_is_closed():
    async def keep():
        return (await sim.connect().lease(60)).keep()

    async def use(lease):
        with pytest.raises(errors.BadRequest):
            lease.keep()
        await lease.give_back()

    with Observed(nodes=1, seed=1) as sim:
        lease = sim.play(keep(), on="first")
        sim.loop("first").close()
        sim.play(use(lease), on="second")
        assert sim.ops == ["lease_grant"]


# ---------------------------------------------------------------- prefetched leases


@simulated()
async def test_a_prefetched_lease_saves_a_request_and_is_renewed_like_any_other(sim):
    db = sim.connect()
    await take_locks_until_one_is_prefetched(db)
    sim.asked.clear()
    async with db.lock(KEY):
        await asyncio.sleep(3.5)
        assert sim.ops == ["txn", "lease_keepalive", "scan"]


@pytest.mark.parametrize("why", ["refused", "too old"])
@simulated()
async def test_a_lock_asks_for_a_new_lease_if_it_has_no_usable_prefetched_one(sim, why):
    db = sim.connect()
    await take_locks_until_one_is_prefetched(db)
    if why == "too old":
        await asyncio.sleep(prefetched_leases.YOUNG_MAX_S)
    async with db.lock(KEY):
        refuse(sim, "lease_grant")
    refuse(sim, None)
    sim.asked.clear()
    assert await db.lock(KEY).acquire() and sim.ops == ["lease_grant", "txn"]


@simulated()
async def test_a_lock_with_a_prefetched_lease_can_be_released_after_the_client_closes(sim, caplog):
    async with sim.connect() as db:
        await take_locks_until_one_is_prefetched(db)
        lock = db.lock(KEY)
        await lock.acquire()
    await lock.release()
    assert not sim.leases and not warnings(caplog)


@simulated()
async def test_a_forked_child_sends_nothing_when_releasing_a_lock_with_a_prefetched_lease(sim):
    db = sim.connect()
    await take_locks_until_one_is_prefetched(db)
    lock = db.lock(KEY)
    await lock.acquire()
    sim.asked.clear()
    with forked():
        await lock.release()
    assert not sim.ops


@simulated()
async def test_a_busy_queue_consumer_reuses_its_lease_only_while_the_lease_is_fresh(sim):
    async def lease_of_a_take(works_s=0):
        async with queue.take():
            await asyncio.sleep(works_s)
            (lease,) = sim.leases
        assert not background_tasks()
        return lease

    queue = sim.connect().queue(KEY)
    await queue.put_all(range(10))
    first = [await lease_of_a_take() for _ in range(prefetched_leases.SERIES_MIN)]
    assert len(set(first)) == len(first) == sim.ops.count("queue_take")
    assert await lease_of_a_take(prefetched_leases.YOUNG_MAX_S) == first[-1]
    assert await lease_of_a_take() > first[-1]
