"""Python workers as real programs: signals, threads, forks, and functions that hang."""

import subprocess
import sys
import textwrap

import pytest

from tests.support.manual import blocks
from tests.support.processes import REPOSITORY, environment
from tests.support.proving import few, size
from tests.support.timeouts import HANG_S

NAME = 'a/"b"\\🌊'
START = """
import asyncio, contextlib, multiprocessing, os, re, signal, socket, subprocess, sys, threading, time
from signal import SIGALRM, SIGINT, SIGTERM, raise_signal
from concurrent.futures import ProcessPoolExecutor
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
        run.stderr = done.stderr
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
            ("subprocess.run('kill $PPID; exit 255', shell=True, check=True)", [1, 2, 3]),
            ("raise_signal(SIGTERM); sys.exit('the tool is gone')", [1, 2, 3]),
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
    assert run(source) == (left, []) and run.stderr.count("Got SIG") == 1


@pytest.mark.slow
@pytest.mark.parametrize(("script", "left"), few([("exit 255", [2, 3]), ("kill $$", [1, 2, 3])]))
def test_after_a_stop_event_a_failure_counts_as_an_attempt_unless_a_subprocess_was_killed(run, script, left):
    source = f"""
        stop = threading.Event()
        queue().work(lambda task: stop.set() or subprocess.run({script!r}, shell=True, check=True), stop=stop)
    """
    assert run(source)[0] == left and "CalledProcessError" in run.stderr


@pytest.mark.slow
def test_a_signal_is_logged_even_if_it_arrives_during_a_logging_call(run):
    source = """
        import logging.handlers, queue as queues
        lines = queues.Queue()
        logging.getLogger().addHandler(logging.handlers.QueueHandler(lines))
        def function(task):
            with lines.mutex:
                raise_signal(SIGTERM)
        queue().work(function)
        assert "SIGTERM" in lines.get().message
    """
    assert run(source) == ([2, 3], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("install", "events"),
    few(
        [
            ("signal.signal(number, note)", ["done", "done", "signal"]),
            ("asyncio.get_running_loop().add_signal_handler(number, note)", ["signal", "done", "done"]),
            ("pass", ["done", "done"]),
        ]
    ),
)
@pytest.mark.parametrize("number", few(["SIGTERM", "SIGINT"]))
def test_an_asyncio_programs_own_handler_gets_the_signal_once(run, number, install, events):
    source = f"""
        number, events, both, workers = {number}, [], asyncio.Barrier(2), []
        note = lambda *_: events.append("signal")
        async def turns():
            for _ in range(5):
                await asyncio.sleep(0)
        async def function(task):
            await both.wait()
            if task.value == 1:
                raise_signal(number)
                await turns()
            else:
                await asyncio.wait(workers, return_when=asyncio.FIRST_COMPLETED)
            events.append("done")
        async def main():
            {install}
            workers.extend(asyncio.create_task(queue(ddb.aio).work(function)) for _ in range(2))
            await asyncio.gather(*workers)
            await turns()
        asyncio.run(main())
        assert events == {events}, events
    """
    assert run(source) == ([3], []) and run.stderr.count(f"Got {number}") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "rest_s", "code"),
    few(
        [("lambda *_: sys.exit(7)", 0, 0), ("lambda *_: sys.exit(7)", 999, 7), ("signal.default_int_handler", 999, -2)]
    ),
)
def test_a_signal_handler_that_exits_still_lets_the_code_after_the_worker_run(run, handler, rest_s, code):
    source = f"""
        signal.signal(SIGTERM, {handler})
        async def function(task):
            raise_signal(SIGTERM)
        async def main():
            await asyncio.gather(queue(ddb.aio).work(function))
            print("all is saved", file=sys.stderr)
            await asyncio.sleep({rest_s})
        asyncio.run(main())
    """
    assert run(source, code) == ([2, 3], []) and "all is saved" in run.stderr


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("action", "error"),
    few([("task.cancel()", "CancelledError"), ("loop.stop()", "loop stopped"), ("file.close()", "closed file")]),
)
@pytest.mark.parametrize("has_remedy", [True, False])
def test_the_guides_stop_event_shields_shutdown_code_from_a_signal_handler(run, has_remedy, action, error):
    page = (REPOSITORY / "docs/queues.md").read_text(encoding="utf-8")
    (remedy,) = (block for _, block in blocks(page, "py") if "queue.work" in block)
    work = textwrap.indent(remedy, " " * 12).strip() if has_remedy else "await queue.work(send)"
    source = f"""
        async def send(task):
            raise_signal(SIGTERM)
            await queue(ddb.aio).size()
        async def main(queue):
            task, loop, file = asyncio.current_task(), asyncio.get_running_loop(), open(os.devnull, "w")
            signal.signal(SIGTERM, lambda *_: {action})
            {work}
            print(await queue.size(), file=file)
        asyncio.run(main(queue(ddb.aio)))
    """
    assert run(source, 0 if has_remedy else 1) == ([2, 3], [])
    assert has_remedy or error in run.stderr


@pytest.mark.slow
def test_the_blocking_worker_returns_without_calling_the_programs_handler(run):
    source = """
        signal.signal(SIGTERM, lambda *_: os._exit(9))
        queue().work(lambda task: raise_signal(SIGTERM))
    """
    assert run(source) == ([2, 3], [])


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), few([("SIGTERM", -15), ("SIGINT", -2)]))
def test_a_worker_signal_handler_restored_after_the_worker_stops_does_not_swallow_signals(run, number, code):
    source = f"""
        saved = []
        queue().work(lambda task: raise_signal(SIGTERM) or saved.append(signal.signal({number}, print)))
        signal.signal({number}, saved[0])
        raise_signal({number})
    """
    assert run(source, code) == ([2, 3], [])


CHILDREN = """
        def process(method):
            child = multiprocessing.get_context(method).Process(target=time.sleep, args=[30])
            child.start(), child.terminate(), child.join()
            assert child.exitcode == -SIGTERM
        def popen(**options):
            child = subprocess.Popen(["sleep", "30"], **options)
            child.terminate()
            assert child.wait() == -SIGTERM
        def kill(pid):
            pid or time.sleep(30) or os._exit(0)
            os.kill(pid, SIGTERM)
            assert os.waitpid(pid, 0)[1] == SIGTERM
        def pool(kind):
            with kind(3) as children:
                assert list(children.map(abs, [-1])) == [1]
"""


@pytest.mark.slow
@pytest.mark.ci_cases(3)
@pytest.mark.proof
@pytest.mark.parametrize(
    "start_and_stop",
    few(
        [
            "process('fork')",
            "process('spawn')",
            "process('forkserver')",
            "popen(); popen(preexec_fn=os.setsid)",
            "kill(os.fork()); kill(os.posix_spawnp('sleep', ['sleep', '30'], os.environ))",
            "pool(multiprocessing.get_context('fork').Pool)",
            "pool(lambda count: ProcessPoolExecutor(count, multiprocessing.get_context('fork')))",
        ]
    ),
)
@pytest.mark.parametrize(
    "call", few(["queue(time_limit_s=999).work(function)", "asyncio.run(queue(ddb.aio).work(function))"])
)
def test_a_job_can_stop_a_process_that_it_has_just_started(run, call, start_and_stop):
    source = f"""{CHILDREN}
        def function(task):
            if task.value == 3:
                return os.kill(os.getpid(), SIGTERM)
            signal.pthread_sigmask(signal.SIG_SETMASK, [SIGALRM])
            for _ in range({size(10, 150)}):
                {start_and_stop}
            assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == {{SIGALRM}}
        if __name__ == "__main__":
            {call}
    """
    assert run(source) == ([], [])


@pytest.mark.slow
def test_the_time_limit_signal_is_sent_to_the_thread_running_the_task(run):
    """While the main thread blocks the signal, one for the whole process would go to another thread."""
    source = """
        def function(task):
            raise_signal(SIGTERM)
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGVTALRM])
            while not signal.sigpending():
                time.sleep(0.01)
            print("it is pending", file=sys.stderr)
        queue(time_limit_s=1).work(function)
    """
    assert run(source)[0] == [2, 3] and "it is pending" in run.stderr


@pytest.mark.slow
def test_a_time_limit_under_gevent_fails_the_attempt_and_not_the_process(run):
    source = """
        import gevent.monkey; gevent.monkey.patch_all()
        def function(task):
            raise_signal(SIGTERM)
            while not task.lost:
                time.sleep(0.01)
        queue(time_limit_s=0.1).work(function)
    """
    left, (error,) = run(source)
    assert left == [2, 3] and "time limit" in error


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("call", few(["with queue().take() as task: body(task)", "queue().work(body, stop=never)"]))
@pytest.mark.parametrize(("handler", "code"), few([("sys.exit(0)", 0), ("1 / 0", 1)]))
def test_an_exit_from_the_programs_signal_handler_does_not_count_as_an_attempt(run, call, handler, code):
    source = f"""
        signal.signal(SIGTERM, lambda *_: {handler})
        body, never = lambda task: raise_signal(SIGTERM), threading.Event()
        {call}
    """
    assert run(source, code) == ([1, 2, 3], [])


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), few([("SIGINT", -2), ("SIGTERM", 0)]))
def test_a_signal_that_asyncio_turns_into_a_cancellation_does_not_count_as_an_attempt(run, number, code):
    source = f"""
        signal.signal(SIGTERM, lambda *_: sys.exit(0))
        async def main():
            async with queue(ddb.aio).take():
                asyncio.get_running_loop().call_soon(raise_signal, {number})
                await asyncio.sleep(999)
        asyncio.run(main())
    """
    assert run(source, code) == ([1, 2, 3], [])


@pytest.mark.slow
def test_an_exit_from_the_programs_sigalrm_handler_counts_as_a_failed_attempt(run):
    source = """
        signal.signal(SIGALRM, lambda *_: sys.exit("too slow"))
        queue(time_limit_s=999).work(lambda task: raise_signal(SIGALRM if task.value == 1 else SIGTERM))
    """
    assert run(source) == ([3], ["SystemExit: too slow"])


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.ci_cases(1)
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
def test_the_time_limit_interrupts_each_hang_in_the_main_thread_and_the_worker_continues(run, hang):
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


@pytest.mark.slow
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
def test_an_uninterruptible_task_loses_its_claim_and_its_result_at_the_time_limit(run, client, call):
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


@pytest.mark.slow
def test_a_work_function_that_returns_a_generator_fails_its_item(run):
    left, (error,) = run("stop = threading.Event(); queue().work(lambda _: stop.set() or (x for x in ()), stop=stop)")
    assert left == [2, 3] and "generator" in error
