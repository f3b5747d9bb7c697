"""Programs during an outage, on simulated time: failing fast, opening views, late releases and errors."""

import asyncio
import contextlib
import gc
import math
import re

import pytest

from ddb import aio
from ddb.tracing.observer import hook
from tests.support.outages import lose, recovery
from tests.support.proving import few
from tests.support.simulated import CALM, SimulatedPrograms

KEY = 'a/"b"\\🌊'
VALUE = ['"\\', 10**30, "😀"]
DECLARED_S = 4.3  # by then, calls fail fast
OUTAGES = few([(fault, count) for fault in ("killed", "paused", "powered off") for count in (2, 3)])


@pytest.fixture
def sim():
    with SimulatedPrograms(timing=CALM, replace_after_s=600.0) as sim:
        yield sim


async def works(call):
    with contextlib.suppress(aio.NoLeader, aio.Unreachable):
        await call()
        return True
    return False


# Failing fast


def calls_of(db):
    async def pipeline():
        async with db.pipeline() as pipe:
            pipe.put(KEY, 1), pipe.get(KEY)

    return [
        lambda: db.get(KEY),
        lambda: db.incr("n"),
        lambda: db.delete_prefix("other/"),
        pipeline,
        lambda: db.transact(lambda tx: tx.get(KEY)),
        lambda: db.lease(10),
        lambda: db.lock("l").acquire(),
        lambda: db.queue("q").put(1),
        lambda: db.queue("q").get(1),
        lambda: db.once("job", print, every_s=60),
        lambda: db.watch(KEY),
        lambda: db.view(KEY),
    ]


@pytest.mark.parametrize("exactly_once", few([True, False]))
@pytest.mark.parametrize(("fault", "count"), OUTAGES)
def test_an_idle_client_notices_an_outage_and_its_end(sim, fault, count, exactly_once):
    async def main():
        async with sim.connect(fail_fast=True, exactly_once=exactly_once) as db:
            await db.put(KEY, VALUE)
            lose(sim, 12, fault, count, one_stays_down=True)
            await asyncio.sleep(DECLARED_S)
            assert not await works(db.count) and db.state == "lost"
            for call in calls_of(db) * 2:
                began_at = sim.now
                with pytest.raises(aio.NoLeader if count == 2 else aio.Unreachable, match="fail_fast") as caught:
                    await call()
                assert caught.value.definite and sim.now - began_at < 0.05
                await asyncio.sleep(0.25)
            await recovery(sim)
            await asyncio.sleep(2)
            assert db.state == "connected" and await db.incr("n") == 1

    sim.play(main())


@pytest.mark.parametrize("round_trip_s", few([0, 0.5]))
@pytest.mark.parametrize("fault", few(["paused", "killed", "powered off"]))
@pytest.mark.parametrize("after_s", few([0, 0.3, 0.6]))
def test_a_failover_fails_no_call(sim, fault, round_trip_s, after_s):
    async def main():
        sim.set_round_trip("main", round_trip_s)
        async with sim.connect(fail_fast=True, exactly_once=True) as db:
            await db.incr("n")
            states = []
            db.on_state(states.append)
            await asyncio.sleep(after_s)
            lose(sim, 60, fault, count=1)
            calls = []
            for _ in range(20):
                calls.append(asyncio.create_task(db.incr("n")))
                await asyncio.sleep(0.3)
            assert max(await asyncio.gather(*calls)) == 21 and "lost" not in states

    sim.play(main())


@pytest.mark.parametrize(("fault", "count"), OUTAGES)
def test_calls_that_already_wait_for_other_programs_fail_fast_too(sim, fault, count):
    async def main():
        async with sim.connect(fail_fast=True) as db:
            await db.lock("l", ttl_s=60).acquire()
            await db.barrier("b", ttl_s=60).hold()
            calls = [db.lock("l", ttl_s=60).acquire, db.barrier("b").wait, db.queue("q").get]
            waiters = [asyncio.create_task(works(call)) for call in calls]
            await asyncio.sleep(1)
            lose(sim, 60, fault, count)
            await asyncio.sleep(DECLARED_S + 0.3)
            assert [waiter.result() for waiter in waiters] == [False] * 3

    sim.play(main())


@pytest.mark.parametrize(
    ("round_trip_s", "fault"), few([(0.7, "killed"), (1.2, None), (0.7, "paused"), (1.2, "killed"), (2, "paused")], 2)
)
def test_failing_fast_ends_although_the_network_has_become_slower(sim, round_trip_s, fault):
    async def main():
        async with sim.connect(fail_fast=True, timeout_s=30) as db:
            await db.count()
            if fault:
                lose(sim, 10, fault)
                await asyncio.sleep(6)
            sim.set_round_trip("main", round_trip_s)
            await asyncio.sleep(20)
            for _ in range(15):
                await db.count()
                await asyncio.sleep(1)

    sim.play(main())


def test_without_the_option_a_call_waits_for_its_whole_timeout(sim):
    async def main():
        async with sim.connect() as db:
            lose(sim, 60)
            for _ in range(2):
                began_at = sim.now
                assert not await works(lambda: db.get(KEY)) and sim.now - began_at > 4.4

    sim.play(main())


@pytest.mark.parametrize("fault", few(["killed", "paused"]))
def test_stale_reads_still_work_and_the_survivor_is_not_flooded(sim, fault):
    async def main():
        async with sim.connect(fail_fast=True) as db, db.view("flags/"):
            await db.put(KEY, VALUE)
            await asyncio.sleep(1)
            survivor, requests = sim.followers[-1], []
            lose(sim, 60, fault)
            await asyncio.sleep(8)
            hook(sim.node(survivor).service, "request", before=lambda request, _: requests.append(request))
            for _ in range(500):
                assert not await works(lambda: db.incr("n"))
                await asyncio.sleep(0.01)
            assert 0 < len(requests) <= 4 * 5
            for _ in range(10):
                began_at = sim.now
                assert await db.get(KEY, None, read="stale") == VALUE and sim.now - began_at < 0.05
                await asyncio.sleep(0.3)

    sim.play(main())


def test_a_stale_read_fails_fast_if_no_node_answers(sim):
    async def main():
        async with sim.connect(fail_fast=True) as db:
            await db.count()
            lose(sim, 60, "paused", count=3)
            await asyncio.sleep(DECLARED_S)
            with pytest.raises(aio.Unreachable, match="fail_fast"):
                await db.get(KEY, read="stale")

    sim.play(main())


@pytest.mark.parametrize(("fault", "count"), OUTAGES)
def test_workers_views_watches_and_locks_outlast_an_outage(sim, fault, count):
    async def main():
        async with sim.connect(fail_fast=True) as db, db.view("a/") as view, db.watch(KEY) as watch:
            done, stop, queue = [], asyncio.Event(), db.queue("q")

            async def work(task):
                await asyncio.sleep(6)
                done.append(task.value)

            await queue.put(1)
            workers = [asyncio.create_task(queue.work(work, stop=stop)) for _ in range(2)]
            async with db.lock("l", ttl_s=60):
                await asyncio.sleep(1)
                lose(sim, 25, fault, count)
                await asyncio.sleep(25)
                await recovery(sim)
                await asyncio.sleep(2)
            await queue.put(2)
            written = await db.put(KEY, VALUE)
            assert (await watch.wait(5)).value == VALUE and await view.wait(written.rev, wait_s=5)
            await sim.until(lambda: len(done) == 2)
            stop.set()
            await asyncio.gather(*workers)
            assert done == [1, 2] and await db.count(queue.prefix + "item/") == 0

    sim.play(main())


def test_a_program_that_was_paused_does_not_trust_an_old_verdict(sim):
    async def main():
        async with sim.connect(fail_fast=True) as db:
            await db.count()
            lose(sim, 6)
            await asyncio.sleep(DECLARED_S)
            assert not await works(db.count)
            sim.pause("main", 10)
            await asyncio.sleep(0.001)
            assert await works(db.count)

    sim.play(main())


def test_the_monitor_ends_with_its_client(sim):
    async def main():
        closed, dropped = sim.connect(fail_fast=True), sim.connect(fail_fast=True)
        await closed.count(), await dropped.count()
        assert len(asyncio.all_tasks()) == 3
        await closed.close()
        del dropped
        gc.collect()
        await asyncio.sleep(1)
        assert len(asyncio.all_tasks()) == 1

    sim.play(main())


# Views


@pytest.mark.parametrize("count", few([1, 2500]))
@pytest.mark.parametrize("fault", few(["killed", "paused"]))
def test_a_stale_view_opens_from_a_survivor_and_knows_its_age(sim, fault, count):
    values = {f"{KEY}{number}": VALUE for number in range(count)}

    async def main():
        async with sim.connect() as db:
            await db.update(values)
        await asyncio.sleep(1)
        lose(sim, 30, fault)
        lost_at = sim.now
        await asyncio.sleep(10)
        async with sim.connect(fail_fast=True) as db, db.view("a/", read="stale") as view:
            for _ in range(2):
                assert view == values and 0 <= view.age_s - (sim.now - lost_at) < 1
                await asyncio.sleep(5)
            await sim.until(lambda: view.age_s < 2)
            assert await view.wait((await db.put(KEY, 1)).rev) and view == {**values, KEY: 1}

    sim.play(main())


def test_a_stale_view_avoids_an_isolated_node_while_the_cluster_works(sim):
    async def main():
        isolated = sim.followers[0]
        sim.cut_off(isolated)
        async with sim.connect(sim.leader) as db:
            await db.put(KEY, VALUE)
        await asyncio.sleep(5)
        async with sim.connect(isolated) as db, db.view("a/", read="stale") as view:
            assert view == {KEY: VALUE} and view.age_s < 2

    sim.play(main())


def test_a_view_holds_its_fallback_until_a_node_answers(sim):
    async def main():
        async with sim.connect() as db:
            await db.put(KEY, VALUE)
        for name, down_s in zip(sim.cluster.nodes, (15, 25, 25), strict=True):
            sim.kill(name, restart_s=down_s)
        async with sim.connect(fail_fast=True) as db:
            with pytest.raises(aio.Unreachable):
                await db.view("a/", read="stale")
            async with db.view("a/", read="stale", fallback={"a/default": 1}) as view:
                assert view == {"a/default": 1} and view.age_s == math.inf
                await asyncio.sleep(15)
                assert view == {"a/default": 1}  # the first node is back, but has no snapshot
                async with sim.connect(sim.cluster.nodes[0], discover=False) as other:
                    with pytest.raises(aio.NoLeader, match="just started"):
                        await other.get(KEY, read="stale", timeout_s=1)
                await sim.until(lambda: view.age_s < 2)
                assert view == {KEY: VALUE} and await view.wait(wait_s=0)

    sim.play(main())


def test_a_view_from_a_restarted_nodes_snapshot_has_an_unknown_age(sim):
    async def main():
        survivor = sim.leader
        async with sim.connect() as db:
            await db.put(KEY, VALUE)
            await db.call({"op": "snapshot"}, at=sim.address(survivor))
        for name in sim.cluster.nodes:
            sim.kill(name, restart_s=1 if name == survivor else 60)
        async with sim.connect() as db, db.view("a/", read="stale") as view:
            assert view == {KEY: VALUE} and view.age_s == math.inf

    sim.play(main())


@pytest.mark.parametrize("is_back_first", few([True, False]))
def test_the_fallback_supplies_the_keys_that_a_copy_of_unknown_age_lacks(sim, is_back_first):
    async def main():
        survivor = sim.leader
        async with sim.connect() as db:
            await db.put("a/old", 1)
            await db.call({"op": "snapshot"}, at=sim.address(survivor))
            await db.put(KEY, VALUE)
        for name in sim.cluster.nodes:
            sim.kill(name, power=True, restart_s=40 if name != survivor else 1 if is_back_first else 10)
        await asyncio.sleep(2)
        fallback = {"a/old": 0, KEY: "default", "a/never": 0}
        async with sim.connect() as db, db.view("a/", read="stale", fallback=fallback) as view:
            await asyncio.sleep(20)
            assert view == {**fallback, "a/old": 1} and view.age_s == math.inf
            await sim.until(lambda: view.age_s < 2)
            assert view == {"a/old": 1, KEY: VALUE}
            assert await view.wait((await db.delete(KEY)).rev) and view == {"a/old": 1}

    sim.play(main())


@pytest.mark.parametrize(("fault", "count"), OUTAGES)
@pytest.mark.parametrize("timeout_s", few([3600, 5]))
def test_a_view_warns_once_of_an_outage_but_not_of_a_failover(sim, caplog, fault, count, timeout_s):
    def warnings():
        return [record.getMessage() for record in caplog.records if record.name == "ddb.client"]

    async def main():
        async with sim.connect(timeout_s=timeout_s) as db, db.view("a/") as view:
            lose(sim, 8, fault, count=1)
            await asyncio.sleep(15)
            assert not warnings()
            lose(sim, 65, fault, count)
            await asyncio.sleep(16)
            assert len(warnings()) == 1 and "'a/' can't be updated" in warnings()[0]
            await sim.until(lambda: view.age_s < 2, within_s=120)
            await asyncio.sleep(3)
            assert warnings()[1:] == ["The view of 'a/' has caught up."]

    sim.play(main())


@pytest.mark.parametrize("options", [{"read": True}, {"fallback": True}, {"fallback": {"banner": 1}}])
def test_a_view_refuses_wrong_options(sim, options):
    async def main():
        async with sim.connect() as db:
            with pytest.raises(aio.BadRequest, match=f"`{next(iter(options))}`"):
                await db.view("flags/", **options)

    sim.play(main())


# Reads without a range of keys


@pytest.mark.parametrize("read", few(["keys", "leases", "users", "work"], 4))
def test_a_read_without_a_range_sees_a_write_that_timed_out(sim, read):
    async def main():
        async with sim.connect(sim.leader, discover=False) as db:
            lease = await db.lease(600)
            await db.put(KEY, 0)
            request, shown = {
                "keys": ({"op": "put", "key": "new", "value": 1, "lease": lease.id}, lease.keys),
                "leases": ({"op": "lease_revoke", "lease": lease.id}, lambda: count_of(db.leases())),
                "users": (
                    {"op": "user_add", "name": "ann", "hash": "0" * 64, "allow": {"": "rw"}},
                    lambda: listed(db, "user_list", "users"),
                ),
                "work": ({"op": "queue_put", "queue": "q", "value": 1}, lambda: listed(db, "work_status", "waiting")),
            }[read]
            before = await shown()
            for name in sim.followers:
                sim.cluster.hosts[name].fsync_s = 1.0
            with pytest.raises(aio.DdbError, match="may or may not"):
                await db.call(request, timeout_s=0.3)
            assert await shown() != before

    async def count_of(listing):
        return len(await listing)

    async def listed(db, op, field):
        return (await db.call({"op": op}))[field]

    sim.play(main())


# Late releases


@contextlib.asynccontextmanager
async def leased_key(db, is_revoked=False):
    async with contextlib.AsyncExitStack() as stack:
        lease = await db.lease(60)
        stack.push_async_callback(lease.revoke) if is_revoked else await stack.enter_async_context(lease)
        await db.put("ddb/leased", 1, lease=lease)
        yield


@contextlib.asynccontextmanager
async def failing_task(db):
    await db.queue("q").put(1)
    with contextlib.suppress(KeyError):
        async with db.queue("q").take(ttl_s=60):
            yield
            raise KeyError


HOLDERS = {
    "lock": lambda db: db.lock("l", ttl_s=60),
    "read lock": lambda db: db.read_lock("l", ttl_s=60),
    "semaphore": lambda db: db.semaphore("l", 2, ttl_s=60),
    "election": lambda db: db.election("l", ttl_s=60),
    "party": lambda db: db.party("l", ttl_s=60),
    "barrier": lambda db: db.barrier("l", ttl_s=60),
    "barrier without a ttl": lambda db: db.barrier("l"),
    "double barrier": lambda db: db.double_barrier("l", 1, ttl_s=60),
    "lease": leased_key,
    "revoked lease": lambda db: leased_key(db, is_revoked=True),
    "claim": failing_task,
}


@pytest.mark.parametrize("fail_fast", few([False, True]))
@pytest.mark.parametrize("holder", few(HOLDERS))
def test_a_release_that_failed_is_finished_after_the_outage(sim, holder, fail_fast):
    async def main():
        async with sim.connect(fail_fast=fail_fast) as db:
            with contextlib.suppress(aio.DdbError):
                async with HOLDERS[holder](db):
                    lose(sim, 20, "paused" if fail_fast else "killed")
                    await asyncio.sleep(DECLARED_S)
            await recovery(sim)
            await asyncio.sleep(2)
            assert not await db.leases() and await db.count("ddb/barrier/") == 0
            if holder == "claim":
                async with db.queue("q").take(wait_s=0) as task:
                    assert task.attempt == 2
            assert len(asyncio.all_tasks()) == 1 + fail_fast

    sim.play(main())


def test_a_late_release_leaves_the_next_holder_alone(sim):
    """The first holder is cut off for so long that its lease expires, and another program takes the lock."""

    async def main():
        async with sim.connect() as db:
            lock, links = db.lock("l", ttl_s=2), [("main", name) for name in sim.cluster.nodes]
            await lock.acquire()
            sim.cluster.network.block(links)
            await lock.release()
            other = sim.start(hold(), on="other")
            await asyncio.sleep(3)
            sim.cluster.network.unblock(links)
            await sim.until(lambda: len(asyncio.all_tasks()) == 1)
            assert not other.done()
            await sim.result(other)

    async def hold():
        async with sim.connect() as db, db.lock("l"):
            await asyncio.sleep(15)

    sim.play(main())


def test_a_pending_release_does_not_delay_close(sim):
    async def main():
        async with sim.connect() as db:
            async with db.lock("l", ttl_s=60):
                lose(sim, 60)
            released_at = sim.now
        assert sim.now - released_at < 0.1 and len(asyncio.all_tasks()) == 1

    sim.play(main())


# Late results


async def runs_of(db):
    return [run["result"] for run in (await db.get("ddb/once/job/record")).value["runs"]]


@pytest.mark.parametrize("fail_fast", few([False, True]))
@pytest.mark.parametrize("fault", few(["killed", "paused"]))
@pytest.mark.parametrize("result", few(["ok", "failed"]))
def test_a_job_that_ends_during_an_outage_is_recorded_before_its_lock_is_released(sim, fault, fail_fast, result):
    async def job():
        lose(sim, 30, fault)
        await asyncio.sleep(1)
        if result == "failed":
            raise KeyError(KEY)

    async def rival():
        async with sim.connect(timeout_s=60, exactly_once=True) as db:
            return await db.once("job", lambda: None, every_s=3600, retry=True)

    async def main():
        async with sim.connect(fail_fast=fail_fast) as db:
            with contextlib.suppress(KeyError):
                assert await db.once("job", job, every_s=3600)
            assert not await sim.result(sim.start(rival(), on="other"))
            await asyncio.sleep(2)
            assert await runs_of(db) == [result] and not await db.leases()

    sim.play(main())


def test_a_result_is_recorded_although_the_lock_has_expired(sim):
    links = [("main", name) for name in sim.cluster.nodes]

    async def main():
        async with sim.connect() as db:
            assert await db.once("job", lambda: sim.cluster.network.block(links), every_s=3600)
            sim.cluster.network.unblock(links)
            await sim.until(lambda: len(asyncio.all_tasks()) == 1)
            assert await runs_of(db) == ["ok"]

    sim.play(main())


def test_an_unrecorded_result_does_not_delay_close(sim, caplog):
    async def main():
        async with sim.connect() as db:
            assert await db.once("job", lambda: lose(sim, 60), every_s=3600)
            ended_at = sim.now
        assert sim.now - ended_at < 0.1 and len(asyncio.all_tasks()) == 1
        assert "if it is closed first, the run may count as died" in caplog.text

    sim.play(main())


@pytest.mark.parametrize("fault", few(["killed", "paused"]))
def test_a_worker_that_stops_during_an_outage_completes_its_item_afterwards(sim, fault):
    async def main():
        async with sim.connect() as db:
            stop, queue = asyncio.Event(), db.queue("q")

            async def work(task):
                task.put(KEY, VALUE)
                lose(sim, 60, fault)
                stop.set()

            await queue.put(1), await queue.put(2)
            await queue.work(work, stop=stop)
            assert not await works(db.count)
            await recovery(sim)
            await asyncio.sleep(2)
            assert await db.get(KEY, None) == VALUE and await queue.get(0) == 2

    sim.play(main())


def test_a_block_that_has_raised_at_its_exit_never_completes_its_item(sim):
    """Its program may have rolled back the work because of that error."""

    async def main():
        async with sim.connect() as db:
            await db.queue("q").put(1)
            with pytest.raises(aio.DdbError):
                async with db.queue("q").take() as task:
                    task.put(KEY, VALUE)
                    lose(sim, 60)
                    await asyncio.sleep(1)
            await recovery(sim)
            assert await db.queue("q").get(5) == 1 and await db.get(KEY) is None

    sim.play(main())


# Errors


@pytest.mark.parametrize("fault", few(["killed", "paused"]))
def test_a_write_that_arrives_late_during_an_outage_is_told_of_the_lost_majority(sim, fault):
    async def main():
        async with sim.connect(sim.followers[-1], discover=False) as db:
            await db.put(KEY, 1)
            lose(sim, 60, fault)
            await asyncio.sleep(2)
            sim.line().hold(0.25)
            with pytest.raises(aio.NoLeader):
                await db.put(KEY, 2, timeout_s=0.4)

    sim.play(main())


@pytest.mark.parametrize("through_registry", few([True, False]))
@pytest.mark.parametrize(("fault", "count"), OUTAGES)
def test_calls_that_wait_for_a_session_report_the_real_cause(sim, fault, count, through_registry):
    async def main():
        options = {"exactly_once": True}
        async with (
            aio.connect(registry="registry:8080", **options) if through_registry else sim.connect(**options) as db
        ):
            await db.incr("n")
            await asyncio.sleep(31)  # the session is too old to be used now
            lose(sim, 60, fault, count)
            await asyncio.sleep(2)
            messages = []

            async def keep_writing(number):
                await asyncio.sleep(number % 3 / 100)
                for _ in range(4):
                    with pytest.raises(aio.DdbError) as caught:
                        await db.incr("n")
                    messages.append(caught.value.message)

            await asyncio.gather(*map(keep_writing, range(8)))
            if (fault, count) == ("killed", 2):
                assert [message for message in messages if not re.search("Only 1 of 3|no known leader", message)] == []
            wrong = ["Increase the timeout", "registry", "too many", *(["No server answered"] if count == 2 else [])]
            assert [message for message in messages if any(text in message for text in wrong)] == []

    sim.play(main())
