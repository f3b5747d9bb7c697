"""A job of `once` that exits has come to its own end, unless a signal or a cancellation made it exit."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from functools import partial

import click
import pytest

from ddb import aio
from ddb.client.recipe_keys import RECORD, prefix_of
from ddb.errors import LockLost
from tests.support.processes import environment
from tests.support.simulated_tests import simulated
from tests.support.timeouts import HANG_S, HOUR_S

JOB = 'a/"job" \\ 😀'
KEY = prefix_of("once", JOB) + RECORD
IN_MAIN_THREAD = pytest.mark.parametrize("way", ["blocking", "coroutine"])
WITHOUT_LOOP = pytest.mark.parametrize("way", ["blocking", "thread"])
EVERY_WAY = pytest.mark.parametrize("way", ["blocking", "coroutine", "thread"])


@pytest.fixture(autouse=True)
def handlers_restored():
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)
    assert signal.set_wakeup_fd(-1) == -1


def ending(client, way, job):
    """Run `job`, which exits. Returns the exit code that reached the caller, and the recorded result."""

    async def coroutine():
        job()

    async def main():
        async with aio.connect(client.servers, timeout_s=HANG_S) as db:
            await db.once(JOB, coroutine if way == "coroutine" else job, every_s=HOUR_S)

    with pytest.raises(SystemExit) as raised:
        client.once(JOB, job, every_s=HOUR_S) if way == "blocking" else asyncio.run(main())
    record = client[KEY]
    (run,) = record["runs"]
    assert (run["error"] is None) == (record["succeeded_at"] is not None) == (run["result"] == "ok")
    assert client.once(JOB, list, every_s=HOUR_S, retry=True) == (run["result"] == "interrupted")
    return raised.value.code, run["result"]


def as_command(job):
    return partial(click.Command("job", callback=job), [])


def leave(*_):
    sys.exit(0)


def reset_and_leave(number, frame):
    signal.signal(number, signal.SIG_DFL)
    leave()


def forget_and_leave(number, frame):
    del number, frame
    leave()


class Service:
    def __call__(self, number, frame):
        leave()


HANDLERS = {
    "function": leave,
    "lambda": lambda number, frame: sys.exit(0),
    "partial": partial(leave, "why"),
    "method": Service().__call__,
    "object": Service(),
    "resets": reset_and_leave,
    "deletes its arguments": partial(forget_and_leave),
}


@pytest.mark.slow
@EVERY_WAY
@pytest.mark.parametrize(("code", "result"), [(0, "ok"), (None, "ok"), (3, "failed"), ("", "failed"), (0.0, "failed")])
def test_the_exit_code_determines_the_result_and_the_job_is_not_retried(client, way, code, result):
    assert ending(client, way, partial(sys.exit, code)) == (code, result)


@EVERY_WAY
def test_a_click_command_succeeds(client, way):
    assert ending(client, way, as_command(list)) == (0, "ok")


@pytest.mark.slow
@IN_MAIN_THREAD
@pytest.mark.parametrize("handler", HANDLERS)
def test_an_exit_from_a_signal_handler_is_an_interruption(client, way, handler):
    def job():
        signal.signal(signal.SIGTERM, HANDLERS[handler])
        signal.raise_signal(signal.SIGTERM)

    assert ending(client, way, job) == (0, "interrupted")


@IN_MAIN_THREAD
@pytest.mark.parametrize("handler", [signal.default_int_handler, lambda *_: click.get_current_context().exit(1)])
def test_an_interrupt_that_click_turns_into_an_exit_is_still_recorded_as_interrupted(client, way, handler):
    signal.signal(signal.SIGTERM, handler)
    assert ending(client, way, as_command(partial(signal.raise_signal, signal.SIGTERM))) == (1, "interrupted")


def test_an_exit_from_an_asyncio_signal_handler_in_the_job_is_recorded_as_interrupted(client):
    async def job():
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, sys.exit, 0)
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(HANG_S)

    assert ending(client, "blocking", lambda: asyncio.run(job())) == (0, "interrupted")


@WITHOUT_LOOP
def test_an_exit_after_the_jobs_own_time_limit_is_a_failure(client, way):
    async def job():
        try:
            await asyncio.wait_for(asyncio.Event().wait(), 0.001)
        except TimeoutError:
            sys.exit(1)

    assert ending(client, way, lambda: asyncio.run(job())) == (1, "failed")


@EVERY_WAY
def test_an_exit_with_0_while_handling_ctrl_c_is_an_interruption(client, way):
    def job():
        try:
            raise KeyboardInterrupt
        except KeyboardInterrupt:
            leave()

    assert ending(client, way, job) == (0, "interrupted")


def test_a_job_that_finishes_in_spite_of_a_signal_succeeds(client):
    signal.signal(signal.SIGTERM, lambda *_: None)
    assert ending(client, "blocking", as_command(partial(signal.raise_signal, signal.SIGTERM))) == (0, "ok")


@pytest.mark.parametrize("listens_first", [True, False])
def test_an_event_loop_gets_its_signals_during_a_job_and_after_it(client, listens_first):
    async def main():
        arrived = asyncio.Semaphore(0)
        listen = partial(asyncio.get_running_loop().add_signal_handler, signal.SIGTERM, arrived.release)

        async def send():
            signal.raise_signal(signal.SIGTERM)
            await asyncio.wait_for(arrived.acquire(), HANG_S)

        async def listen_and_send():
            listen()
            await send()

        if listens_first:
            listen()
        async with aio.connect(client.servers, timeout_s=HANG_S) as db:
            assert await db.once(JOB, send if listens_first else listen_and_send, every_s=HOUR_S)
        await send()

    asyncio.run(main())


def test_a_job_may_end_by_calling_its_signal_handler(client):
    signal.signal(signal.SIGTERM, leave)
    assert ending(client, "blocking", leave) == (0, "ok")


@IN_MAIN_THREAD
def test_an_interruption_from_before_the_job_does_not_count(client, way):
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        assert ending(client, way, leave) == (0, "ok")


@pytest.mark.slow
def test_a_forked_child_that_exits_does_not_end_the_run(client):
    program = f"""
import os, sys, ddb
db = ddb.connect({client.servers!r}, timeout_s={HANG_S})
def job():
    if not os.fork():
        sys.exit(0)
    print(os.wait()[1], db[{KEY!a}]["runs"][0]["result"])
db.once({JOB!a}, job, every_s=3600)
"""
    done = subprocess.run([sys.executable, "-c", program], env=environment(), capture_output=True, timeout=HANG_S)
    assert done.stdout == b"0 running\n", done.stderr
    assert client[KEY]["runs"][0]["result"] == "ok"


@simulated()
async def test_an_exit_with_0_does_not_hide_a_lost_lock(sim):
    async def job():
        for lease in await db.leases():
            await db.lease_revoke(lease.id)
        await asyncio.sleep(20)
        leave()

    async with sim.connect() as db:
        with pytest.raises((LockLost, SystemExit)) as raised:
            await db.once(JOB, job, every_s=HOUR_S)
        assert (raised.type, (await db.get(KEY)).value["runs"][0]["result"]) == (LockLost, "lost")
