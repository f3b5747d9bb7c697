"""A server that a program has started (local/child.py) ends with that program, and keeps its own log short.

The program puts its process id in an environment variable, and holds the other end of the server's standard input. The
program counts as ended when the server's parent process changes, or when that input closes. Neither sign is enough
alone: a program that replaces itself with `exec` keeps its process id, and the forks of a program keep the pipe open.

Invariants:
- Once the program has ended, the server leaves as on SIGTERM. After LEAVE_S, it kills itself.
- A log that grows beyond LOG_BYTES_MAX is cut to its last LOG_BYTES_KEPT.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import threading
import time
from typing import Final

from ddb.protocol.phrases import STARTED

PID: Final = "DDB_PARENT"  # the environment variable that holds the program's process id
POLL_S: Final = 0.2
# The server kills itself if it still runs this long after its parent has ended. A graceful shutdown always takes less
# (cluster/departure.py).
LEAVE_S: Final = 10.0
LOG_BYTES_MAX: Final = 8 << 20
LOG_BYTES_KEPT: Final = 1 << 20
STDIN: Final = 0
STDERR: Final = 2


def exists() -> bool:
    """Whether this server was started by a program through ddb, as with `ddb.start_node`, and must end with it."""
    return bool(os.environ.get(PID))


def started_message(address: str, doing: str) -> str:
    """The log line with which a server tells its parent that it is ready. It names the process, because two servers may
    have been given the same log file by mistake."""
    return STARTED % (os.getpid(), address) + doing


def started_address(pid: int, log: bytes) -> str | None:
    """The address in the `started_message` of the process `pid`, or None if `log` does not have that line yet."""
    found = re.search((STARTED % (pid, r"(\S+)")).encode(), log)
    return found[1].decode() if found else None


def follow() -> None:
    """If a program has started this server, start a thread that ends the server when that program ends."""
    if exists():
        # A child inherits blocked signals, and the thread that started this server may have blocked SIGTERM.
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        threading.Thread(target=_watch, args=(os.environ[PID],), name="parent", daemon=True).start()


def _watch(pid: str) -> None:
    while str(os.getppid()) == pid and not select.select([STDIN], [], [], POLL_S)[0]:
        trim_log(STDERR, LOG_BYTES_MAX)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(LEAVE_S)
    os.kill(os.getpid(), signal.SIGKILL)


def trim_log(handle: int, bytes_max: int) -> None:
    """If the log file is longer than `bytes_max`, cut it to its last lines. `handle` must be open for reading and
    appending."""
    with contextlib.suppress(OSError):  # an error such as a full disk must not end the caller
        size = os.fstat(handle).st_size
        if size > bytes_max:
            _, _, lines = os.pread(handle, bytes_max, size - LOG_BYTES_KEPT).partition(b"\n")
            os.ftruncate(handle, 0)
            os.write(handle, lines)
