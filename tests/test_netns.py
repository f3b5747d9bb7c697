"""A test's network namespace has no effect on the tests that follow it."""

import subprocess
import sys

import pytest

from tests.support.netns import Namespace, Unavailable
from tests.support.processes import REPOSITORY, environment
from tests.support.timeouts import HANG_S

FIRST_FORK_INSIDE = """
import socket
from tests.support import processes
from tests.support.netns import Namespace

with Namespace():
    processes.run("ddb.tools.cli.main", "--version")
with socket.create_server(("127.0.0.1", 0)) as listener:
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    processes.ddb(address, "get", "city", "--timeout", "5")
    listener.setblocking(False)
    listener.accept()[0].close()
"""


@pytest.mark.slow
def test_the_fork_server_stays_outside_even_if_it_is_first_used_inside():
    try:
        with Namespace():
            pass
    except Unavailable as error:
        pytest.skip(str(error))
    command = [sys.executable, "-c", FIRST_FORK_INSIDE]  # a new process, which has no fork server yet
    done = subprocess.run(command, cwd=REPOSITORY, env=environment(), capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
