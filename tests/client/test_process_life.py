"""The life of a process surprises nobody: a collected client, an exit, children, and a fork."""

from __future__ import annotations

import asyncio
import gc
import logging
import multiprocessing
import os
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest

import ddb
from ddb import aio
from ddb.client import prefetched_leases
from ddb.client.generated import leases
from ddb.client.generated.client import Client
from ddb.client.runtime import threads
from tests.support.forks import in_child
from tests.support.harness import Cluster, wait
from tests.support.lost_replies import Relay, refuse_after
from tests.support.processes import environment
from tests.support.proving import few
from tests.support.timeouts import HANG_S, HOUR_S

VALUE = ['"\\', 10**30, "😀"]


forks = pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork")


pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")


def run_program(program: str, directory: Path, *arguments: str) -> None:
    """Run `program`, which must end well and print no error."""
    path = directory / "program.py"
    path.write_text(textwrap.dedent(program), encoding="utf-8")
    command = [sys.executable, str(path), *arguments]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=HANG_S, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def sessions(cluster: Cluster) -> int:
    return int(cluster.nodes[0].status(HANG_S)["sessions"])


@pytest.mark.slow
def test_the_client_leaves_signal_handlers_garbage_collection_and_logging_alone(tmp_path: Path) -> None:
    program = (Path(__file__).parent / "programs/guest.py").read_text(encoding="utf-8")
    with Cluster(tmp_path, 1, registry=False) as cluster:
        run_program(program, tmp_path, cluster.addresses)


# A client that the program has dropped


@pytest.mark.parametrize("earlier", [0, prefetched_leases.SERIES_MIN], ids=["a new lease", "a prefetched lease"])
def test_a_lock_is_kept_though_the_program_drops_its_client(
    relay: Relay, monkeypatch: pytest.MonkeyPatch, earlier: int
) -> None:
    def take_and_return() -> int:
        db = ddb.connect(relay.address, discover=False, timeout_s=HANG_S)
        for _ in range(earlier):
            with db.lock("l", HOUR_S):
                pass
        lock = db.lock("l", HOUR_S)
        assert lock.acquire()
        return lock.lease.id

    def keepalives() -> int:
        return sum(one["op"] == "lease_keepalive" and one["lease"] == lease for one in relay.requests)

    monkeypatch.setattr(leases, "KEEPALIVES_PER_TTL", 20 * HOUR_S)
    monkeypatch.setattr(threads, "POLL_S", 0.02)
    lease = take_and_return()
    gc.collect()
    before = keepalives()
    wait(lambda: keepalives() > before)
    (db,) = (one for one in gc.get_objects() if type(one) is Client and one.given == (relay.address,))
    db.close()


def test_a_lock_is_kept_though_a_task_drops_its_client(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        assert await aio.connect(relay.address, discover=False, timeout_s=HANG_S).lock("l", HOUR_S).acquire()
        gc.collect()
        before = relay.ops.count("lease_keepalive")
        async with asyncio.timeout(HANG_S):
            while relay.ops.count("lease_keepalive") <= before + 1:
                await asyncio.sleep(0.01)
        (db,) = (one for one in gc.get_objects() if type(one) is aio.Client and one.given == (relay.address,))
        await db.close()

    monkeypatch.setattr("ddb.client.aio.leases.KEEPALIVES_PER_TTL", 10 * HOUR_S)
    asyncio.run(work())


def test_a_lock_that_outlives_its_event_loop_is_named_in_a_warning(
    alone: Cluster, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        async with db.lock("released"):
            pass
        assert await db.lock("l", HOUR_S).acquire()

    db = aio.connect(alone.addresses, timeout_s=HANG_S)
    asyncio.run(work())
    asyncio.run(db.close())
    assert caplog.text.count("will expire") == 1


# The end of the program


@pytest.mark.slow
@pytest.mark.parametrize("block", ["queue.take(ttl_s=600)", "db.barrier('b')", "db.lease(600)", "db.lock('l', 600)"])
def test_a_program_exits_cleanly_while_a_generator_is_suspended_in_a_with_block(
    alone: Cluster, client: Client, tmp_path: Path, block: str
) -> None:
    program = f"""
        import sys, ddb.client.runtime.threads

        def work(db):
            queue = db.queue("q")
            queue.put("letter")
            with {block}:
                db._connections._forget(list(db._connections.idle))  # so that the name is looked up again
                yield

        ddb.client.runtime.threads.STOP_S = 3600
        generator = work(ddb.connect(sys.argv[1], timeout_s=60, discover=False))
        next(generator)
    """
    before = client.leases()
    run_program(program, tmp_path, f"localhost:{alone.nodes[0].port}")
    assert len(client.leases()) == len(before) and client.barrier("b").wait(0)
    assert client.queue("q").get(wait_s=0) == "letter"


@pytest.mark.slow
def test_the_client_needs_no_import_while_the_interpreter_shuts_down(
    alone: Cluster, client: Client, tmp_path: Path
) -> None:
    program = (Path(__file__).parent / "programs/without_imports.py").read_text(encoding="utf-8")
    before = client.leases()
    run_program(program, tmp_path, str(alone.nodes[0].port))
    assert len(client.leases()) <= len(before) and client.barrier("b").wait(0)
    assert client.queue("q").get(wait_s=0) == "letter" and client["last"] == "words"


@pytest.mark.slow
@pytest.mark.parametrize("module", ["ddb.aio", "ddb"])
def test_an_item_is_put_back_though_the_program_ends_right_after_the_error(
    relay: Relay, client: Client, tmp_path: Path, module: str
) -> None:
    program = f"""
        import asyncio, inspect, sys, {module}
        from tests.support.lost_replies import lose_reply

        async def main():
            db = {module}.connect(sys.argv[1], discover=False, timeout_s=60)
            lose_reply(db, "queue_get")
            try:
                if inspect.isawaitable(item := db.queue("q").get(wait_s=0)):
                    await item
            except ddb.Timeout:
                return
            sys.exit("It did not fail.")

        asyncio.run(main())
    """
    client.queue("q").put(VALUE)
    refuse_after("queue_get", relay, lambda: "status" in relay.ops)  # only the end of the program asks for that
    run_program(program, tmp_path, relay.address)
    assert client.queue("q").size() == 1 and client.queue("q").get(wait_s=0) == VALUE


CHILDREN = """
import multiprocessing, sys, ddb
from concurrent.futures import ProcessPoolExecutor

db = ddb.connect(sys.argv[1], timeout_s=60)
db.counter("imports").incr()

def work(number):
    db.queue("q").put(number)
    ddb.connect(sys.argv[1], timeout_s=60).queue("q").put(number)

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[2])
    child = context.Process(target=work, args=(0,))
    child.start()
    child.join()
    pool = context.Pool(1)
    pool.map(work, [1, 2])
    pool.close()
    pool.join()
    with ProcessPoolExecutor(1, context) as executor:
        list(executor.map(work, [3, 4]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", few(multiprocessing.get_all_start_methods()))
def test_the_children_of_multiprocessing_close_their_sessions(
    alone: Cluster, client: Client, tmp_path: Path, method: str
) -> None:
    before = sessions(alone)
    run_program(CHILDREN, tmp_path, alone.addresses, method)
    assert client.queue("q").size() == 10 and sessions(alone) == before


# on_change and forks


def warnings_of(caplog: pytest.LogCaptureFixture, *calls: Any) -> Any:
    """The warnings that a forked child logs while it makes `calls`."""

    def work() -> list[str]:
        for call in calls:
            call()
        return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]

    return in_child(work)


@forks
def test_a_forked_child_is_warned_once_that_on_change_callbacks_have_stopped(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with client.on_change(print, "flag"), client.on_change(print, "other"):
        for use in (client.count, client.counter("n").incr, lambda: client.watch("k").close()):
            (warning,) = warnings_of(caplog, use, use)
            assert "Call on_change again after the fork" in warning
        assert warnings_of(caplog, client.close) == []
        assert warnings_of(caplog, lambda: client.on_change(print, "flag"), client.count) == []
        client.count()
    assert warnings_of(caplog, client.count) == []


@forks
def test_a_forked_asyncio_child_is_warned_once_that_on_change_callbacks_have_stopped(
    alone: Cluster, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    db = aio.connect(alone.addresses)
    with asyncio.Runner() as runner:
        watch = runner.run(db.on_change(print, "flag")._work)
        assert len(warnings_of(caplog, *[lambda: asyncio.run(db.count())] * 2)) == 1
        runner.run(db.close())
    assert watch.closed


FORGETFUL = """
import asyncio, sys, ddb, ddb.aio

async def main():
    global kept
    kept = ddb.aio.connect(sys.argv[1], exactly_once=True, timeout_s=60)
    await kept.incr("n")

asyncio.run(main())
db = ddb.connect(sys.argv[1], exactly_once=True, timeout_s=60)
ddb.client.transport.timeouts.BRIEF_S = 60
db.incr("n")
ddb.connect(sys.argv[1], exactly_once=True, timeout_s=60).incr("n")  # this one is collected before the end
"""


@pytest.mark.slow
def test_a_program_that_never_closes_its_clients_leaves_no_session(alone: Cluster, client: Client) -> None:
    before = sessions(alone)
    command = [sys.executable, "-c", FORGETFUL, alone.addresses]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=2 * HANG_S)
    assert (done.returncode, done.stderr) == (0, "")
    assert client["n"] == 3
    assert sessions(alone) == before
