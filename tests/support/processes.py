"""Starts ddb servers and commands quickly, by using a fork server.

Imports account for most of the startup time, so each process is forked from one that has already imported ddb. The fork
server doesn't see later changes to the test process, such as new resource limits. It imports this module last and calls
`gc.freeze`, so that the children's garbage collectors skip the preloaded objects.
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

Stream = Path | connection.Connection  # a Connection passes a file descriptor to the new process

_EXECUTE = inspect.signature(subprocess.Popen._execute_child)
# Only one thread may read a process's exit code, and starting a process reads all pending exit codes.
_polling = threading.RLock()

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["tests.support.preloaded", __name__])
gc.freeze()


def environment(**extra: str) -> dict[str, str]:
    """Return the environment for a ddb process, with this checkout first on the path and no inherited DDB_… settings.

    The processes always share a bytecode cache, even if the tests run without one, because compiling accounts for half
    of a node's startup time.
    """
    clean = {name: value for name, value in os.environ.items() if not name.startswith("DDB_")}
    clean.pop("PYTHONDONTWRITEBYTECODE", None)
    ours = {"PYTHONPATH": str(REPOSITORY), "PYTHONPYCACHEPREFIX": str(BYTECODE), "PYTHONUNBUFFERED": "1"}
    variables = {**clean, **ours, "DDB_BALLAST": "1", **extra}
    clock = os.environ.get("DDB_TEST_CLOCK_FILE")  # set if the tests themselves run with a skewed clock
    return with_clock(variables, Path(clock)) if clock else variables


def with_clock(variables: dict[str, str], file: Path) -> dict[str, str]:
    """Return `variables`, extended so that `file` controls the process's clocks (see skew/sitecustomize.py)."""
    path = f"{Path(__file__).with_name('skew')}{os.pathsep}{variables['PYTHONPATH']}"
    return {**variables, "PYTHONPATH": path, "DDB_TEST_CLOCK_FILE": str(file)}


def state(pid: int) -> str:
    """Return the kernel's state letter for the process: R (running), S (sleeping) or Z (exited). Requires /proc."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def gone(pid: int) -> bool:
    """Return whether the process has exited, even if its parent hasn't reaped it yet. Requires /proc."""
    try:
        return state(pid) == "Z"
    except OSError:
        return True


def ps(*options: object) -> str:
    """Run `ps` and return its output, without truncating long lines. Skips the test if `ps` isn't installed."""
    if shutil.which("ps") is None:
        import pytest  # imported here so that the forked servers don't load pytest

        pytest.skip("ps is not installed")
    return subprocess.run(["ps", "-ww", *map(str, options)], capture_output=True, text=True, errors="replace").stdout


def servers_of(pid: int) -> dict[str, int]:
    """Return the process ids of the servers started by process `pid`, keyed by the names of their log files.

    Skips the test on systems without /proc, such as macOS.
    """
    if not HAS_PROC:
        import pytest  # imported here so that the forked servers don't load pytest

        pytest.skip("this system has no /proc")
    found = {}
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread has exited in the meantime
            for child in children.read_text().split():
                with contextlib.suppress(OSError):
                    log = Path(f"/proc/{child}/fd/1").readlink()
                    if log.suffix == ".out":
                        found[log.stem] = int(child)
    return found


def _run_module(command: list[str], directory: Path, variables: dict[str, str]) -> NoReturn:
    """Run the equivalent of `python -m COMMAND` in the current process, then exit."""
    module, *arguments = command
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(variables)
    tempfile.tempdir = None
    if module.startswith(("ddb.", "tests.")):  # runpy would load these modules a second time
        sys.exit(importlib.import_module(module).main(arguments))
    sys.argv = command
    runpy.run_module(module, run_name="__main__", alter_sys=True)
    sys.exit()


class Fork(_context.Process):
    """A forked process that runs the equivalent of `python -m COMMAND` in a new session.

    `streams` are its stdin, stdout and stderr. The class implements the `subprocess.Popen` methods that `Child` uses.
    """

    def __init__(
        self, command: list[str], directory: Path, streams: tuple[Stream, ...], variables: dict[str, str]
    ) -> None:
        super().__init__(daemon=True)
        self._work = command, directory, streams, variables
        with _polling:
            self.start()

    def run(self) -> None:
        """Set up the standard streams and run the command. This method is called in the new process."""
        command, directory, streams, variables = self._work
        os.setsid()
        self.daemon = False  # daemon processes aren't allowed to use multiprocessing themselves
        for number, (stream, flags) in enumerate(zip(streams, STREAMS)):
            os.dup2(os.open(stream, flags, 0o600) if isinstance(stream, Path) else stream.fileno(), number)
        sys.stdin = os.fdopen(0, encoding="utf-8")  # multiprocessing had redirected sys.stdin to /dev/null
        is_buffered = not variables.get("PYTHONUNBUFFERED")
        output = os.fdopen(1, "wb", -1 if is_buffered else 0, closefd=False)
        sys.stdout = sys.__stdout__ = io.TextIOWrapper(output, "utf-8", write_through=not is_buffered)
        sys.stderr = os.fdopen(2, "w", 1, "utf-8", "backslashreplace", closefd=False)
        if parent.PID in variables:  # the fork server is the parent now; the server still exits when its stdin closes
            variables[parent.PID] = str(os.getppid())
        subprocess.Popen = _ForkingServers
        _run_module(command, directory, variables)

    def poll(self, timeout_s: float | None = 0.0) -> int | None:
        """Return the exit code, or None if the process doesn't exit within `timeout_s`."""
        if timeout_s != 0:
            connection.wait([self.sentinel], timeout_s)
        with _polling:
            return self.exitcode

    def send_signal(self, number: int) -> None:
        # The fork server reaps the process, so it may already be gone before we are notified.
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)


class Forked(subprocess.Popen):
    """A `Popen` for `[sys.executable, "-m", MODULE, …]` that starts the process as a `Fork`.

    It supports the stream arguments, `cwd`, and `env`, which defaults to `environment()`. Of the variables that Python
    reads at startup, only PYTHONUNBUFFERED has an effect.
    """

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
    """Replaces `Popen` inside a `Fork`, such as one that runs `ddb up`.

    It starts ddb servers by forking the current process, so that they are real children of that process.
    """

    def _execute_child(self, *arguments: Any) -> None:
        command = self.args[self.args.index("-m") + 1 :] if self.args[0] == sys.executable and "-m" in self.args else []
        # Don't fork if there are other threads: one of them might hold a lock, and the child would deadlock on it.
        if command[:1] not in (["ddb"], ["ddb.node"], ["ddb.registry"]) or threading.active_count() > 1:
            super()._execute_child(*arguments)
            return
        given = _EXECUTE.bind(self, *arguments).arguments
        sys.stdout.flush()
        sys.stderr.flush()
        # Collect garbage before forking. If the server collected it later, finalizers could close file descriptors
        # whose numbers the server had reused.
        gc.collect()
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        self.pid = os.fork()
        if self.pid == 0:
            _become_server(command, given)
        self._child_created = True
        _close_other_ends(self, given)
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _become_server(command: list[str], given: dict[str, Any]) -> NoReturn:
    """Reset the process state that `exec` would reset, then run `command`. Never returns to the parent's code."""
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
    """Return the file descriptors that `Popen` chose for the new process's stdin, stdout and stderr."""
    ends = given["p2cread"], given["c2pwrite"], given["errwrite"]
    return [number if end == -1 else end for number, end in enumerate(ends)]


def _close_other_ends(process: subprocess.Popen, given: dict[str, Any]) -> None:
    process._close_pipe_fds(
        *(given[end] for end in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"))
    )


def run(
    *command: object, stdin: bytes = b"", cwd: Path | None = None, timeout_s: float = TIMEOUT_S, **variables: str
) -> CompletedProcess[bytes]:
    """Run `python -m COMMAND` to completion."""
    argv = [str(word) for word in command]
    with tempfile.TemporaryDirectory() as directory:
        streams = stdin_path, out, err = Path(directory, "in"), Path(directory, "out"), Path(directory, "err")
        stdin_path.write_bytes(stdin)
        process = Fork(argv, cwd or Path(directory), streams, environment(**variables))
        if process.poll(timeout_s) is None:
            process.kill()
            process.poll(None)
            printed = (out.read_bytes() + err.read_bytes()).decode(errors="replace")
            raise AssertionError(f"{argv} does not end. It has printed:\n{printed}")
        return CompletedProcess(argv, process.exitcode, out.read_bytes(), err.read_bytes())


def ddb(server: str, *argv: str, **options: Any) -> CompletedProcess[str]:
    """Run a ddb command against `server`. `options` are passed to `run`."""
    done = run("ddb.tools.cli.main", "--server", server, *argv, **options)
    return CompletedProcess(done.args, done.returncode, done.stdout.decode(), done.stderr.decode())
