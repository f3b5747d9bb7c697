"""The guard of a job: a small process that kills the COMMAND of `ddb lock` if ddb itself is killed.

ddb keeps a pipe to the guard open. The kernel closes that pipe however ddb ends, and the guard then kills the job. This
works on Linux and macOS alike. Linux's PR_SET_PDEATHSIG would not do, because it leaves the children of COMMAND
running.

A *job* is COMMAND, and every process whose parent or group leader belongs to the job. On Linux, it also includes
orphans in the same session that have the variable MARK in their environment. A daemon has left both its parent and its
session, so it is not part of the job.

ddb sends the guard this file's source, so it must import nothing else of ddb.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator

READY = b"ready"
MARK = "DDB_GUARD"
"""The name of an environment variable that all processes of a job inherit. Its value is the guard's process id."""


def main() -> None:
    """Say READY, read the id and the session of COMMAND from standard input, and kill the job when the input ends."""
    # The guard must survive these signals: the job may ignore them, and still have to be killed later.
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    os.write(sys.stdout.fileno(), READY)
    if ids := sys.stdin.buffer.read():
        pid, session = map(int, ids.split())
        with contextlib.suppress(OSError):
            kill_job(pid, session, os.getpid())


def kill_job(pid: int, session: int, guard: int) -> None:
    """Kill the job whose COMMAND is the process `pid` in `session`. Raises OSError if COMMAND itself can't be killed.

    Each process is stopped with SIGSTOP as soon as it is found. So it can't start children that the search would miss,
    or exit and leave its children as orphans.
    """
    found = {pid}
    _send(pid, signal.SIGSTOP)
    try:
        while True:
            new = _relatives(found, session, guard)
            found |= new
            # End when no further process was stopped. Another user's process can't be stopped, and might fork for ever.
            if not sum(_send(one, signal.SIGSTOP) for one in new):
                break
    finally:
        _send(-pid, signal.SIGKILL)  # kill COMMAND's process group, which works even if listing processes failed
        for one in found - {pid}:
            _send(one, signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)


def living(known: set[int], session: int, guard: int) -> set[int]:
    """The processes in `session` that still live of a job to which those in `known` belong, or have belonged."""
    found = set(known)
    while new := _relatives(found, session, guard):
        found |= new
    return {pid for pid in found if _is_in(pid, session) and not _is_zombie(pid)}


def _relatives(found: set[int], session: int, guard: int) -> set[int]:
    return {
        one
        for one, parent, leader in _processes()
        if one not in found and (parent in found or leader in found or _has_mark(one, session, guard))
    }


def _send(pid: int, number: int) -> bool:
    """Send a signal. Returns False if the process has ended or is another user's."""
    try:
        os.kill(pid, number)
    except OSError:
        return False
    return True


def _processes() -> Iterator[tuple[int, ...]]:
    """Yield the process id, the parent's id and the process group of every process."""
    if not os.path.exists("/proc/self/stat"):  # as on macOS; /proc is preferred, because many containers have no ps
        import subprocess  # slow to load

        listed = subprocess.run(["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="], capture_output=True)
        yield from (tuple(map(int, line.split())) for line in listed.stdout.splitlines())
        return
    for name in filter(str.isdigit, os.listdir("/proc")):
        if fields := _stat(int(name)):
            yield int(name), int(fields[1]), int(fields[2])


def _stat(pid: int) -> list[bytes]:
    # Parse from the last ")" on, because the process's name before it may contain spaces and parentheses.
    return _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()


def _is_zombie(pid: int) -> bool:
    """Whether all threads of a process have ended. In a container without an init, it may stay listed for ever."""
    fields = _stat(pid)
    return bool(fields) and fields[0] == b"Z" and int(fields[17]) <= 1


def _has_mark(pid: int, session: int, guard: int) -> bool:
    return _is_in(pid, session) and f"{MARK}={guard}".encode() in _read(f"/proc/{pid}/environ").split(b"\0")


def _is_in(pid: int, session: int) -> bool:
    with contextlib.suppress(OSError):  # the process may have ended meanwhile
        return os.getsid(pid) == session
    return False


def _read(path: str) -> bytes:
    """Read a file in /proc. Returns no bytes if its process has ended or belongs to another user."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""
