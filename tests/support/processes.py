"""Servers and commands of ddb as processes that start in a moment.

They are forked from a process that has imported ddb already, because imports take most of a start. What has changed
around the tests since they began, like their limits, that process does not know. It imports this module last, and
freezes what it has, so that no collector of a child looks at that.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import inspect
import io
import itertools
import multiprocessing
import os
import runpy
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
from multiprocessing import connection
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, NoReturn

from ddb.process import parent

REPOSITORY = Path(__file__).resolve().parents[2]
BYTECODE = REPOSITORY / ".pytest_cache" / "bytecode"
STREAMS = (os.O_RDONLY, *[os.O_WRONLY | os.O_CREAT | os.O_APPEND] * 2)
TIMEOUT_S = 60.0
HAS_PROC = Path("/proc/self/stat").exists()
DDB = [sys.executable, "-m", "ddb"]

Stream = Path | connection.Connection  # the second carries a descriptor into the new process

_EXECUTE = inspect.signature(subprocess.Popen._execute_child)
_polling = threading.RLock()  # only one thread may read an exit code, and each start reads all that have come

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["tests.support.preloaded", __name__])
gc.freeze()


def environment(**extra: str) -> dict[str, str]:
    """The environment for a ddb process: this checkout first on the path, no DDB_… settings from outside.

    The processes share their bytecode, whatever the tests themselves do: compiling it takes half of a node's start.
    """
    clean = {name: value for name, value in os.environ.items() if not name.startswith("DDB_")}
    clean.pop("PYTHONDONTWRITEBYTECODE", None)
    ours = {"PYTHONPATH": str(REPOSITORY), "PYTHONPYCACHEPREFIX": str(BYTECODE), "PYTHONUNBUFFERED": "1"}
    variables = {**clean, **ours, "DDB_BALLAST": "1", **extra}
    clock = os.environ.get("DDB_TEST_CLOCK_FILE")  # the tests themselves run with a shifted clock
    return with_clock(variables, Path(clock)) if clock else variables


def with_clock(variables: dict[str, str], file: Path) -> dict[str, str]:
    """`variables` for a process whose clocks go as `file` says (skew/sitecustomize.py)."""
    path = f"{Path(__file__).with_name('skew')}{os.pathsep}{variables['PYTHONPATH']}"
    return {**variables, "PYTHONPATH": path, "DDB_TEST_CLOCK_FILE": str(file)}


def state(pid: int) -> str:
    """The kernel's letter for the process: R runs, S sleeps, Z has ended. It needs /proc."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def gone(pid: int) -> bool:
    """Whether the process has ended, even if its parent has not noticed yet. It needs /proc."""
    try:
        return state(pid) == "Z"
    except OSError:
        return True


def ps(*options: object) -> str:
    """The output of `ps`, with lines of any length. Skips the test on a system without it."""
    if shutil.which("ps") is None:
        import pytest  # imported here, so that the forked servers don't carry it

        pytest.skip("ps is not installed")
    return subprocess.run(["ps", "-ww", *map(str, options)], capture_output=True, text=True, errors="replace").stdout


def servers_of(pid: int) -> dict[str, int]:
    """The process ids of the servers that the process `pid` has started, by the names of their logs. Skips the test on
    a system without /proc, like macOS."""
    if not HAS_PROC:
        import pytest  # imported here, so that the forked servers don't carry it

        pytest.skip("this system has no /proc")
    found = {}
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            for child in children.read_text().split():
                with contextlib.suppress(OSError):
                    log = Path(f"/proc/{child}/fd/1").readlink()
                    if log.suffix == ".out":
                        found[log.stem] = int(child)
    return found


def _run_module(command: list[str], directory: Path, variables: dict[str, str]) -> NoReturn:
    """Go on as `python -m COMMAND`."""
    module, *arguments = command
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(variables)
    tempfile.tempdir = None
    if module.startswith(("ddb.", "tests.")):  # runpy would load them a second time
        sys.exit(importlib.import_module(module).main(arguments))
    sys.argv = command
    runpy.run_module(module, run_name="__main__", alter_sys=True)
    sys.exit()


class Fork(_context.Process):
    """What `python -m COMMAND` does, in a session of its own. `streams` are its standard input, output and errors. It
    has the methods of `subprocess.Popen` that `Child` needs."""

    def __init__(
        self, command: list[str], directory: Path, streams: tuple[Stream, ...], variables: dict[str, str]
    ) -> None:
        super().__init__(daemon=True)
        self._work = command, directory, streams, variables
        with _polling:
            self.start()

    def run(self) -> None:
        """In the new process."""
        command, directory, streams, variables = self._work
        os.setsid()
        self.daemon = False  # or it could not use multiprocessing itself
        for number, (stream, flags) in enumerate(zip(streams, STREAMS)):
            os.dup2(os.open(stream, flags, 0o600) if isinstance(stream, Path) else stream.fileno(), number)
        sys.stdin = os.fdopen(0, encoding="utf-8")  # until now, it was nothing
        is_buffered = not variables.get("PYTHONUNBUFFERED")
        output = os.fdopen(1, "wb", -1 if is_buffered else 0, closefd=False)
        sys.stdout = sys.__stdout__ = io.TextIOWrapper(output, "utf-8", write_through=not is_buffered)
        sys.stderr = os.fdopen(2, "w", 1, "utf-8", "backslashreplace", closefd=False)
        if parent.PID in variables:  # the server still ends with its standard input
            variables[parent.PID] = str(os.getppid())
        subprocess.Popen = _ForkingServers
        _run_module(command, directory, variables)

    def poll(self, timeout_s: float | None = 0.0) -> int | None:
        """The exit code, or None if the process does not end within `timeout_s`."""
        if timeout_s != 0:
            connection.wait([self.sentinel], timeout_s)
        with _polling:
            return self.exitcode

    def send_signal(self, number: int) -> None:
        # The fork server reaps the process, so it may be gone before this process hears of that.
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)


class Forked(subprocess.Popen):
    """A `Popen` of `[sys.executable, "-m", MODULE, …]` that is a `Fork`. It heeds the streams, `cwd` and `env`, which is
    `environment()` unless it is given. Of the variables that Python reads when it starts, only PYTHONUNBUFFERED counts."""

    def _execute_child(self, *arguments: Any) -> None:
        given = _EXECUTE.bind(self, *arguments).arguments
        command = [str(word) for word in self.args[self.args.index("-m") + 1 :]]
        with contextlib.ExitStack() as stack:
            streams = tuple(stack.enter_context(connection.Connection(os.dup(one))) for one in _streams_in(given))
            self._fork = Fork(command, Path(given["cwd"] or ".").resolve(), streams, given["env"] or environment())
        self.pid = self._fork.pid
        _close_other_ends(self, given)

    def poll(self) -> int | None:
        self.returncode = self._fork.poll()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        self.returncode = self._fork.poll(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode


class _ForkingServers(subprocess.Popen):
    """The `Popen` in a `Fork`, such as `ddb up`: its servers are forks of itself, and so its real children."""

    def _execute_child(self, *arguments: Any) -> None:
        command = self.args[self.args.index("-m") + 1 :] if self.args[0] == sys.executable and "-m" in self.args else []
        # Another thread may hold a lock, which the fork would then wait for.
        if command[:1] not in (["ddb"], ["ddb.node"], ["ddb.registry"]) or threading.active_count() > 1:
            super()._execute_child(*arguments)
            return
        given = _EXECUTE.bind(self, *arguments).arguments
        sys.stdout.flush()
        sys.stderr.flush()
        gc.collect()  # or the server would later close descriptors whose numbers it has used again
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        self.pid = os.fork()
        if self.pid == 0:
            _become_server(command, given)
        self._child_created = True
        _close_other_ends(self, given)
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _become_server(command: list[str], given: dict[str, Any]) -> NoReturn:
    """Drop what `exec` would drop, and run `command`. Never returns into the code of the parent."""
    try:
        if given["start_new_session"]:
            os.setsid()
        elif given["process_group"] == 0:
            os.setpgid(0, 0)
        for number, descriptor in enumerate(_streams_in(given)):
            os.dup2(descriptor, number)
        kept = [2, *sorted(given["pass_fds"]), os.sysconf("SC_OPEN_MAX")]
        for low, high in itertools.pairwise(kept):
            os.closerange(low + 1, high)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        _run_module(command, given["cwd"] or Path(), given["env"] or dict(os.environ))
    except SystemExit as ended:
        os._exit(ended.code or 0)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def _streams_in(given: dict[str, Any]) -> list[int]:
    """The descriptors that `Popen` has chosen for the three streams of the new process."""
    ends = given["p2cread"], given["c2pwrite"], given["errwrite"]
    return [number if end == -1 else end for number, end in enumerate(ends)]


def _close_other_ends(process: subprocess.Popen, given: dict[str, Any]) -> None:
    process._close_pipe_fds(
        *(given[end] for end in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"))
    )


def run(*command: object, stdin: bytes = b"", cwd: Path | None = None, **variables: str) -> CompletedProcess[bytes]:
    """Run `python -m COMMAND` to its end."""
    argv = [str(word) for word in command]
    with tempfile.TemporaryDirectory() as directory:
        streams = stdin_path, out, err = Path(directory, "in"), Path(directory, "out"), Path(directory, "err")
        stdin_path.write_bytes(stdin)
        process = Fork(argv, cwd or Path(directory), streams, environment(**variables))
        if process.poll(TIMEOUT_S) is None:
            process.kill()
            process.poll(None)
            raise AssertionError(f"{argv} does not end: {err.read_text()}")
        return CompletedProcess(argv, process.exitcode, out.read_bytes(), err.read_bytes())


def ddb(server: str, *argv: str, **options: Any) -> CompletedProcess[str]:
    """Run a command line that asks `server`. `options` are those of `run`."""
    done = run("ddb.tools.cli.main", "--server", server, *argv, **options)
    return CompletedProcess(done.args, done.returncode, done.stdout.decode(), done.stderr.decode())
