"""The manual's Django worker, and its ways to embed a node in gunicorn and in Django's development server."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import textwrap
import urllib.request

import pytest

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
def runserver(project, start):
    (project / "settings.py").write_text(SETTINGS + start)
    with hold_port("127.0.0.1") as port:
        command = [sys.executable, *MANAGE, "runserver", f"127.0.0.1:{port}"]
        options = {"cwd": project, "env": environment(**PROJECT), "start_new_session": True}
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
    (condition,) = re.findall(r"settings.py, under `(.*?)`", EMBEDDING)
    with runserver(project, f"{condition} {START}") as (_, port):
        assert wait(lambda: page(port), 60) == ["first", "1"]

        def edited():  # again and again, because the reloader misses an edit before its first look
            (project / "urls.py").write_text(URLS.replace("first", "second"))
            return (answer := page(port))[:1] == ["second"] and int(answer[1])

        assert wait(edited, 60) > 1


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
