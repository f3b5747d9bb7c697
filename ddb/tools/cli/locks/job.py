"""Runs the COMMAND of `ddb lock`, `ddb elect`, `ddb once` and `ddb queue work`.

Invariants:
- COMMAND starts only after its guard has said that it runs.
- If the lock may be lost, or this process is killed, COMMAND and all processes that it has started are killed
  (job_guard.py). That is not possible if COMMAND runs as another user, as with sudo.
- If this process receives one of the signals in PASSED_ON, COMMAND gets it too.
- After a signal to end, `run` returns only when no process of the job lives. Otherwise the child of a wrapper script
  would work on without the lock.

On a terminal, COMMAND stays in the foreground and gets Ctrl-C from the terminal itself. Otherwise it gets its own
process group.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from ddb.client.generated.locks.locks import Lock
from ddb.client.generated.queues.queues import Task
from ddb.client.job_endings import ENDING
from ddb.errors import DdbError
from ddb.process import own_code
from ddb.tools.cli import wrapping
from ddb.tools.cli.console import ERROR, complain
from ddb.tools.cli.locks.job_guard import MARK, READY, kill_job, living, own_group
from ddb.util.clock import now

NOT_EXECUTABLE, NOT_THERE, OF_SIGNAL = 126, 127, 128  # the exit codes that POSIX shells use
KILLED: Final = OF_SIGNAL + signal.SIGKILL
WHY_LOST: Final = (
    "Either another client released it, your rights were revoked, or it could not be renewed in time. "
    "A longer --ttl helps only with late renewals, such as during an outage."
)
FROM_THE_TERMINAL: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP)
PASSED_ON: Final = (*FROM_THE_TERMINAL, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
POLL_S: Final = 0.05  # how often to check that the lock is still held
LEFT_BEHIND_S: Final = 8.0  # processes that must end with COMMAND are killed this long after it
GUARD_START_S: Final = 60.0
_GUARD: Final = "import sys; exec(sys.stdin.buffer.read(int(sys.argv[2]))); main()"


class NoGuard(DdbError):
    """The guard did not start, so COMMAND was not run."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"The command was not run because its guard did not start ({sys.executable}: {reason}).")


class NotStarted(Exception):
    """The system can't run COMMAND. `code` is the exit code that a shell would give."""

    def __init__(self, program: str, reason: str | None, code: int) -> None:
        super().__init__(f"{program} can't be run: {reason}.")
        self.code = code


def run(words: Sequence[str], lock: Lock, on_signal: Callable[[int], object] = lambda number: None) -> int:
    """Run COMMAND while `lock` is held, and forward the signals in PASSED_ON. Returns its exit code, as a shell
    would. `on_signal` gets each such signal that this process receives. Raises NoGuard."""
    try:
        return Job(words, lock, on_signal).run({**os.environ, "DDB_LOCK": lock.name, "DDB_LOCK_KEY": lock.key})
    except NotStarted as error:
        complain(str(error))
        return error.code


class Job:
    """One run of COMMAND under a `lock`, for which the claim on a queue's item may stand."""

    def __init__(self, words: Sequence[str], lock: Lock | Task, on_signal: Callable[[int], object]) -> None:
        self._endings: set[int] = set()  # the signals in ENDING that have reached COMMAND
        self._words = words
        self._lock = lock
        self._on_signal = on_signal
        self._at_terminal = _is_at_terminal()
        self._pending: list[int] = []  # the signals to pass on
        self._pid = self._guard = self._group = 0
        self._members: set[int] = set()  # the processes that lived at the last look
        self._is_ours = True

    def run(self, env: Mapping[str, str], stdin: int | None = None, stderr: int | None = None) -> int:
        """Run COMMAND with this environment and these file descriptors, and return its exit code. Raises NoGuard or
        NotStarted."""
        sys.stdout.flush()
        with _catching(self._receive), _guard() as (self._guard, pipe):
            self._group = own_group() if self._at_terminal else 0
            if not self._may_start():  # after the guard's start, which takes a while
                return ERROR
            process = self._start(env, stdin, stderr, pipe)
            self._pid = process.pid
            while process.returncode is None:
                self._steer()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_S)
            code = process.returncode if process.returncode >= 0 else OF_SIGNAL - process.returncode
            if self._must_end_whole(code):
                self._end_the_rest()
            return code

    def _start(
        self, env: Mapping[str, str], stdin: int | None, stderr: int | None, pipe: int
    ) -> subprocess.Popen[bytes]:
        def tell_guard() -> None:  # runs in the child between fork and exec, so COMMAND never runs unguarded
            os.write(pipe, b"%d %d %d " % (os.getpid(), os.getsid(0), self._group))

        try:
            return wrapping.start(
                self._words,
                stdin=stdin,
                stderr=stderr,
                env={**env, "DDB_TOKEN": str(self._lock.token), MARK: str(self._guard)},
                process_group=None if self._at_terminal else 0,
                preexec_fn=tell_guard,
            )
        except OSError as error:
            code = NOT_THERE if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
            raise NotStarted(self._words[0], error.strerror, code) from None
        except UnicodeEncodeError as error:  # `ddb shell` reads UTF-8, but exec encodes with the locale
            reason = f"this locale can't encode {error.object[error.start]!r}"
            raise NotStarted(self._words[0], reason, NOT_EXECUTABLE) from None

    def _may_start(self) -> bool:
        return not self._lock.lost

    def _must_end_whole(self, code: int) -> bool:
        """Whether COMMAND, which has exited with `code`, may leave no process behind."""
        endings = self._endings | ENDING.intersection(self._pending)
        # A program that succeeds after SIGHUP has taken it as the order to reload.
        return bool(endings if code else endings - {signal.SIGHUP})

    def _has_got(self, number: int) -> bool:
        """Whether COMMAND has got the signal `number` together with this process."""
        return self._at_terminal and number in FROM_THE_TERMINAL

    def _receive(self, number: int) -> None:
        self._pending.append(number)
        self._on_signal(number)

    def _steer(self) -> None:
        """Pass the signals on, and kill the job if the lock may be lost."""
        if self._lock.lost:
            self._pending.append(signal.SIGKILL)
        while self._pending:
            number = self._pending.pop(0)
            if number in ENDING:
                self._endings.add(number)
                self._look()  # now, while the children of COMMAND still have their parent
            if number == signal.SIGKILL:
                for pid in (self._pid, *self._look()):
                    self._try(kill_job, pid, os.getsid(0), self._guard, self._group)
            elif not self._has_got(number):
                self._try(os.kill if self._at_terminal else os.killpg, self._pid, number)
            if number == signal.SIGTSTP:
                self._suspend()

    def _suspend(self) -> None:
        """Ctrl-Z suspends this process, too. It can't renew the lock meanwhile, so when it continues, it kills COMMAND
        if the lock may be lost."""
        caught = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        # Unlike SIGSTOP, SIGTSTP is ignored if there is no shell that could resume this process.
        signal.raise_signal(signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, caught)
        self._pending.append(signal.SIGKILL if self._lock.lost else signal.SIGCONT)

    def _end_the_rest(self) -> None:
        kill_at = now() + LEFT_BEHIND_S
        is_told = False
        if signal.SIGTERM in self._endings:  # it has missed the processes outside of COMMAND's own group
            for pid in self._look():
                with contextlib.suppress(OSError):
                    if os.getpgid(pid) != self._pid:
                        os.kill(pid, signal.SIGTERM)
        # Look twice, because a process may fork and exit while the list is read.
        while self._look() or self._look():
            if now() >= kill_at:
                if not is_told:
                    complain(
                        f"Killing child processes still running {LEFT_BEHIND_S:g} s after {self._words[0]} exited."
                    )
                is_told = True
                self._pending.append(signal.SIGKILL)
            self._steer()
            time.sleep(POLL_S)

    def _look(self) -> set[int]:
        with contextlib.suppress(OSError):  # /proc can't be listed
            self._members = living({self._pid, *self._members}, os.getsid(0), self._guard, self._group)
        return self._members

    def _try(self, send: Callable[..., None], *arguments: int) -> None:
        try:
            send(*arguments)
        except ProcessLookupError:
            pass
        except PermissionError:  # as with sudo
            if self._is_ours:
                complain(f"{self._words[0]} runs as another user, so ddb can't signal it. Waiting for it to exit.")
            self._is_ours = False


def _is_at_terminal() -> bool:
    # Even if standard input is a pipe, this process may be the foreground job of a terminal.
    with contextlib.suppress(OSError), open("/dev/tty", "rb") as terminal:
        if os.tcgetpgrp(terminal.fileno()) == os.getpgrp():
            return True
    return sys.stdin.isatty()


@contextlib.contextmanager
def _catching(receive: Callable[[int], None]) -> Iterator[None]:
    """Give the signals in PASSED_ON to `receive` during the `with` block."""
    before = {
        number: signal.signal(number, lambda number, frame: receive(number))
        for number in PASSED_ON
        if signal.getsignal(number) is not signal.SIG_IGN  # an ignored signal stays ignored, as nohup expects
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def _guard() -> Iterator[tuple[int, int]]:
    """Start the guard process (job_guard.py), wait until it runs, and yield its process id and the pipe to it.

    The guard has its own session, so signals for this process group don't reach it. If the `with` block ends normally,
    the guard is stopped. After an exception, the pipe closes and the guard kills COMMAND and its children.
    """
    module = kill_job.__module__
    source = own_code.keep().get_source(module).encode()
    command = [sys.executable, "-I", "-S", "-c", _GUARD, module, str(len(source))]  # `ps` shows the module's name
    try:
        guard = subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
    except OSError as error:
        raise NoGuard(str(error.strerror)) from None
    with guard:
        assert guard.stdin is not None and guard.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            guard.stdin.write(source)
        if not select.select([guard.stdout], [], [], GUARD_START_S)[0] or guard.stdout.read(len(READY)) != READY:
            guard.kill()
            raise NoGuard("no response")
        yield guard.pid, guard.stdin.fileno()
        guard.kill()
