"""Under the real uWSGI, the client is right, or raises an error that names the options."""

import contextlib
import http.client
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.harness import wait
from tests.support.processes import environment
from tests.support.proving import few
from tests.support.timeouts import HANG_S

UWSGI = os.environ.get("TEST_UWSGI") or shutil.which("uwsgi", path=Path(sys.executable).parent)
ADVISED = "--lazy-apps"
WORKERS = "--master --processes 2"
RESPAWNING = f"{WORKERS} --max-requests 3 --min-worker-lifetime 0 --forkbomb-delay 0"
VALUE = ['"\\😀', 10**30]
LASTING = {
    "view": "kept = db.view('flags/')",
    "acquire": "db.lock('l', 2).acquire()",
    "on_change": "db.on_change(print)",
    "watch": "kept = db.watch()",
    "keep": "db.lease(600).keep()",
    "campaign": "db.election('e', 2).campaign()",
    "observe": "next(kept := db.election('e').observe())",
    "hold": "db.barrier('b', ttl_s=2).hold()",
    "enter": "db.double_barrier('d', 1, 2).enter()",
}
ENDED = """
import sys
if "pyuwsgi" in sys.modules: import pyuwsgi  # as in a file that is both the application and its launcher
lock = db.lock('l', 600); lock.acquire(); lock.release()
election = db.election('e', 600); election.campaign(); election.release()
db.lease(600).keep().revoke()
db.on_change(print).close()
with db.watch('flags/a') as watch, db.view('flags/') as view:
    db.put('flags/a', 1)
    seen = view.wait(next(watch).rev) and view.copy()
dropped = db.view('flags/').copy()
"""
FORKING = [WORKERS, f"{WORKERS} --threads 2", "--processes 2"]
IMPATIENT = "import ddb.client.runtime.uwsgi as guard; guard.ENDING_S = 0.1"
COUNT_THREADS = "import threading; threads = threading.active_count()"

pytestmark = pytest.mark.skipif(UWSGI is None, reason="uWSGI is not installed")


@pytest.fixture
def uwsgi(alone, client, tmp_path):
    """Runs programs/wsgi.py during a block, which gets a function that evaluates an expression in a worker. With
    `error`, uWSGI must end by itself, and its last exception must have these texts."""

    @contextlib.contextmanager
    def running(options, at_load="", error=None):
        def ask(expression):
            with contextlib.closing(http.client.HTTPConnection(*address, timeout=HANG_S)) as connection:
                connection.request("POST", "/", expression.encode())
                return json.load(connection.getresponse())

        log = tmp_path / "log"
        with socket.create_server(("127.0.0.1", 0)) as listener, log.open("ab") as out:
            address = listener.getsockname()
            command = [UWSGI, "--http-socket", f"fd://{listener.fileno()}", "--need-app", "--die-on-term"]
            process = subprocess.Popen(
                [*command, *([] if "--module" in options else ["--wsgi-file", "wsgi.py"]), *options.split()],
                cwd=Path(__file__).parent / "programs",
                env=environment(DDB_SERVER=f"localhost:{alone.nodes[0].port}", AT_LOAD=at_load),
                pass_fds=[listener.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )
        try:
            assert error is None or process.wait(HANG_S)
            yield ask
        finally:
            with process, contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(text := log.read_text(errors="replace"))
        assert "Exception ignored" not in text
        if error is None:
            assert "Traceback" not in text
        else:
            assert [part for part in error if part not in text.rpartition("Traceback")[2]] == []

    return running


def until_respawned(ask):
    """Return once a third worker has answered, so that one of the first two has ended."""
    workers = set()
    wait(lambda: workers.add(ask("os.getpid()")) or len(workers) > 2, HANG_S, "a new worker")


@pytest.mark.slow
@pytest.mark.parametrize("options", few(FORKING))
def test_an_application_can_use_background_threads_that_finish_during_loading(uwsgi, options):
    with uwsgi(options, ENDED + "import sys, threading") as ask:
        assert ask("seen, dropped") == [{"flags/a": 1}] * 2
        assert ask("'(ddb-' in str(threading.enumerate()), sys.gettrace()") == [False, None]
        assert [ask("work()") for _ in range(12)] == list(range(1, 13))


@pytest.mark.parametrize(
    ("method", "options"), few(zip(LASTING, itertools.cycle([*FORKING, f"{WORKERS} --module wsgi"])))
)
def test_an_application_with_a_background_thread_still_running_at_fork_fails_to_load(uwsgi, client, method, options):
    with uwsgi(options, f"{IMPATIENT}; {LASTING[method]}", error=(f"`{method}`", ADVISED)):
        wait(lambda: client.count("ddb/lock/") == 0, HANG_S, "the lock is free")


def test_the_running_thread_check_does_not_mask_an_application_load_error(uwsgi):
    with uwsgi(WORKERS, f"{IMPATIENT}; kept = db.watch(); 1 / 0", error=["ZeroDivisionError"]):
        pass


def test_the_client_does_not_replace_a_debuggers_trace_function(uwsgi, tmp_path):
    traced = "import sys; sys.settrace(mine := lambda *_: None); db.watch().close(); is_kept = sys.gettrace() is mine"
    with uwsgi(WORKERS, traced) as ask:
        assert ask("is_kept") and ADVISED in (tmp_path / "log").read_text()


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("options", ["", ADVISED])
def test_calls_sessions_and_with_blocks_work_with_any_uwsgi_options(uwsgi, options):
    with uwsgi(f"{RESPAWNING} {options}", f"work(); {COUNT_THREADS}") as ask:
        assert "lazy" in options or ask("threads") == 1
        counts = [ask("work()") for _ in range(4)]
        until_respawned(ask)
        counts += [ask("work()") for _ in range(2)]
        assert counts == sorted(set(counts))


@pytest.mark.slow
@pytest.mark.parametrize("options", [f"{RESPAWNING} {ADVISED}", f"{RESPAWNING} --py-call-uwsgi-fork-hooks"])
def test_a_view_stays_up_to_date_in_original_and_respawned_workers(uwsgi, client, options):
    with uwsgi(options, "flags = db.view('flags/'); watch = db.watch('other')") as ask:
        assert ask("flags.copy()") == {}
        until_respawned(ask)
        rev = client.put("flags/a", VALUE).rev
        assert [ask(f"flags.wait({rev}) and flags['flags/a']") for _ in range(4)] == [VALUE] * 4


@pytest.mark.slow
@pytest.mark.parametrize("options", [f"{WORKERS} {ADVISED}", ""], ids=["advised", "no fork"])
def test_background_threads_keep_running_between_requests(uwsgi, client, options):
    copy = "lambda event: flags.wait(event.rev) and db.put('seen', flags['flags/a'])"
    with uwsgi(options, f"flags = db.view('flags/'); watch = db.on_change({copy}, 'flags/a')") as ask:
        assert ask("flags.copy()") == {}
        client.put("flags/a", VALUE)
        wait(lambda: client.get("seen", None) == VALUE, HANG_S, "an idle worker sees the flag")


@pytest.mark.slow
def test_with_fork_hooks_a_view_resumes_before_it_is_read(uwsgi, client):
    with uwsgi("--master --py-call-uwsgi-fork-hooks", "flags = db.view('flags/')") as ask:
        assert ask("flags._follower.snapshot.values") == {}
        client.put("flags/a", VALUE)
        wait(lambda: ask("flags._follower.snapshot.values") == {"flags/a": VALUE}, HANG_S, "the new flag")
