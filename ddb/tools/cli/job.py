"""Runs the COMMAND of `ddb lock` and `ddb elect`.

Invariants:
- If the lock may be lost, or this process is killed, COMMAND is killed with all that it has started (job_guard.py). ddb
  can't do that if COMMAND is another user's, as with sudo.
- COMMAND gets all signals that this process gets.

On a terminal, COMMAND stays in the foreground and gets Ctrl-C from the terminal itself. Otherwise it gets its own
process group.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from ddb.client.generated.locks import Lock
from ddb.tools.cli.console import complain
from ddb.tools.cli.job_guard import MARK, kill_job

NOT_EXECUTABLE, NOT_THERE, OF_SIGNAL = 126, 127, 128  # as POSIX shells have it
KILLED: Final = OF_SIGNAL + signal.SIGKILL
FROM_THE_TERMINAL: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP)
PASSED_ON: Final = (*FROM_THE_TERMINAL, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
LOOK_S: Final = 0.05  # whether the lock is still held
_GUARD: Final = "import sys; sys.path.append(sys.argv[1]); from ddb.tools.cli.job_guard import main; main()"


def run(words: Sequence[str], lock: Lock) -> int:
    """Run COMMAND while `lock` is held, and pass on all signals. Returns its exit code, as a shell would."""
    env = {**os.environ, "DDB_LOCK": lock.name, "DDB_TOKEN": str(lock.token), "DDB_LOCK_KEY": lock.key}
    at_terminal = sys.stdin.isatty()
    with contextlib.suppress(OSError), open("/dev/tty", "rb") as terminal:  # also behind a pipe
        at_terminal = at_terminal or os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    sys.stdout.flush()
    with _signals() as came, _guard() as (guard, pipe):

        def tell_guard() -> None:  # between fork and exec, so that COMMAND never runs unguarded
            os.write(pipe, b"%d %d" % (os.getpid(), os.getsid(0)))

        try:
            process = subprocess.Popen(
                words, env={**env, MARK: str(guard)}, process_group=None if at_terminal else 0, preexec_fn=tell_guard
            )
        except OSError as error:
            complain(f"{words[0]} can't be run: {error.strerror}.")
            return NOT_THERE if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        except UnicodeEncodeError as error:  # typed into the shell, which is UTF-8 whatever the locale says
            complain(f"{words[0]} can't be run: this locale can't encode {error.object[error.start]!r}.")
            return NOT_EXECUTABLE
        is_ours = True
        while True:
            if lock.lost:
                came.append(signal.SIGKILL)
            while came:
                number = came.pop(0)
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
                if number == signal.SIGTSTP:  # a stopped ddb can't keep the lock
                    caught = signal.signal(number, signal.SIG_DFL)
                    signal.raise_signal(number)  # unlike SIGSTOP, it does nothing where no shell could continue ddb
                    signal.signal(number, caught)
                    came.append(signal.SIGKILL if lock.lost else signal.SIGCONT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                code = process.wait(LOOK_S)
                return code if code >= 0 else OF_SIGNAL - code


@contextlib.contextmanager
def _signals() -> Iterator[list[int]]:
    """Within it, the signals to pass on gather in a list, also those that come before COMMAND has started."""
    came: list[int] = []
    before = {
        number: signal.signal(number, lambda number, frame: came.append(number))
        for number in PASSED_ON
        if signal.getsignal(number) is not signal.SIG_IGN  # as with nohup
    }
    try:
        yield came
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def _guard() -> Iterator[tuple[int, int]]:
    """Start the guard, and yield its process id and the pipe to it. It has a session of its own, so signals for this
    process group don't reach it. Unless the block ends with an exception, the guard ends without killing anything."""
    theirs, ours = os.pipe()
    with open(theirs, "rb"), open(ours, "wb") as pipe:
        command = [sys.executable, "-I", "-S", "-c", _GUARD, str(Path(__file__).resolve().parents[3])]
        with subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, start_new_session=True) as guard, pipe:
            yield guard.pid, ours
            guard.kill()
