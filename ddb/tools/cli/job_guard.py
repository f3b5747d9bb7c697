"""The guard of a job: a small process that kills the COMMAND of `ddb lock` if ddb itself is killed.

ddb holds a pipe to the guard open, and the kernel closes it however ddb ends. That works on Linux and macOS alike, and
reaches further than Linux's PR_SET_PDEATHSIG, which leaves the children of COMMAND running.

A job is COMMAND, and every process whose parent or whose group leader belongs to the job. Linux also shows by MARK
which orphans in its session are the job's. A daemon, which has left both its parent and its session, is no part of the
job.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator

MARK = "DDB_GUARD"
"""The variable in the environment of a job that has the process id of its guard."""


def main() -> None:
    """Read the id and the session of COMMAND from standard input, and kill the job when the input ends."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):  # a job may ignore them, and need SIGKILL later
        signal.signal(number, signal.SIG_IGN)
    if told := sys.stdin.buffer.read():
        pid, session = map(int, told.split())
        with contextlib.suppress(OSError):
            kill_job(pid, session, os.getpid())


def kill_job(pid: int, session: int, guard: int) -> None:
    """Kill the job whose COMMAND is the process `pid` in `session`. Raises OSError if COMMAND itself can't be killed.

    Each process is stopped as soon as it is found, so that none starts another one unseen, or leaves orphans.
    """
    found = {pid}
    _send(pid, signal.SIGSTOP)
    try:
        while True:
            new = {
                one
                for one, parent, leader in _processes()
                if one not in found and (parent in found or leader in found or _has_mark(one, session, guard))
            }
            found |= new
            if not sum(_send(one, signal.SIGSTOP) for one in new):  # another user's may go on starting new ones
                break
    finally:
        _send(-pid, signal.SIGKILL)  # its group, if it has one: even if the system does not list its processes
        for one in found - {pid}:
            _send(one, signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)


def _send(pid: int, number: int) -> bool:
    """Send a signal. Returns False if the process has ended or is another user's."""
    try:
        os.kill(pid, number)
    except OSError:
        return False
    return True


def _processes() -> Iterator[tuple[int, ...]]:
    """The id, the parent and the group of every process."""
    if not os.path.exists("/proc/self/stat"):  # macOS. Many containers have /proc and no ps
        import subprocess  # slow to load

        listed = subprocess.run(["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="], capture_output=True)
        yield from (tuple(map(int, line.split())) for line in listed.stdout.splitlines())
        return
    for name in filter(str.isdigit, os.listdir("/proc")):
        if fields := _read(f"/proc/{name}/stat").rpartition(b")")[2].split():  # the name before it may have anything
            yield int(name), int(fields[1]), int(fields[2])


def _has_mark(pid: int, session: int, guard: int) -> bool:
    with contextlib.suppress(OSError):  # it has ended
        return os.getsid(pid) == session and f"{MARK}={guard}".encode() in _read(f"/proc/{pid}/environ").split(b"\0")
    return False


def _read(path: str) -> bytes:
    """The file in /proc, or nothing if its process has ended or is another user's."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""
