"""One server as a child process: a registry or a node, with its own log.

`ddb.start_node`, `ddb.testing`, `ddb up`, `ddb verify` and the tests of ddb all run their servers with this class.

Invariants:
- A child ends with the process that has started it, whichever thread did that (process/parent.py).
- A child has a process group of its own, so Ctrl-C reaches only its parent.
- A child stays in its parent's session. So if the parent dies, the child's process group is orphaned, and the kernel
  sends SIGCONT to a stopped child (POSIX, `_exit`), which can then exit. This fails only in a container whose first
  process is in the same session.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import sysconfig
import weakref
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

from ddb.errors import StartupError
from ddb.process import own_code, parent
from ddb.protocol.phrases import LISTENING_ON
from ddb.tracing.faults import FILE as FAULTS_VARIABLE
from ddb.util import real_time as time

FAULTS: Final = "faults"
"""The name of the file, next to the logs, to which nodes append the faults that a user requests on the dashboard."""
LISTENING: Final = re.compile(LISTENING_ON.encode() + rb" (\S+:\d+)\D")
TAIL_LINES: Final = 10
POLL_S: Final = 0.01
STOP_TIMEOUT_S: Final = parent.LEAVE_S
SIGNAL_TIMEOUT_S: Final = 10.0  # even SIGKILL and SIGSTOP take long if the process is waiting for its disk

_MESSAGE: Final = re.compile(
    r"^(?:[\d-]{10} [\d:,]{12} ([A-Z]+) )?(\S.*(?:\n[ \t].*|\n(?!Traceback)[A-Z].*:$)*)", re.MULTILINE
)


def server_command(module: str, *flags: str) -> list[str]:
    """The command that runs `ddb.node` or `ddb.registry`."""
    return [sys.executable, "-P", "-m", module, *flags]  # -P: nothing is imported from the current directory


@dataclass(slots=True)
class Child:
    """One server process, which can be started, frozen, stopped and restarted. Signals are ignored while it is down."""

    name: str
    command: list[str]
    log: Path
    join: str = field(default="", repr=False)  # the join code, in a secured cluster
    process: subprocess.Popen[bytes] = field(init=False, repr=False, compare=False)  # the most recently started process
    address: str = ""
    log_start: int = 0  # the byte offset in the log at which the output of the latest process begins
    faults: Path | None = None  # if set, a node appends requested faults to this file (tracing/faults.py)
    cwd: Path | None = None
    inherited: tuple[int, ...] = ()  # descriptors that the server keeps open until it ends
    is_log_temporary: bool = False  # if so, errors quote the log instead of naming it

    # --- start --------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the process, or restart it with the same data and address. Does not wait until it is ready."""
        # Only the owner may read the log, because the registry writes a join code to it.
        log = os.open(self.log, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            parent.trim_log(log, parent.LOG_BYTES_KEPT)
            self.log_start = os.fstat(log).st_size
            self.process = self._create_process(log)
        finally:
            os.close(log)

    def _create_process(self, log: int) -> subprocess.Popen[bytes]:
        variables = {**self._environment(), parent.PID: str(os.getpid())}
        if self.join:
            variables["DDB_JOIN"] = self.join  # not a flag, because other users can see a command line
        if self.faults:
            variables[FAULTS_VARIABLE] = str(self.faults)
        stdin, held = os.pipe()  # the server exits when its input ends, so at the latest when this process dies
        try:
            process = subprocess.Popen(
                self.command,
                stdin=stdin,
                stdout=log,
                stderr=log,
                cwd=self.cwd,
                env=variables,
                process_group=0,
                pass_fds=self.inherited,
            )
        except BaseException:  # Ctrl-C may come after the fork, and closing the pipe makes that server exit
            os.close(held)
            raise
        finally:
            os.close(stdin)
        weakref.finalize(process, os.close, held).atexit = False
        return process

    def _environment(self) -> dict[str, str]:
        """The server's environment. PYTHONPATH includes this copy of ddb, so that it also works without being
        installed."""
        # Drop the DDB_… variables, because the server would read them as options that the caller did not ask for.
        clean = {name: value for name, value in os.environ.items() if not name.startswith("DDB_")}
        given = filter(None, clean.get("PYTHONPATH", "").split(os.pathsep))
        # Leave out the paths that have a ddb package, so that the server can't import another version.
        own = [one for one in given if os.path.abspath(one) != own_code.ROOT and not PathFinder.find_spec("ddb", [one])]
        # The standard library goes first, so that a file next to the ddb package can't shadow a standard module.
        standard = sysconfig.get_path("stdlib")
        path = [*own, standard, os.path.join(standard, "lib-dynload"), own_code.keep().import_path()]
        return {**clean, "PYTHONPATH": os.pathsep.join(path), "PYTHONUNBUFFERED": "1"}

    def wait_listening(self, timeout_s: float) -> None:
        """Wait until the server logs that it is listening, and store its `address`. A restart reuses that port.

        Raises StartupError if the server exits first, or after `timeout_s`. After a timeout, it is still running.
        """
        deadline = time.monotonic() + timeout_s
        while not (found := LISTENING.search(self.output())):
            if not self.running or time.monotonic() >= deadline:
                raise self.failure("did not start in time" if self.running else "did not start")
            time.sleep(POLL_S)
        self.address = found[1].decode()
        if "--port" in self.command:
            self.command[self.command.index("--port") + 1] = self.address.rpartition(":")[2]

    # --- state --------------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        """Whether the process has started and not ended. A frozen one is running."""
        return hasattr(self, "process") and self.process.poll() is None

    @property
    def pid(self) -> int:
        """The id of the most recently started process."""
        return self.process.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code of the most recently started process, or the negative number of the signal that ended it. None
        while it runs."""
        return self.process.poll()

    def output(self) -> bytes:
        """The output of the process since it was last started."""
        with contextlib.suppress(FileNotFoundError), self.log.open("rb") as log:
            log.seek(self.log_start)
            return log.read()
        return b""

    def last_message(self) -> str:
        """The last message in the log that is not at level INFO, or else the last one of all, with its continuation
        lines. Those are indented, or end with a colon because a command follows."""
        found = _MESSAGE.findall(self.output().decode(errors="replace"))
        messages = [text for level, text in found if level != "INFO"] or [text for _, text in found]
        return str(messages[-1]) if messages else "it logged nothing"

    def log_tail(self) -> str:
        """The last lines of the log under a heading, for an error that may outlive the file."""
        lines = self.output().decode(errors="replace").splitlines()[-TAIL_LINES:]
        return "\n  ".join([f"Last lines of {self.name}'s log:", *(lines or ["(empty)"])])

    def failure(self, what: str) -> StartupError:
        """An error that says `what` happened, like "did not start", followed by the server's last message."""
        log = f"\n{self.log_tail()}" if self.is_log_temporary else f" (its log: {self.log})"
        return StartupError(f"{self.name} {what}: {self.last_message()}{log}")

    # --- signals ------------------------------------------------------------------------------------------------

    def send_signal(self, number: int) -> None:
        """Send a signal, and return at once."""
        if self.running:
            self.process.send_signal(number)

    def freeze(self) -> None:
        """Stop the process with SIGSTOP. Its connections stay open, and it answers nothing."""
        self.send_signal(signal.SIGSTOP)
        # Wait until the process has really stopped. If this program dies, the kernel resumes only those children that
        # are stopped by then.
        deadline = time.monotonic() + SIGNAL_TIMEOUT_S
        with contextlib.suppress(ChildProcessError):
            while self.running and time.monotonic() < deadline:
                if os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT):
                    return
                time.sleep(POLL_S / 10)

    def resume(self) -> None:
        """Undo `freeze` with SIGCONT."""
        self.send_signal(signal.SIGCONT)

    def terminate(self) -> None:
        """Send SIGTERM, so that the server shuts down gracefully even if it is frozen. Returns at once."""
        self.send_signal(signal.SIGTERM)
        self.resume()

    def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the process to end. Returns whether it has."""
        deadline = time.monotonic() + timeout_s
        while self.running and time.monotonic() < deadline:
            time.sleep(POLL_S / 5)
        return not self.running

    def kill(self) -> None:
        """End the process with SIGKILL, and wait until it is gone. That loses no acknowledged write."""
        self.send_signal(signal.SIGKILL)
        self.wait(SIGNAL_TIMEOUT_S)

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Shut the server down gracefully, and wait. Kill it after `timeout_s`, or if the wait is interrupted."""
        try:
            self.terminate()
            self.wait(timeout_s)
        finally:
            self.kill()
