"""Runs the programs of docs/applications.md."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request

from tests.support.manual import blocks
from tests.support.processes import REPOSITORY, environment

PAGE = (REPOSITORY / "docs/applications.md").read_text(encoding="utf-8")
SHOP, *_ = (program for _, program in blocks(PAGE, "py"))

# A uvicorn worker that is being recycled closes its idle connections, including one that it has just accepted and not
# yet read. The tests send exactly one request per connection, so the worker can wait for that request instead.
#
# While that worker finishes its requests, it sends no heartbeats, so gunicorn may kill it after only 15 seconds. On a
# busy machine, the orders that pile up after an outage take longer. A request that hangs still times out in `ask`.
GUNICORN_CONFIG = """
from uvicorn.protocols.http.auto import AutoHTTPProtocol

AutoHTTPProtocol.shutdown = lambda connection: None
timeout = 0
"""


@contextlib.contextmanager
def running(db, directory, *arguments, variables=None, **options):
    """Run Python in a process group of its own, and kill that group at the end."""
    env = environment(**{"DDB_SERVER": db.servers[0], **(variables or {})})
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, cwd=directory, env=env, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextlib.contextmanager
def shop(db, directory, variables=None, program=SHOP, loading="--preload"):
    """Serve shop.py with the manual's command, but with the options `loading` in place of --preload.

    Yields a function that requests a path, or posts to it as a `user`. That returns the response's JSON, or else its
    status and Retry-After header.
    """
    (directory / "shop.py").write_text(program, encoding="utf-8")
    (directory / "gunicorn.conf.py").write_text(GUNICORN_CONFIG, encoding="utf-8")
    (command,) = re.findall(r"^    (gunicorn .*)", PAGE, re.MULTILINE)

    def ask(path, user=None, key=""):
        headers = {"X-User": user, "Idempotency-Key": key} if user else {}
        request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", b"" if user else None, headers)
        try:
            with urllib.request.urlopen(request, timeout=60) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.headers["Retry-After"]

    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        _, port = listener.getsockname()
        arguments = ("-m", *command.replace("--preload", loading).split(), "--bind", f"fd://{listener.fileno()}")
        with running(db, directory, *arguments, variables=variables, pass_fds=[listener.fileno()]):
            yield ask
