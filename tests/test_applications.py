"""The programs of docs/applications.md, with the real FastAPI, gunicorn, uvicorn and APScheduler."""

import contextlib
import itertools
import os
import re
import signal
import socket
import subprocess
import urllib.request

import pytest

from tests.support.applications import PAGE, running, shop
from tests.support.harness import Cluster, wait
from tests.support.manual import blocks
from tests.support.missing_packages import needs
from tests.support.parallel import in_parallel
from tests.support.processes import DDB, environment

_, MAILER, SEND_BY_SUBPROCESS, _, REPORTS = (program for _, program in blocks(PAGE, "py"))
UVICORN = ("-m", *re.findall(r"`(uvicorn mailer.*?)`", PAGE)[0].split())

pytestmark = [pytest.mark.slow, needs("apscheduler", "fastapi", "gunicorn", "uvicorn_worker")]


def test_the_shop_has_flags_a_rate_limit_and_idempotency_keys(client, tmp_path):
    with shop(client, tmp_path) as ask:
        assert ask("/") == {"banner": "Welcome"} and ask("/health") == {"flags_are_current": True}
        client.update({"flags/banner": 'Sale "🦉"', "flags/calls_a_minute": 5})
        wait(lambda: ask("/") == {"banner": 'Sale "🦉"'}, 60, "a forked worker sees the new flag")

        answers = []
        in_parallel(lambda _: answers.append(ask("/orders?item=owl", "ada", "first")), range(4))
        assert answers == [{"order": 1, "item": "owl"}] * 4
        assert ask("/orders?item=cat", "ada", "second") == {"order": 2, "item": "cat"}
        assert client.count("orders/") == 2 and client.get("answers/ada/first").ttl_s > 23 * 3600

        def refusal():
            answer = ask("/orders?item=cat", "ada", "second")
            return answer if isinstance(answer, tuple) else None

        status, retry_after = wait(refusal, 60, "the rate limit")
        assert status == 429 and 0 < int(retry_after) <= 61
        assert ask("/orders?item=dog", "bob", "first")["order"] == 3
        assert ask("/orders?item=dog", "x" * 5000, "first") == (500, None)


@contextlib.contextmanager
def mailer(db, directory, program, *arguments, **options):
    """Serve `program`. Yields the process, a function that requests an email, and one that reads the log."""
    (directory / "mailer.py").write_text(program.replace("sleep(1)", "sleep(0)"), encoding="utf-8")
    log = directory / "log"
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as out:
        url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}/mail?to=", listener.fileno()
        with running(db, directory, *arguments, f"--fd={fd}", pass_fds=[fd], stderr=out, **options) as server:
            yield server, lambda to: urllib.request.urlopen(url + to, b"", timeout=60).close(), log.read_text


def sent(db):
    return [item.value for item in db.scan("sent/")]


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize(("stop", "workers"), [("stop", 1), ("stop", 2), ("None", 1)])
def test_a_signal_lets_the_worker_finish_its_item_and_then_ends_uvicorn(client, tmp_path, number, stop, workers):
    """The signal goes to the whole process group, as Ctrl-C does, while the item's subprocess runs."""
    script, busy = tmp_path / "send-mail", tmp_path / "busy"
    script.write_text("#!/bin/sh\n: > busy\nwhile [ -e busy ] && kill -0 $PPID; do sleep 0.05; done\n")
    script.chmod(0o755)
    program = MAILER.replace("stop=stop", f"stop={stop}") + SEND_BY_SUBPROCESS
    with mailer(client, tmp_path, program, *UVICORN, f"--workers={workers}") as (server, post, log):
        wait(lambda: log().count("startup complete") == workers, 60)
        post("ada")
        wait(busy.exists, 60)
        os.killpg(server.pid, number)
        wait(lambda: len(re.findall("Got SIG|Waiting for application shutdown", log())) == workers)
        busy.unlink()
        server.wait(60)
    assert log().count("Application shutdown complete") == workers
    assert sent(client) == ["ada"]


def test_the_mailer_starts_twice_in_one_process(client, tmp_path):
    twice = "import uvicorn\nfor _ in range(2): uvicorn.main(standalone_mode=False)"
    with mailer(client, tmp_path, MAILER, "-c", twice, "mailer:app") as (server, post, log):
        post("ada")
        server.send_signal(signal.SIGINT)
        wait(lambda: log().count("startup complete") == 2, 60)
        post("bob")
        wait(lambda: sent(client) == ["ada", "bob"], 60)


def test_the_mailer_logs_its_workers_error_and_recovers(tmp_path):
    program, file = MAILER.replace("sleep(5)", "sleep(0.1)"), str(tmp_path / "app.ddb")
    with Cluster(tmp_path, 1, secure=True) as cluster:
        db = cluster.client()
        admin = environment(DDB_CREDENTIALS=str(cluster.registry.directory / "admin.ddb"))
        subprocess.run([*DDB, "user", "add", "app", "--allow", "sent/:rw", "--file", file], env=admin, check=True)
        with mailer(db, tmp_path, program, *UVICORN, variables={"DDB_CREDENTIALS": file}) as (_, post, log):
            wait(lambda: "Forbidden" in log(), 60)
            subprocess.run([*DDB, "user", "allow", "app", "--allow", "ddb/:rw"], env=admin, check=True)
            post("ada")
            wait(lambda: sent(db) == ["ada"], 60)


def test_three_schedulers_send_each_report_once(client, tmp_path):
    """The schedule is the page's, with two seconds in place of an hour."""
    program = REPORTS.replace("minute=17", 'second="*/2"').replace("every_s=3600", "every_s=2")
    (tmp_path / "reports.py").write_text(program, encoding="utf-8")

    def runs():
        return client.get("ddb/once/report/record", {"runs": []})["runs"]

    with contextlib.ExitStack() as stack, (tmp_path / "out").open("ab") as out:
        for _ in range(3):
            stack.enter_context(running(client, tmp_path, "reports.py", stdout=out))
        wait(lambda: [run["result"] for run in runs()].count("ok") >= 3, 60, "three reports")
    reports = (tmp_path / "out").read_text().splitlines()
    assert 3 <= len(reports) <= len(runs()) and set(reports) == {"0 orders so far"}
    # On a busy machine a run may be late. But three hosts that all ran would start together.
    starts = [run["started_at"] for run in runs()]
    assert max(later - earlier for earlier, later in itertools.pairwise(starts)) > 1
