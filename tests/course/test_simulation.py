"""Small programs in the simulation: they act as they do in a real Python, and the same in every run."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from textwrap import dedent

import pytest

from course.rules.probes import starts
from course.runners.virtual_time import VirtualTime
from course.simulation.simulator import Simulator
from course.simulation.unsimulated import Unsimulated
from course.simulation.worker import Died
from tests.course.jobs import run_script
from tests.course.programs import program
from tests.support.proving import few

IMPORTS = "import os, queue, random, select, socket, sys, threading, time"


@pytest.fixture
def simulate(tmp_path):
    def run(code, script="start a, sleep 60", seed=0, modules=()):
        (tmp_path / "mine.py").write_text(f"{IMPORTS}\n{dedent(code).strip()}\n", encoding="utf-8")
        with closing(Simulator(str(tmp_path / "mine.py"), ["tests.course.jobs", *modules])) as simulator:
            return simulator.run(partial(run_script, script), seed)

    return run


AS_IN_PYTHON = {
    "a closed peer": """
        server = socket.create_server(("127.0.0.1", 0))
        address = server.getsockname()
        client = socket.create_connection(address)
        server.accept()[0].sendall('"🚢"'.encode())  # nothing refers to it any more, so it closes
        print(client.recv(1, socket.MSG_PEEK), client.makefile(encoding="utf-8").read(), client.recv(1))
        try:
            while True:
                client.sendall(b"x"); time.sleep(0.01)
        except ConnectionError:
            print("broken")
    """,
    "half a close, and timeouts": """
        one, other = socket.socketpair()
        for timeout in (0, 0.01):
            one.settimeout(timeout)
            try: one.recv(1)
            except OSError as error: print(type(error))
        one.shutdown(socket.SHUT_WR); other.sendall(b"late")
        print(other.recv(9), select.select([one], [], [])[0] == [one], one.recv(9))
    """,
    "a thread's own values": """
        import contextvars
        local, variable = threading.local(), contextvars.ContextVar("v", default=0)
        def work():
            print(getattr(local, "x", 0), variable.get(), threading.current_thread().name)
            local.x = 1; variable.set(1)
        for name in "ab":
            thread = threading.Thread(target=work, name=name); thread.start(); thread.join()
    """,
    "a main thread that ends first": """
        items, lock = queue.SimpleQueue(), threading.RLock()
        threading.Thread(target=lambda: print(items.get())).start()
        with lock, lock: threading.Timer(0.05, items.put, [10**30]).start()
    """,
    "a busy loop": """
        done = threading.Event(); threading.Timer(0.05, done.set).start()
        while not done.is_set(): now = time.monotonic()
        print("done")
    """,
    "asyncio": """
        import asyncio
        async def echo(reader, writer):
            writer.write(await asyncio.to_thread(bytes.upper, await reader.readline())); writer.close()
        async def main():
            server = await asyncio.start_server(echo, "127.0.0.1", 0)
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(b"a\\n"); print(await reader.read())
        asyncio.run(main())
    """,
    "all kinds of statement": """
        class Box:
            def open(self, x):
                "A docstring."
                global seen
                match x:
                    case [seen]: pass
                try: raise ExceptionGroup("", [KeyError()])
                except* KeyError: yield seen
                for _ in (): pass
                else: yield self.open.__doc__
        print(*Box().open([1]))
    """,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", few(AS_IN_PYTHON, 3))
def test_a_simulated_program_prints_the_same_output_as_under_real_python(simulate, tmp_path, name):
    printed = simulate(AS_IN_PYTHON[name])
    assert printed == subprocess.check_output([sys.executable, "mine.py"], cwd=tmp_path, text=True, timeout=60) != ""


@pytest.mark.slow
def test_all_clocks_are_virtual_and_a_long_computation_takes_no_time(simulate):
    code = """
        from datetime import UTC, datetime
        clocks = time.time, time.monotonic, time.perf_counter, lambda: time.time_ns() / 1e9
        before = [clock() for clock in clocks]
        time.sleep(86400)
        for _ in range(5):
            n = 0
            while n < 50_000: n += 1
        print({round(clock() - then) for clock, then in zip(clocks, before)}, datetime.now(UTC).date(), time.gmtime()[:3])
        print(time.time() < time.time())
    """
    assert simulate(code, "start a, sleep 90000") == "{86400} 2026-01-02 (2026, 1, 2)\nTrue\n"


def test_a_clock_jump_fires_timers_only_in_the_affected_process(simulate):
    code = "threading.Event().wait(100); print(sys.argv[1])"
    assert simulate(code, "start a, start b, sleep 1, jump a 50, jump b 100, sleep 1") == "b\n"


@pytest.mark.slow
def test_all_randomness_is_determined_by_the_seed(simulate):
    code = """
        import secrets, uuid
        from concurrent.futures import ThreadPoolExecutor, wait
        print(random.random(), random.Random().random(), os.urandom(8).hex(), uuid.uuid4(), secrets.token_hex())
        pool = ThreadPoolExecutor()
        print(set("abcdefgh"), [one.result() for one in wait([pool.submit(int, n) for n in range(20)]).done])
    """
    first, again, other = (simulate(code, seed=seed) for seed in (1, 1, 2))
    assert first == again and "Traceback" not in first
    assert not set(first.split()[:5]) & set(other.split()[:5])


def test_asyncio_starts_and_returns_tasks_in_creation_order(simulate):
    code = """
        import asyncio
        async def main():
            print([await one for one in asyncio.as_completed([asyncio.sleep(0, n) for n in range(30)])])
            done, pending = await asyncio.wait([asyncio.create_task(asyncio.sleep(0, n)) for n in range(30)])
            done.update(pending)
            print([task.result() for task in done])
        asyncio.run(main())
    """
    assert simulate(code) == f"{list(range(30))}\n" * 2


def test_each_process_has_its_own_modules_and_logging(simulate, tmp_path):
    (tmp_path / "shelf.py").write_bytes(b"\xef\xbb\xbfnames = []\r\n")
    code = """
        import logging, shelf
        logging.basicConfig(format=sys.argv[1] + " %(message)s")
        shelf.names.append(sys.argv[1])
        time.sleep(1)
        from shelf import names
        logging.warning("%s %s", names, sys.argv[1])
    """
    assert simulate(code, "start a, sleep 0.1, start b, sleep 2") == "a ['a'] a\nb ['b'] b\n"


def test_each_process_has_its_own_default_timeout(simulate):
    code = "first = socket.socket(); socket.setdefaulttimeout(0.5); print(first.timeout, socket.socket().timeout)"
    assert simulate(code, "start a, start b, sleep 1") == "None 0.5\n" * 2


def test_a_killed_process_loses_its_buffers_locks_and_port_without_running_cleanup(simulate):
    code = """
        import fcntl, sqlite3
        server, db = socket.create_server(("127.0.0.1", 8050)), sqlite3.connect("db", timeout=0)
        db.execute("CREATE TABLE IF NOT EXISTS t (x)"); db.execute("INSERT INTO t VALUES (1), (2)")
        with open("log", "a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            print(os.path.getsize("log"), db.execute("SELECT count(*) FROM t").fetchone())
            file.write("buffered")
            for row in db.execute("SELECT x FROM t"):
                try: time.sleep(3)
                finally: print("cleaned up")
    """
    assert simulate(code, "start a, sleep 1, kill a, sleep 9, start a, sleep 1") == "0 (2,)\n" * 2


def test_a_deadlock_and_an_endless_loop_are_named_with_their_lines(simulate):
    code = """
        def take(first, second):
            with first:
                time.sleep(1)
                with second: pass
        locks, n = (threading.Lock(), threading.RLock()), 0
        for order in (locks, locks[::-1]): threading.Thread(target=take, args=order).start()
        while True: n += 1
    """
    assert simulate(code).splitlines() == [
        "a: A thread holds a lock and is waiting for another one: line 5 in take.",
        "a: A thread is spinning in a loop that never waits: line 8 in <module>.",
    ]


@pytest.mark.release
@pytest.mark.parametrize("code", ["any(x for x in iter(int, 1))", "sum(iter(int, 1))"])
def test_an_infinite_computation_inside_a_builtin_is_reported_with_its_line(simulate, code):
    with pytest.raises(Died, match=r"without waiting: .*line 2 in <module>"):
        simulate(code)


@pytest.mark.release
def test_a_slow_loop_that_ends_is_left_alone(simulate):
    assert simulate("while time.process_time() < 4: sum(range(10**7))\nprint('done')") == "done\n"


@pytest.mark.slow
@pytest.mark.parametrize("has_proc", [True, False])
def test_a_premature_watchdog_signal_does_not_abort_the_run(simulate, has_proc):
    code = """
        import _signal
        while time.process_time() < 0.5:
            _signal.raise_signal(_signal.SIGPROF); sum(range(10**6))
        print("done")
    """
    assert simulate(code, modules=[] if has_proc else ["tests.course.without_proc"]) == "done\n"


@pytest.mark.release
def test_an_infinite_computation_is_stopped_even_without_procfs(simulate):
    with pytest.raises(Died, match=r"without waiting: line 2 in <module>"):
        simulate("sum(iter(int, 1))", modules=["tests.course.without_proc"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    few([
        "import multiprocessing, ctypes, mmap, dbm, shelve, subprocess; multiprocessing.cpu_count()",
        "import pytest, requests.adapters, click.core as core; from pytest import approx as near, raises",
        "from multiprocessing import Process, Queue; from multiprocessing.pool import ThreadPool",
        "from concurrent.futures import *",
        "import mmap; isinstance(b'', mmap.mmap | None)",
        "import ctypes; ctypes.c_uint32(1).value",
        "import pytest\ndef never_called(): pytest.approx(1)",
        "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (1, 1)); open('log', 'w'); os.system('clear')",
    ], 2),
)  # fmt: skip
def test_unused_imports_and_harmless_calls_do_not_prevent_simulation(simulate, code):
    assert simulate(f"{code}\nprint('done')", "start a, start b, sleep 1") == "done\n" * 2


@pytest.mark.slow
def test_each_process_has_its_own_environment_and_can_kill_itself(simulate):
    code = """
        os.environ.setdefault("WHO", sys.argv[1]); time.sleep(2); print(os.getenvb(b"WHO").decode())
        os.kill(os.getpid(), 9); print("alive")
    """
    assert simulate(code, "start a, sleep 1, start b, sleep 9") == "a\nb\n"


def test_killing_a_process_releases_its_lock_on_a_raw_file_object(simulate):
    code = "import fcntl, io; f = io.FileIO('log', 'a'); fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB); print(1); time.sleep(9)"
    assert simulate(code, "start a, sleep 1, kill a, start a, sleep 1") == "1\n1\n"


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("code", "thing"),
    few([
        ("import subprocess; subprocess.run(['true'])", "subprocess.Popen"),
        ("socket.socket(type=socket.SOCK_DGRAM)", "a socket other than"),
        ("socket.socket().dup()", "socket.dup"),
        ("open(socket.socket().fileno())", "builtins.open on a socket"),
        ("os.write(socket.socket().fileno(), b'x')", "os.write on a socket"),
        ("import multiprocessing; multiprocessing.Process().start()", "multiprocessing.process"),
        ("import multiprocessing; multiprocessing.Lock()", "multiprocessing.synchronize"),
        ("from concurrent.futures import ProcessPoolExecutor as Pool; Pool()", "os.pipe"),
        ("from mmap import mmap; mmap(-1, 1)", "mmap.mmap"),
        ("__import__('ctypes').CDLL(None).sync", "ctypes.CDLL"),
        ("import shelve; shelve.open('data')", "dbm.open"),
        ("os.system('true')", "os.system"),
        ("os.kill(os.getpid(), 15)", "os.kill"),
        ("import pytest; pytest.approx(1)", "the installed module pytest"),
        ("from pytest import approx as near; near is None", "the installed module pytest"),
        ("from pytest import *", "the installed module pytest"),
        ("import requests.packages.urllib3", "the installed module requests"),
        ("os.mkfifo('pipe'); open('pipe')", "a call that blocks in real time"),
    ]),
)  # fmt: skip
def test_an_unsupported_call_is_reported_even_if_the_program_catches_all_exceptions(simulate, code, thing):
    with pytest.raises(Unsimulated, match=rf"^{thing}.*\(line 2 in <module>\)"):
        simulate(f"try: {code}\nexcept BaseException: pass")


@pytest.mark.slow
def test_ctrl_c_while_one_simulator_closes_still_closes_the_others(monkeypatch):
    close, closed = Simulator.close, []

    def close_and_interrupt(simulator):
        close(simulator)
        closed.append(simulator)
        if len(closed) == 1:
            raise KeyboardInterrupt

    virtual_time = VirtualTime(str(program("3.2")), "3.2", [], bool)
    with ThreadPoolExecutor(1) as pool:  # each thread gets a simulator
        assert pool.submit(virtual_time.run, starts).result().failure is None
        assert virtual_time.run(starts).failure is None
    monkeypatch.setattr(Simulator, "close", close_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        virtual_time.close()
    assert len(set(closed)) == 2
