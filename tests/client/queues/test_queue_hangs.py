"""Work that outlasts its time limit and can't be stopped: first on simulated time, then in threads and in C code."""

import asyncio
import contextlib
import sqlite3
import subprocess
import sys
import threading

import pytest

from ddb import errors
from ddb.tools.admin import queue_summary
from tests.support.harness import wait
from tests.support.processes import ddb, environment
from tests.support.simulated_tests import simulated
from tests.support.timeouts import HANG_S

NAME = 'a/"b"\\🌊'


@contextlib.asynccontextmanager
async def hanging(sim, script, **options):
    """Four workers try one item, and each attempt follows the next word of `script`. Yields the attempts' tasks."""
    tasks, stop = [], asyncio.Event()

    async def function(task):
        word = script.split()[len(tasks)]
        tasks.append(task)
        task.put("result", word)
        if word == "fails":
            raise OSError
        end_at = sim.now + {"hangs": 9999, "overruns": 6, "succeeds": 0}[word]
        while sim.now < end_at and not stop.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    await sim.connect().queue(NAME).put("bad")
    async with asyncio.TaskGroup() as workers:
        for _ in range(4):
            workers.create_task(sim.connect().queue(NAME, time_limit_s=1, **options).work(function, stop=stop))
        try:
            await asyncio.sleep(40)
            yield tasks
        finally:
            stop.set()
    await asyncio.sleep(1)
    assert not [key async for key in sim.connect() if "/hung/" in key or "/claim/" in key]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "attempts", "result"),
    [
        ("hangs succeeds", 2, "succeeds"),
        ("fails hangs succeeds", 3, "succeeds"),
        ("hangs overruns succeeds", 3, "succeeds"),
        ("hangs hangs succeeds", 2, None),
        ("hangs fails hangs succeeds", 3, None),
    ],
)
@simulated()
async def test_an_item_is_retried_after_its_first_hang_but_not_during_a_second(sim, script, attempts, result):
    async with hanging(sim, script) as tasks:
        assert len(tasks) == attempts and (result or tasks[-1].lost)
        assert result or not await sim.connect().put("late", 1, if_=tasks[-1].guard)
    assert await sim.connect().get("result", None) == result


@pytest.mark.release
@simulated()
async def test_a_timed_out_retry_stopped_by_its_guard_records_its_error_and_backs_off(sim):
    db = sim.connect()
    await db.queue(NAME).put("bad")
    for limit_s in (1, 2):
        queue = db.queue(NAME, time_limit_s=limit_s, backoff_s=3600)
        with pytest.raises(errors.LockLost):
            async with queue.take(0) as task:
                guard, is_written, end_at = task.guard, True, sim.now + 20
                while is_written and sim.now < end_at:
                    with contextlib.suppress(asyncio.CancelledError):
                        is_written = await db.put("progress", 1, if_=guard)
        (info,) = await db.scan(queue.prefix + "info/")
        assert not is_written and f"of {limit_s} s" in info.value["error"] and await queue.promote() == 1


@simulated()
async def test_a_last_attempt_that_hangs_sets_its_item_aside(sim):
    async with hanging(sim, "hangs hangs", attempts_max=2):
        (item,) = await sim.connect().queue(NAME).failed()
        assert "time limit" in item.error


@pytest.mark.slow
@simulated()
async def test_the_claim_and_markers_of_a_hung_item_survive_an_outage(sim):
    async with hanging(sim, "hangs hangs succeeds") as tasks:
        sim.kill("n1", restart_s=30)
        await asyncio.sleep(90)
        assert len(tasks) == 2 == len([key async for key in sim.connect() if "/hung/" in key])


@pytest.mark.slow
@simulated()
async def test_an_item_cannot_hang_a_third_worker_even_when_the_disk_is_full(sim):
    sim.on_request = lambda request: request["op"] in ("put", "txn") and request.responder.fail(errors.ReadOnly("full"))
    async with hanging(sim, "hangs hangs succeeds") as tasks:
        assert len(tasks) == 2


def kept_item(client):
    return [message for _, message in queue_summary.findings(client) if "not handed out again" in message]


@pytest.mark.slow
def test_a_third_thread_processes_other_items_while_two_hang_on_a_bad_item(client, caplog):
    queue, stop = client.queue(NAME, time_limit_s=0.5, attempts_max=5), threading.Event()
    queue.put("bad")

    def work():
        queue.work(lambda task: task.value == "bad" and stop.wait(), stop=stop)

    with contextlib.ExitStack() as stack:
        for thread in [threading.Thread(target=work) for _ in range(3)]:
            thread.start()
            stack.callback(thread.join)
            stack.callback(stop.set)
        wait(lambda: any("hangs 2 workers" in message for message in kept_item(client)))
        queue.put_all(range(10))
        wait(lambda: queue.size() == 1)
        assert "not handed out again" in caplog.text
        exported = ddb(client.servers[0], "export", "-").stdout
        assert "/item/" in exported and "/hung/" not in exported
    wait(lambda: not queue_summary.findings(client))


@pytest.mark.slow
def test_an_item_that_hangs_in_c_code_blocks_at_most_two_worker_processes(client, tmp_path):
    program = """
import sqlite3, sys, ddb
def function(task):
    if task.value == "bad":
        sqlite3.connect("locked", timeout=9999).execute("SELECT * FROM sqlite_master")
ddb.connect(sys.argv[1]).queue(sys.argv[2], time_limit_s=1, attempts_max=5).work(function)
"""
    queue = client.queue(NAME)
    queue.put("bad")
    with contextlib.ExitStack() as stack, contextlib.closing(sqlite3.connect(tmp_path / "locked")) as holder:
        holder.execute("BEGIN EXCLUSIVE")
        for _ in range(3):
            argv = [sys.executable, "-c", program, client.servers[0], NAME]
            stack.callback(stack.enter_context(subprocess.Popen(argv, cwd=tmp_path, env=environment())).kill)
        wait(lambda: kept_item(client), HANG_S)
        queue.put_all(range(10))
        wait(lambda: queue.size() == 1)
        holder.rollback()
        wait(lambda: not queue.size(), HANG_S)
    assert not queue.failed()
