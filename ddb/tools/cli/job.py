"""Runs the COMMAND of `ddb lock`, `ddb elect`, `ddb once` and `ddb queue work`.

Invariants:
- COMMAND starts only after its guard has said that it runs.
- If the lock may be lost, or this process is killed, COMMAND and all processes that it has started are killed
  (job_guard.py). That is not possible if COMMAND runs as another user, as with sudo.
- If this process receives one of the signals in PASSED_ON, COMMAND gets it too.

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
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from ddb.client.generated.locks import Lock
from ddb.client.generated.queues import Task
from ddb.errors import DdbError
from ddb.process import own_code
from ddb.tools.cli.console import ERROR, complain
from ddb.tools.cli.job_guard import MARK, READY, kill_job

NOT_EXECUTABLE, NOT_THERE, OF_SIGNAL = 126, 127, 128  # the exit codes that POSIX shells use
KILLED: Final = OF_SIGNAL + signal.SIGKILL
WHY_LOST: Final = "Somebody has freed it, or it could not be renewed in time. A longer --ttl outlasts a longer outage."
FROM_THE_TERMINAL: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP)
PASSED_ON: Final = (*FROM_THE_TERMINAL, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
POLL_S: Final = 0.05  # how often to check that the lock is still held
GUARD_START_S: Final = 60.0
_GUARD: Final = "import sys; exec(sys.stdin.buffer.read(int(sys.argv[2]))); main()"


class NoGuard(DdbError):
    """The guard did not start, so COMMAND was not run."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"The command was not run, because its guard did not start ({sys.executable}: {reason}).")


class NotStarted(Exception):
    """The system can't run COMMAND. `code` is the exit code that a shell would give."""

    def __init__(self, program: str, reason: str | None, code: int) -> None:
        super().__init__(f"{program} can't be run: {reason}.")
        self.code = code


def run(words: Sequence[str], lock: Lock, on_signal: Callable[[int], object] = lambda number: None) -> int:
    """Run COMMAND while `lock` is held, and forward the signals in PASSED_ON. Returns its exit code, as a shell
    would. `on_signal` gets each such signal that this process receives. Raises NoGuard."""
    try:
        return run_guarded(words, lock, {"DDB_LOCK": lock.name, "DDB_LOCK_KEY": lock.key}, on_signal)
    except NotStarted as error:
        complain(str(error))
        return error.code


def run_guarded(
    words: Sequence[str],
    lock: Lock | Task,
    variables: Mapping[str, str],
    on_signal: Callable[[int], object],
    stdin: int | None = None,
    stderr: int | None = None,
) -> int:
    """Like `run`, with these environment `variables` and file descriptors. The claim on a queue's item may stand for
    the lock. Raises NoGuard or NotStarted."""
    env = {**os.environ, **variables, "DDB_TOKEN": str(lock.token)}
    at_terminal = sys.stdin.isatty()
    # Even if standard input is a pipe, this process may be the foreground job of a terminal.
    with contextlib.suppress(OSError), open("/dev/tty", "rb") as terminal:
        at_terminal = at_terminal or os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    sys.stdout.flush()
    with _signals(on_signal) as received, _guard() as (guard, pipe):
        if lock.lost:  # while the guard started
            return ERROR

        def tell_guard() -> None:  # runs in the child between fork and exec, so COMMAND never runs unguarded
            os.write(pipe, b"%d %d" % (os.getpid(), os.getsid(0)))

        try:
            process = subprocess.Popen(
                words,
                stdin=stdin,
                stderr=stderr,
                env={**env, MARK: str(guard)},
                process_group=None if at_terminal else 0,
                preexec_fn=tell_guard,
            )
        except OSError as error:
            code = NOT_THERE if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
            raise NotStarted(words[0], error.strerror, code) from None
        except UnicodeEncodeError as error:  # `ddb shell` reads UTF-8, but exec encodes with the locale
            reason = f"this locale can't encode {error.object[error.start]!r}"
            raise NotStarted(words[0], reason, NOT_EXECUTABLE) from None
        is_ours = True
        while True:
            if lock.lost:
                received.append(signal.SIGKILL)
            while received:
                number = received.pop(0)
                try:
                    if number == signal.SIGKILL:
                        kill_job(process.pid, os.getsid(0), guard)
                    elif not (at_terminal and number in FROM_THE_TERMINAL):
                        (os.kill if at_terminal else os.killpg)(process.pid, number)
                except ProcessLookupError:
                    pass
                except PermissionError:  # as with sudo
                    if is_ours:
                        complain(f"{words[0]} runs as another user, so ddb can't signal it. Waiting for it to exit.")
                    is_ours = False
                # Ctrl-Z: suspend this process, too. It can't renew the lock meanwhile, so when it continues, it kills
                # COMMAND if the lock may be lost.
                if number == signal.SIGTSTP:
                    caught = signal.signal(number, signal.SIG_DFL)
                    # Unlike SIGSTOP, SIGTSTP is ignored if there is no shell that could resume this process.
                    signal.raise_signal(number)
                    signal.signal(number, caught)
                    received.append(signal.SIGKILL if lock.lost else signal.SIGCONT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                code = process.wait(POLL_S)
                return code if code >= 0 else OF_SIGNAL - code


@contextlib.contextmanager
def _signals(on_signal: Callable[[int], object]) -> Iterator[list[int]]:
    """Catch the signals in PASSED_ON during the `with` block, and append them to the list that this yields. So a signal
    that arrives before COMMAND has started is not lost."""
    received: list[int] = []

    def catch(number: int, frame: object) -> None:
        received.append(number)
        on_signal(number)

    before = {
        number: signal.signal(number, catch)
        for number in PASSED_ON
        if signal.getsignal(number) is not signal.SIG_IGN  # an ignored signal stays ignored, as nohup expects
    }
    try:
        yield received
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
            raise NoGuard("no answer")
        yield guard.pid, guard.stdin.fileno()
        guard.kill()
