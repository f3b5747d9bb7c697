"""The manual's Django worker, and its ways to run a node with gunicorn and with Django's development server."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import textwrap
import urllib.request
from pathlib import Path

import pytest

import ddb
from ddb.tools.local.ports import hold_port
from tests.support.applications import PAGE, running
from tests.support.harness import wait
from tests.support.manual import blocks
from tests.support.missing_packages import needs
from tests.support.processes import REPOSITORY, TIMEOUT_S, environment, gone

pytestmark = [pytest.mark.slow, needs("django", "gunicorn")]

EMBEDDING = (REPOSITORY / "docs/embedding.md").read_text(encoding="utf-8")
HOOK = textwrap.dedent(re.findall(r"(?ms)^    import os\n.*?address$", EMBEDDING)[0]).replace("/var/lib/app/", "")
START = HOOK.splitlines()[-1].strip()
START_ONCE = f'if "DDB_SERVER" not in os.environ: {START}'
(SEPARATE_NODE,) = re.findall(r"(?m)^    ddb (node .*)", EMBEDDING)
WORKER = next(program for _, program in blocks(PAGE, "py") if "BaseCommand" in program)
SETTINGS = """
import os, ddb
SECRET_KEY, DEBUG, ROOT_URLCONF = "test", True, "urls"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "sql"}}
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
"""
URLS = """
import ddb
from django.http import HttpResponse
from django.urls import path
db = ddb.connect()
urlpatterns = [path("", lambda request: HttpResponse(f"first {db.incr('n').value}"))]
"""
WSGI = """
db = ddb.connect()
db.incr("imports")
def app(environ, start):
    start("200 OK", [])
    return [b"%d %d" % (os.getpid(), db.incr("n").value)]
"""
MANAGE = ("-m", "django")
PROJECT = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONDONTWRITEBYTECODE": "1"}


def page(port):
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}", timeout=TIMEOUT_S) as reply:
        return reply.read().decode().split()
    return []


@pytest.fixture
def project(tmp_path):
    (tmp_path / "shop/management/commands").mkdir(parents=True)
    for name, text in {
        "settings.py": SETTINGS,
        "urls.py": URLS,
        "shop/management/commands/send_mail.py": WORKER,
    }.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def test_the_django_worker_outlives_its_sql_connection_and_stops_on_sigterm(client, project):
    # After each query, the connection breaks without Django's knowledge, as when the SQL server restarts.
    breaking = "def email_user(self, *_): connection.connection.close(); print('sent to', self.email)"
    with (project / "shop/management/commands/send_mail.py").open("a") as file:
        file.write(f"from django.db import connection\n{breaking}\nUser.email_user = email_user\n")
    add_user = "from django.contrib.auth.models import User; User.objects.create(pk=7, email='ada@example.com')"
    for command in (["migrate"], ["shell", "-c", add_user]):
        with running(client, project, *MANAGE, *command, variables=PROJECT, stdout=subprocess.DEVNULL) as process:
            assert process.wait(TIMEOUT_S) == 0
    client.queue("mail").put(7), client.queue("mail").put(7)
    log = project / "log"
    with log.open("w") as out, running(client, project, *MANAGE, "send_mail", variables=PROJECT, stdout=out) as worker:
        wait(lambda: log.read_text() == "sent to ada@example.com\n" * 2, 60)
        worker.terminate()
        worker.wait(TIMEOUT_S)
    assert client.queue("mail").size() == 0


@contextlib.contextmanager
def runserver(project, start="", **variables):
    (project / "settings.py").write_text(SETTINGS + start)
    with hold_port("127.0.0.1") as port:
        command = [sys.executable, *MANAGE, "runserver", f"127.0.0.1:{port}"]
        options = {"cwd": project, "env": environment(**PROJECT, **variables), "start_new_session": True}
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, **options) as server:
            try:
                yield server, port
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(server.pid, signal.SIGKILL)


def test_starting_a_node_in_both_processes_of_the_reloader_says_how_to_connect(project):
    with runserver(project, START) as (server, _):
        said = server.communicate(timeout=TIMEOUT_S)[1]
    assert "Connect to that server at 127.0.0.1:" in said and "$DDB_SERVER" in said and "Stop that" not in said


def test_a_node_that_is_started_once_survives_a_reload(project):
    with runserver(project, START_ONCE) as (_, port):
        assert wait(lambda: page(port), 60) == ["first", "1"]

        def edited():  # again and again, because the reloader misses an edit before its first look
            (project / "urls.py").write_text(URLS.replace("first", "second"))
            return (answer := page(port))[:1] == ["second"] and int(answer[1])

        assert wait(edited, 60) > 1


@contextlib.contextmanager
def separate_node(directory):
    """Run the manual's command on a free port, and yield the variable that tells programs about that port."""
    with hold_port("127.0.0.1") as port:
        command = [sys.executable, "-m", "ddb", *SEPARATE_NODE.replace("/var/lib/app/", "").split(), f"--port={port}"]
        with subprocess.Popen(command, cwd=directory, env=environment()) as node:
            try:
                with ddb.connect(f"127.0.0.1:{port}") as db:
                    db.get("n")
                yield {"DDB_SERVER": f"127.0.0.1:{port}"}
            finally:
                node.kill()


def manage(project, *command, **variables):
    options = {"cwd": project, "env": environment(**PROJECT, **variables), "timeout": 60}
    return subprocess.run([sys.executable, *MANAGE, *command], capture_output=True, text=True, **options)


def test_following_the_advice_lets_other_commands_run_beside_runserver_and_keeps_the_data(project):
    with runserver(project, START_ONCE) as (_, port):
        assert wait(lambda: page(port), 60) == ["first", "1"]
        refused = manage(project, "migrate")
    assert refused.returncode == 1 and "Run the server separately, as in `ddb node --data-dir DIR`" in refused.stderr
    wait(lambda: is_unused(project / "ddb"), 60)

    enqueue = "import ddb; from django.contrib.auth.models import User; User.objects.create(pk=7, email='a@b.example')"
    enqueue += "; ddb.connect().queue('mail').put(7)"
    with separate_node(project) as variables, runserver(project, **variables) as (_, port):
        assert wait(lambda: page(port), 60) == ["first", "2"]
        for command in (["migrate"], ["shell", "-c", enqueue]):
            done = manage(project, *command, **variables)
            assert done.returncode == 0, done.stderr
        log, settings = project / "log", {**PROJECT, "PYTHONUNBUFFERED": "1"}
        with (
            ddb.connect(variables["DDB_SERVER"]) as db,
            log.open("w") as out,
            running(db, project, *MANAGE, "send_mail", variables=settings, stdout=out),
        ):
            wait(lambda: "To: a@b.example" in log.read_text(), 60)
        assert page(port) == ["first", "3"]


def is_unused(directory):
    with contextlib.suppress(ddb.StartupError), ddb.start_node(directory):
        return True
    return False


def test_gunicorn_upgrades_itself_beside_a_separate_node(tmp_path):
    (tmp_path / "app.py").write_text(f"import os, ddb\n{WSGI}")

    def pid_in(name):
        return int(wait(lambda: (tmp_path / name).exists() and (tmp_path / name).read_text(), 60))

    with (
        separate_node(tmp_path) as variables,
        ddb.connect(variables["DDB_SERVER"]) as db,
        hold_port("127.0.0.1") as port,
    ):
        options = ["--pid", "pid", "--bind", f"127.0.0.1:{port}"]
        # With `python -m`, gunicorn would restart itself as a file, whose directory hides standard modules.
        with running(db, tmp_path, str(Path(sys.executable).with_name("gunicorn")), *options, "app:app") as old:
            worker, count = wait(lambda: page(port), 60)
            old.send_signal(signal.SIGUSR2)
            assert pid_in("pid.2") != old.pid
            wait(lambda: db["imports"] == 2, 60)
            old.terminate()
            old.wait(60)
            new_worker, new_count = page(port)
            assert new_worker != worker and int(new_count) > int(count)


@pytest.mark.parametrize("preload", [False, True])
def test_gunicorn_keeps_its_node_as_a_daemon_and_through_a_reload(tmp_path, preload):
    (tmp_path / "gunicorn.conf.py").write_text("" if preload else HOOK)
    (tmp_path / "app.py").write_text(f"import os, ddb\n{START * preload}\n{WSGI}")
    with hold_port("127.0.0.1") as port:
        options = ["--daemon", "--pid", "pid", "--bind", f"127.0.0.1:{port}", *["--preload"] * preload]
        subprocess.run(
            [sys.executable, "-m", "gunicorn", *options, "app:app"], cwd=tmp_path, env=environment(), check=True
        )
        master = int(wait(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text(), 60))
        try:
            worker, count = wait(lambda: page(port), 60)
            os.kill(master, signal.SIGHUP)
            wait(lambda: gone(int(worker)), 60)
            assert int(wait(lambda: page(port), 60)[1]) > int(count)
        finally:
            os.kill(master, signal.SIGTERM)
            wait(lambda: gone(master), 60)
