"""`once` in both clients. Tests that depend on time run on the simulated clock."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
from typing import Any

import pytest

import ddb
from ddb import aio
from ddb.client.aio.locks.once import Once, read_time
from ddb.client.recipe_keys import ASKED, RECORD, is_held, prefix_of
from ddb.errors import BadRequest, Compacted, LockLost
from ddb.security.credentials import Credentials, hash_token
from ddb.tools.sim.host import WALL_MS
from tests.support.simulated_tests import simulated
from tests.support.timeouts import HANG_S

JOB = 'a/"job" \\ 😀'
PREFIX = prefix_of("once", JOB)
KEY = PREFIX + RECORD
HOUR_S = 3600


async def nothing() -> None:
    pass


async def for_ever() -> None:
    await asyncio.Event().wait()


async def results(db: aio.Client) -> list[str]:
    return [run["result"] for run in (await db.get(KEY, {"runs": []}))["runs"]]


async def call(sim: Any, job: Any = nothing, every_s: float = HOUR_S, **options: Any) -> bool:
    async with sim.connect() as db:
        return await db.once(JOB, job, every_s=every_s, **options)


def writes_record(request: dict[str, Any]) -> bool:
    return any((one["op"], one.get("key")) == ("put", KEY) for one in request.get("then", ()))


# Both clients


def test_one_of_many_callers_runs_the_job(do, client: ddb.Client) -> None:
    db, ran = do.connect(client.servers), []
    calls = [do.start(lambda: db.once(JOB, lambda: ran.append(1), every_s=HOUR_S)) for _ in range(8)]
    assert sorted(one.result(HANG_S) for one in calls) == [False] * 7 + [True] and ran == [1]
    assert list(client.keys()) == [PREFIX + ASKED, KEY]
    record = client.get(KEY).value
    (run,) = record["runs"]
    assert (run["result"], run["error"], record["every_s"]) == ("ok", None, HOUR_S)
    assert record["succeeded_at"] == pytest.approx(run["started_at"] + run["duration_s"], abs=0.002)


def test_an_exception_is_raised_and_recorded_and_not_retried(do, client: ddb.Client) -> None:
    def job() -> None:
        raise ValueError('"no" 😀 \udcff' + "x" * 10_000)

    db = do.connect(client.servers)
    with pytest.raises(ValueError, match="no"):
        do(db.once(JOB, job, every_s=HOUR_S))
    assert not do(db.once(JOB, job, every_s=HOUR_S, retry=True))
    (run,) = client.get(KEY).value["runs"]
    assert (run["result"], run["error"]) == ("failed", 'ValueError: "no" 😀 \\udcff'.ljust(200, "x"))


def test_bad_arguments_are_refused_before_anything_is_written(do, client: ddb.Client) -> None:
    db, good = do.connect(client.servers), {"name": JOB, "job": print, "every_s": 1}
    wrong = {
        "every_s": [0, -1, "1h", None, True, float("nan"), float("inf")],
        "name": ["", None],
        "job": [None, lambda: (yield)],
        "ttl_s": [0, "1"],
        "overdue_s": [0, "1h", float("nan")],
    }
    for name, values in wrong.items():
        for value in values:
            with pytest.raises(BadRequest, match=name):
                do(db.once(**good | {name: value}))
    assert client.count() == 0


def test_the_blocking_client_refuses_an_async_job(client: ddb.Client) -> None:
    with pytest.raises(BadRequest, match="async"):
        client.once(JOB, nothing, every_s=HOUR_S)
    assert client.count() == 0
    with pytest.raises(BadRequest, match="async"):
        client.once(JOB, lambda: nothing(), every_s=HOUR_S)
    assert client.get(KEY).value["runs"][0]["result"] == "failed"


def test_asyncio_awaits_what_a_lambda_returns(client: ddb.Client) -> None:
    async def main() -> bool:
        async with aio.connect(client.servers, timeout_s=HANG_S) as db:
            return await db.once(JOB, lambda: db.put("done", 1), every_s=HOUR_S)

    assert asyncio.run(main()) and client.get("done").value == 1


def test_a_synchronous_job_runs_off_the_event_loop_and_keeps_its_lock_if_cancelled(client: ddb.Client) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    async def main() -> None:
        async with aio.connect(client.servers, timeout_s=HANG_S) as db:
            task = asyncio.create_task(db.once(JOB, lambda: (has_begun.set(), may_end.wait(HANG_S)), every_s=HOUR_S))
            await asyncio.to_thread(has_begun.wait, HANG_S)
            task.cancel()
            assert await results(db) == ["running"] and any(is_held(item.key) for item in await db.scan())
            may_end.set()
            await asyncio.wait([task])
            assert task.cancelled() and task.cancelling() == 1
            assert await results(db) == ["ok"] and await db.count() == 2

    asyncio.run(main())


@pytest.mark.slow
def test_access_to_the_jobs_key_prefix_is_the_only_permission_needed(secured) -> None:
    node = secured.nodes[0]
    assert node.ask(HANG_S, op="user_add", name="cron", hash=hash_token("cron"), allow={PREFIX: "rw"})["ok"]
    credentials = dataclasses.replace(Credentials.load(secured.directory / "registry" / "admin.ddb"), token="cron")
    with ddb.connect(node.address, credentials=credentials, timeout_s=HANG_S) as db:
        assert [db.once(JOB, int, every_s=HOUR_S, retry=True) for _ in range(2)] == [True, False]


# Time


@simulated(3)
async def test_only_the_clock_of_the_leader_counts(sim) -> None:
    follower = sim.followers[0]
    sim.cluster.hosts[follower].wall_ahead_ms += 5 * HOUR_S * 1000
    assert await call(sim)
    async with sim.connect(follower, discover=False) as db:
        assert not await db.once(JOB, nothing, every_s=HOUR_S)
        sim.cluster.hosts[sim.leader].wall_ahead_ms += HOUR_S * 1000
        assert await db.once(JOB, nothing, every_s=HOUR_S)
    async with sim.connect(follower) as db:
        await db.get(KEY)
        assert await read_time(db) == pytest.approx(WALL_MS / 1000 + sim.now + HOUR_S, abs=1)


@simulated()
async def test_setting_the_clock_back_delays_the_job_by_at_most_one_period(sim) -> None:
    assert await call(sim, every_s=4)
    sim.cluster.hosts[sim.leader].wall_ahead_ms -= 24 * HOUR_S * 1000
    assert not await call(sim, every_s=4)
    await asyncio.sleep(4)
    assert await call(sim, every_s=4)


@simulated()
async def test_a_paused_caller_does_not_mistake_later_runs_for_a_backward_clock_jump(sim) -> None:
    def pause(request) -> None:
        if request["op"] == "history":
            sim.on_request = lambda request: None
            sim.pause("late", 5.5)

    sim.on_request = pause
    late = sim.start(call(sim, every_s=2), on="late")
    for _ in range(3):
        await asyncio.sleep(0.1)
        assert await call(sim, every_s=2)
        await asyncio.sleep(1.85)
    assert not await sim.result(late)
    runs = (record := await sim.connect().get(KEY, None))["runs"]
    assert len(runs) == 3 and record["anchor_at"] >= runs[-1]["started_at"] - 0.1


@simulated()
async def test_reading_the_cluster_time_is_retried_if_the_history_was_compacted(sim) -> None:
    def compact(request) -> None:
        if request["op"] == "history" and sim.ops.count("history") != 3:
            request.responder.fail(Compacted("It is gone.", oldest=1000))

    sim.on_request = compact
    assert await call(sim)
    with pytest.raises(Compacted, match="too quickly"):
        await call(sim)


@simulated()
async def test_a_caller_that_is_not_due_takes_no_lock(sim) -> None:
    await call(sim)
    sim.asked.clear()
    assert not await call(sim, retry=True) and sim.ops == ["txn", "history"]


# Faults


@pytest.mark.parametrize("retry", [False, True])
@simulated()
async def test_a_run_whose_host_dies_is_retried_once_only_if_retry_is_set(sim, retry: bool) -> None:
    sim.start(call(sim, for_ever, ttl_s=2), on="dying")
    await asyncio.sleep(0.5)
    others = [asyncio.create_task(call(sim, retry=retry)) for _ in range(3)]
    await asyncio.sleep(0.5)
    assert [one.done() for one in others] == [not retry] * 3
    sim.kill("dying")
    assert sum(await asyncio.gather(*others)) == retry
    await asyncio.sleep(3)
    assert not await call(sim, retry=retry)
    assert await results(sim.connect()) == (["died", "ok"] if retry else ["running"])


@simulated()
async def test_another_host_runs_the_job_if_the_lock_holder_dies_before_starting_it(sim) -> None:
    def die(request) -> None:
        if request["op"] == "scan" and "lease_grant" in sim.ops:
            sim.on_request = lambda request: None
            sim.kill("dying")

    sim.on_request = die
    sim.start(call(sim, ttl_s=2), on="dying")
    await asyncio.sleep(0.5)
    with sim.takes(1, 3):
        assert await call(sim)


@simulated()
async def test_callers_of_later_periods_do_not_wait_for_a_long_run(sim) -> None:
    first = asyncio.create_task(call(sim, for_ever, every_s=2))
    await asyncio.sleep(0.1)
    waiter = asyncio.create_task(call(sim, every_s=2, retry=True))
    for _ in range(2):
        await asyncio.sleep(2)
        with sim.takes(0, 0.1):
            assert not await call(sim, every_s=2, retry=True)
    first.cancel()
    with sim.takes(0, 0.2):
        assert await waiter
    assert first.cancelled() and await results(sim.connect()) == ["interrupted", "ok"]


@pytest.mark.parametrize("exactly_once", [False, True])
@simulated()
async def test_a_runs_start_and_end_are_each_recorded_once_despite_lost_replies(sim, exactly_once: bool) -> None:
    ran, writes = [], []

    async def job() -> None:
        ran.append(1)

    def lose(request) -> None:
        if writes_record(request):
            writes.append(request)
            if len(writes) % 2:
                request.lose_reply()

    sim.on_request = lose
    db = sim.connect(exactly_once=exactly_once)
    assert await db.once(JOB, job, every_s=HOUR_S) and ran == [1] and len(writes) == 4
    assert await results(db) == ["ok"] and (await db.get(KEY)).version == 2


@simulated()
async def test_the_end_is_recorded_after_an_outage_that_is_longer_than_the_timeout(sim) -> None:
    async def job() -> None:
        sim.kill(sim.leader, restart_s=4)

    db = sim.connect(timeout_s=1)
    assert await db.once(JOB, job, every_s=HOUR_S) and await results(db) == ["ok"]


@simulated()
async def test_a_job_that_is_done_returns_true_even_if_the_cluster_is_gone(sim, caplog) -> None:
    async def job() -> None:
        sim.kill(sim.leader)

    with sim.takes(15, 30):
        assert await call(sim, job)
    assert "may be missing" in caplog.text


@simulated()
async def test_a_lost_lock_is_reported_and_recorded(sim) -> None:
    is_lost = asyncio.Event()

    async def job() -> None:
        await sim.end_lease(*sim.leases)
        await is_lost.wait()

    with pytest.raises(LockLost, match="while the job ran"):
        await call(sim, job, ttl_s=1, on_lost=is_lost.set)
    assert await call(sim, retry=True) and await results(sim.connect()) == ["lost", "ok"]


@simulated()
async def test_a_start_is_not_recorded_without_the_lock(sim) -> None:
    def delay(request) -> None:
        sim.delays_s = {"txn": 0.3} if writes_record(request) else {}

    sim.on_request = delay
    task = asyncio.create_task(call(sim))
    await sim.until(lambda: sim.delays_s)
    await sim.end_lease(*sim.leases)
    with pytest.raises(LockLost, match="before the job began"):
        await task
    assert await results(sim.connect()) == []


# Forced runs, and calls that are turned away


async def force(sim: Any, job: Any = nothing, every_s: float = 20) -> bool:
    async with sim.connect() as db:
        return await Once(db, JOB, every_s, False, 10, None, force=True).run(job)


@simulated()
async def test_a_forced_run_never_changes_the_schedule(sim) -> None:
    assert await force(sim) and await call(sim, every_s=20)
    assert await force(sim, every_s=0.001) and not await call(sim, every_s=20)
    await asyncio.sleep(18)
    assert await force(sim) and await call(sim, every_s=20)


@pytest.mark.slow
@simulated()
async def test_forced_and_scheduled_runs_wait_for_each_other(sim) -> None:
    steps = []

    async def job() -> None:
        steps.append("start")
        await asyncio.sleep(12)
        steps.append("end")

    first = asyncio.create_task(call(sim, job, 20))
    await asyncio.sleep(5)
    forced = asyncio.create_task(force(sim, job))
    await asyncio.sleep(15)
    assert await call(sim, job, 20) and await first and await forced
    assert steps == ["start", "end"] * 3


@pytest.mark.slow
@simulated()
async def test_callers_do_not_pile_up_behind_a_forced_run_and_do_not_retry_it(sim) -> None:
    assert await call(sim, every_s=20)
    for wait_s in (3, 25):
        forced = asyncio.create_task(force(sim, for_ever))
        await asyncio.sleep(wait_s)
        assert not await call(sim, every_s=20, retry=True)
        forced.cancel()
        await asyncio.wait([forced])


@pytest.mark.slow
@simulated()
async def test_a_skipped_call_is_recorded_unless_it_duplicates_the_current_run(sim) -> None:
    async with sim.connect() as db:
        running = asyncio.create_task(call(sim, for_ever, 80))
        for wait_s, expected_s in ((3, 0), (37, 40), (3, 40), (37, 80)):  # the last one is due, but would overlap
            await asyncio.sleep(wait_s)
            assert not await db.once(JOB, nothing, every_s=80)
            record = await db.get(KEY, {})
            since_s = record.get("turned_away_at", record["created_at"]) - record["created_at"]
            assert since_s == pytest.approx(expected_s, abs=2)
        running.cancel()
        await asyncio.wait([running])
