"""Python workers as real programs: signals, threads, forks, and functions that hang."""

import subprocess
import sys
import textwrap

import pytest

from tests.support.processes import environment
from tests.support.proving import few
from tests.support.timeouts import HANG_S

NAME = 'a/"b"\\🌊'
START = """
import asyncio, contextlib, multiprocessing, os, re, signal, socket, subprocess, sys, threading, time
from signal import SIGALRM, SIGINT, SIGTERM, raise_signal
import ddb, ddb.aio
signal.signal(SIGINT, signal.default_int_handler)

def queue(module=ddb, **options):
    return module.connect(sys.argv[1], timeout_s=60).queue(sys.argv[2], attempts_max=1, **options)
"""


@pytest.fixture
def run(client, tmp_path):
    """Runs a program on the items 1, 2 and 3. Returns the untouched items, and the errors of the failed ones."""

    def run(source, code=0):
        queue, left = client.queue(NAME), []
        queue.put_all([1, 2, 3])
        (tmp_path / "worker.py").write_text(START + textwrap.dedent(source))
        argv = [sys.executable, tmp_path / "worker.py", client.servers[0], NAME]
        done = subprocess.run(argv, env=environment(), capture_output=True, text=True, timeout=HANG_S)
        assert done.returncode == code, done.stderr
        while queue.size():
            with queue.take(0) as task:
                assert task.attempt == 1
                left.append(task.value)
        return left, [item.error for item in queue.failed()]

    return run


@pytest.mark.parametrize(
    ("body", "left"),
    few(
        [
            ("raise_signal(SIGTERM)", [2, 3]),
            ("raise_signal(SIGINT); sys.exit(0)", [2, 3]),
            ("raise_signal(SIGTERM); raise_signal(SIGINT); time.sleep(999)", [1, 2, 3]),
            ("with contextlib.suppress(BaseException): raise_signal(SIGTERM); raise_signal(SIGTERM)", [1, 2, 3]),
            ("subprocess.run('kill $PPID $$', shell=True, check=True)", [1, 2, 3]),
        ]
    ),
)
def test_one_signal_lets_the_function_finish_and_a_second_cuts_it_short(run, body, left):
    source = f"""
        def function(task):
            {body}
        queue().work(function)
        assert signal.getsignal(SIGTERM) is signal.SIG_DFL and signal.getsignal(SIGINT) is signal.default_int_handler
    """
    assert run(source) == (left, [])


@pytest.mark.parametrize(("signals", "left"), few([(1, [3]), (2, [1, 2, 3])]))
def test_a_signal_stops_all_workers_of_an_event_loop(run, signals, left):
    source = f"""
        both = asyncio.Barrier(2)
        async def function(task):
            if await both.wait() < {signals}:
                raise_signal(SIGTERM)
            await both.wait()
            await asyncio.sleep({signals - 1} * 999)
        async def main():
            await asyncio.gather(queue(ddb.aio).work(function), queue(ddb.aio).work(function))
        asyncio.run(main())
    """
    assert run(source) == (left, [])


@pytest.mark.parametrize("call", few(["with queue().take() as task: body(task)", "queue().work(body, stop=never)"]))
@pytest.mark.parametrize(("handler", "code"), few([("sys.exit(0)", 0), ("1 / 0", 1)]))
def test_the_programs_own_handler_ends_the_work_without_an_attempt(run, call, handler, code):
    source = f"""
        signal.signal(SIGTERM, lambda *_: {handler})
        body, never = lambda task: raise_signal(SIGTERM), threading.Event()
        {call}
    """
    assert run(source, code) == ([1, 2, 3], [])


@pytest.mark.parametrize(("number", "code"), few([("SIGINT", -2), ("SIGTERM", 0)]))
def test_a_signal_that_asyncio_turns_into_a_cancellation_costs_no_attempt(run, number, code):
    source = f"""
        signal.signal(SIGTERM, lambda *_: sys.exit(0))
        async def main():
            async with queue(ddb.aio).take():
                asyncio.get_running_loop().call_soon(raise_signal, {number})
                await asyncio.sleep(999)
        asyncio.run(main())
    """
    assert run(source, code) == ([1, 2, 3], [])


def test_the_programs_own_alarm_is_a_failure(run):
    source = """
        signal.signal(SIGALRM, lambda *_: sys.exit("too slow"))
        queue(time_limit_s=999).work(lambda task: raise_signal(SIGALRM if task.value == 1 else SIGTERM))
    """
    assert run(source) == ([3], ["SystemExit: too slow"])


def test_a_forked_child_can_be_terminated_and_becomes_no_worker(run):
    source = """
        def function(task):
            child = multiprocessing.get_context("fork").Process(target=raise_signal, args=[SIGTERM])
            child.start(), child.join()
            assert child.exitcode == -SIGTERM
            if pid := os.fork():
                assert os.waitpid(pid, 0)[1] == 0
                raise_signal(SIGTERM)
        queue().work(function)
    """
    assert run(source) == ([2, 3], [])


@pytest.mark.parametrize(
    "hang",
    few(
        [
            "pair = socket.socketpair(); pair[0].makefile().readline()",
            "re.match('(a+)+b', 'a' * 99)",
            "threading.Event().wait()",
            "subprocess.run(['sleep', '999'])",
            "with contextlib.suppress(BaseException): time.sleep(999)",
        ]
    ),
)
def test_the_main_thread_is_interrupted_each_time_and_goes_on(run, hang):
    source = f"""
        def function(task):
            if task.value == 2:
                raise_signal(SIGTERM)
            try:
                {hang}
            except Exception:
                os._exit(1)
        queue(time_limit_s=1).work(function)
    """
    left, errors = run(source)
    line = START.count("\n") + 6
    assert (
        left == [3] and [error.rpartition("/")[2] for error in errors] == [f"worker.py, line {line}, in function."] * 2
    )


@pytest.mark.parametrize(
    "call",
    few(
        [
            "thread = threading.Thread(target=lambda: limited().work(function, stop=stop)); thread.start(); thread.join()",
            "asyncio.run(limited(ddb.aio).work(function, stop=stop))",
            "with contextlib.suppress(ddb.LockLost), limited().take() as task: function(task)",
        ]
    ),
)
def test_work_that_cannot_be_stopped_loses_its_claim_and_its_result(run, client, call):
    source = f"""
        stop, limited = threading.Event(), lambda module=ddb: queue(module, time_limit_s=1)
        def function(task):
            task.put("result", 1)
            while not task.lost:
                time.sleep(0.01)
            stop.set()
        {call}
    """
    left, (error,) = run(source)
    assert left == [2, 3] and error.endswith("in function.") and "result" not in client


def test_a_generator_completes_no_item(run):
    left, (error,) = run("queue().work(lambda task: raise_signal(SIGTERM) or (step for step in ()))")
    assert left == [2, 3] and "generator" in error
