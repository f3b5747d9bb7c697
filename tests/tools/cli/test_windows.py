"""On Windows the client and its commands work, and the rest says what it needs. Here, a Python lacks what Windows
lacks."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli.arguments import COMMANDS, UNIX_ONLY
from tests.support.processes import environment

LIKE_WINDOWS = """
import asyncio, os, runpy, select, signal, socket, subprocess, sys, tempfile  # which know real Windows by other means
for name in "fcntl resource termios tty pty pwd grp readline".split():
    sys.modules[name] = None
for module, names in (
    (signal, "SIGQUIT SIGHUP SIGKILL SIGSTOP SIGCONT SIGTSTP SIGUSR1 SIGUSR2 SIGPIPE SIGALRM SIGCHLD pthread_sigmask"),
    (os, "fork register_at_fork killpg getpgrp tcgetpgrp getuid geteuid fchmod fdatasync pread pwrite statvfs uname"),
    (os, "O_CLOEXEC O_DIRECTORY O_NONBLOCK O_NOFOLLOW posix_fadvise posix_fallocate"),
    (select, "poll epoll"),
    (socket, "AF_UNIX MSG_DONTWAIT"),
):
    for name in names.split():
        vars(module).pop(name, None)
del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__")
"""


def windows(directory: Path, *argv: str, script: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", LIKE_WINDOWS, *argv]
    return subprocess.run(command, cwd=directory, env=environment(), input=script, capture_output=True, text=True)


def test_the_help_lists_all_commands(tmp_path: Path) -> None:
    done = windows(tmp_path, "ddb", "--help")
    assert (done.returncode, done.stderr) == (0, "")
    assert all(f"\n  {name} " in done.stdout for name in COMMANDS)
    assert done.stdout.count("needs Linux, macOS or WSL") == len(UNIX_ONLY)


def test_data_commands_work_and_the_rest_report_that_they_need_unix(client: Client, tmp_path: Path) -> None:
    working = ["put k 🪟", "incr n", "export all", "import all --into copy/", "get copy/k", "lease list", "status"]
    script = "\n".join([*working, *UNIX_ONLY])
    done = windows(tmp_path, "ddb", "--server", client.servers[0], "--timeout", "30", "shell", script=script)
    assert done.returncode == 1 and "\n🪟\n" in done.stdout and "leader" in done.stdout, done.stderr
    last = done.stderr.splitlines()[-len(UNIX_ONLY) :]
    assert last == [f"ddb: `ddb {name}` needs Linux, macOS or WSL." for name in UNIX_ONLY]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["ddb.node", "ddb.registry", "ddb node"])
def test_node_and_registry_report_that_they_need_unix(tmp_path: Path, command: str) -> None:
    done = windows(tmp_path, *command.split())
    assert (done.returncode, done.stderr) == (1, "ddb: A node or a registry needs Linux, macOS or WSL.\n")
