"""A server that a program has started (tools/local/child.py) ends with that program, and keeps its own log short.

The program names itself in a variable, and holds the other end of the server's standard input. It has ended when the
server has another parent, or when that input ends. Neither sign is enough alone: a program that replaces itself with
`exec` keeps its process id, and the forks of a program keep the pipe open.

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

PID: Final = "DDB_PARENT"  # the variable that holds the program's process id
POLL_S: Final = 0.2
LEAVE_S: Final = 10.0  # longer than all steps of cluster/departure.py
LOG_BYTES_MAX: Final = 8 << 20
LOG_BYTES_KEPT: Final = 1 << 20
STDIN: Final = 0
STDERR: Final = 2


def exists() -> bool:
    """Whether a program has started this server."""
    return bool(os.environ.get(PID))


def started_message(address: str, doing: str) -> str:
    """The line with which a server says that its start is over. Two may have been given one log by mistake, so
    the line names the process."""
    return f"process {os.getpid()} has started at {address} and {doing}"


def started_address(pid: int, log: bytes) -> str | None:
    """The address in the `started_message` of the process `pid`, if the log has that."""
    found = re.search(rb"process %d has started at (\S+) and " % pid, log)
    return found[1].decode() if found else None


def follow() -> None:
    """End this server with the program that has started it, if there is one."""
    if exists():
        signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the program's thread may have blocked SIGTERM
        threading.Thread(target=_watch, args=(os.environ[PID],), name="parent", daemon=True).start()


def _watch(pid: str) -> None:
    while str(os.getppid()) == pid and not select.select([STDIN], [], [], POLL_S)[0]:
        trim_log(STDERR, LOG_BYTES_MAX)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(LEAVE_S)
    os.kill(os.getpid(), signal.SIGKILL)


def trim_log(handle: int, bytes_max: int) -> None:
    """Keep only the last lines of a log that is longer than `bytes_max`. It is open for reading and appending."""
    with contextlib.suppress(OSError):  # a full disk is no reason to end
        size = os.fstat(handle).st_size
        if size > bytes_max:
            _, _, lines = os.pread(handle, bytes_max, size - LOG_BYTES_KEPT).partition(b"\n")
            os.ftruncate(handle, 0)
            os.write(handle, lines)
