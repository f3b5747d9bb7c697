"""Under the real uWSGI, the client is right, or raises an error that names the options."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.harness import wait
from tests.support.processes import environment
from tests.support.timeouts import HANG_S

UWSGI = os.environ.get("TEST_UWSGI") or shutil.which("uwsgi_python3") or shutil.which("uwsgi")
ADVISED = "--enable-threads --lazy-apps"
WORKERS = "--master --processes 2"
RESPAWNING = f"{WORKERS} --max-requests 3 --min-worker-lifetime 0 --forkbomb-delay 0"
VALUE = ['"\\😀', 10**30]
LASTING = [
    "db.view('flags/')",
    "db.on_change(print)",
    "db.watch()",
    "db.lease(1).keep()",
    "db.lock('l').acquire()",
    "db.election('e').campaign()",
    "next(db.election('e').observe())",
    "db.barrier('b', ttl_s=600).hold()",
    "db.double_barrier('d', 1).enter()",
]
COUNT_THREADS = "import threading; threads = threading.active_count()"

pytestmark = pytest.mark.skipif(UWSGI is None, reason="uWSGI is not installed")


@pytest.fixture
def uwsgi(alone, client, tmp_path):
    """Runs programs/wsgi.py during a block, which gets a function that evaluates an expression in a worker."""

    @contextlib.contextmanager
    def running(options, at_load=""):
        def ask(expression):
            with contextlib.closing(http.client.HTTPConnection(*address, timeout=HANG_S)) as connection:
                connection.request("POST", "/", expression.encode())
                return json.load(connection.getresponse())

        log = tmp_path / "log"
        with socket.create_server(("127.0.0.1", 0)) as listener, log.open("ab") as out:
            address = listener.getsockname()
            command = [UWSGI, "--http-socket", f"fd://{listener.fileno()}", "--need-app", "--die-on-term"]
            process = subprocess.Popen(
                [*command, "--wsgi-file", Path(__file__).parent / "programs/wsgi.py", *options.split()],
                env=environment(DDB_SERVER=f"localhost:{alone.nodes[0].port}", AT_LOAD=at_load),
                pass_fds=[listener.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )
        try:
            yield ask
        finally:
            with process, contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(text := log.read_text(errors="replace"))
        assert "Traceback" not in text and "Exception ignored" not in text

    return running


def until_respawned(ask):
    """Return once a third worker has answered, so that one of the first two has ended."""
    workers = set()
    wait(lambda: workers.add(ask("os.getpid()")) or len(workers) > 2, HANG_S, "a new worker")


@pytest.mark.slow
@pytest.mark.parametrize("options", [WORKERS, f"{WORKERS} --threads 2", "--processes 2 --enable-threads"])
def test_a_thread_that_would_run_at_the_fork_is_refused(uwsgi, client, options):
    with uwsgi(options, f"errors = [str(attempt(one)) for one in {LASTING}]; {COUNT_THREADS}") as ask:
        assert [call for call, error in zip(LASTING, ask("errors"), strict=True) if ADVISED not in error] == []
        assert ask("threads") == 1 and client.count() == 0
        assert [ask("work()") for _ in range(2)] == [1, 2]


# Not with --threads: such a worker of uWSGI 2.0.21 may hang at its end if the application merely imports `threading`.
@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--enable-threads", "--lazy-apps", ADVISED])
def test_calls_sessions_and_blocks_work_with_any_options(uwsgi, options):
    with uwsgi(f"{RESPAWNING} {options}", f"work(); {COUNT_THREADS}") as ask:
        assert "lazy" in options or ask("threads") == 1
        counts = [ask("work()") for _ in range(4)]
        until_respawned(ask)
        counts += [ask("work()") for _ in range(2)]
        assert counts == sorted(set(counts))


def test_a_worker_without_threads_refuses_what_would_fall_behind(uwsgi):
    with uwsgi(f"{WORKERS} --lazy-apps", "import uwsgi") as ask:
        if ask("uwsgi.has_threads"):
            pytest.skip("this uWSGI always has threads")
        assert ADVISED in ask("str(db.view('flags/'))") and ADVISED in ask("str(db.on_change(print))")
        assert ask("db.lock('l').acquire()") is True


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [f"{RESPAWNING} {ADVISED}", f"{RESPAWNING} --enable-threads --py-call-uwsgi-fork-hooks"]
)
def test_a_view_is_current_in_old_and_new_workers(uwsgi, client, options):
    with uwsgi(options, "flags = db.view('flags/'); watch = db.watch('other')") as ask:
        assert ask("flags.copy()") == {}
        until_respawned(ask)
        rev = client.put("flags/a", VALUE).rev
        assert [ask(f"flags.wait({rev}) and flags['flags/a']") for _ in range(4)] == [VALUE] * 4


@pytest.mark.parametrize("options", [f"{WORKERS} {ADVISED}", "--enable-threads"], ids=["advised", "no fork"])
def test_threads_work_between_requests(uwsgi, client, options):
    copy = "lambda event: flags.wait(event.rev) and db.put('seen', flags['flags/a'])"
    with uwsgi(options, f"flags = db.view('flags/'); watch = db.on_change({copy}, 'flags/a')") as ask:
        assert ask("flags.copy()") == {}
        client.put("flags/a", VALUE)
        wait(lambda: client.get("seen", None) == VALUE, HANG_S, "an idle worker sees the flag")


@pytest.mark.slow
def test_with_fork_hooks_a_view_resumes_before_it_is_read(uwsgi, client):
    with uwsgi("--master --enable-threads --py-call-uwsgi-fork-hooks", "flags = db.view('flags/')") as ask:
        assert ask("flags._follower.snapshot.values") == {}
        client.put("flags/a", VALUE)
        wait(lambda: ask("flags._follower.snapshot.values") == {"flags/a": VALUE}, HANG_S, "the new flag")
