"""The guard of a job: a small process that kills the COMMAND of `ddb lock` if ddb itself is killed.

ddb keeps a pipe to the guard open. The kernel closes that pipe however ddb ends, and the guard then kills the job. This
works on Linux and macOS alike. Linux's PR_SET_PDEATHSIG would not do, because it leaves the children of COMMAND
running.

A *job* is COMMAND, and every process whose parent or group leader belongs to the job. It also includes orphans in the
same session that have the variable MARK in their environment. macOS hides the environment of its own programs, such as
/bin/sh. So without /proc, the orphans in ddb's process group count as well, if ddb has that group to itself. A daemon
has left both its parent and its session, so it is not part of the job.

ddb sends the guard this file's source, so it must import nothing else of ddb. Every job waits for the guard to
start, so it also avoids `signal` and `contextlib`, which would add half to that time.
"""

import _signal as signal  # type: ignore[import-not-found]
import os
import sys
lazy import subprocess

READY = b"ready"
MARK = "DDB_GUARD"
"""The name of an environment variable that all processes of a job inherit. Its value is the guard's process id."""


def main() -> None:
    """Say READY, read the ids that `kill_job` needs from standard input, and kill the job when the input ends."""
    # The guard must survive these signals: the job may ignore them, and still have to be killed later.
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    os.write(sys.stdout.fileno(), READY)
    if ids := sys.stdin.buffer.read():
        pid, session, group = map(int, ids.split()[-3:])  # failed attempts to start the job wrote the earlier ids
        try:
            kill_job(pid, session, os.getpid(), group)
        except OSError:
            return


def own_group() -> int:
    """The process group whose orphans will belong to a job that starts now in this process's group, or 0 for none."""
    own = os.getpid()
    if _has_proc() or os.getpgrp() != own:
        return 0
    # Any other member, such as the next program of a pipeline, may leave orphans of its own.
    ours = [own in (one, parent) for one, parent, leader in _processes() if leader == own]
    return own if ours and all(ours) else 0


def kill_job(pid: int, session: int, guard: int, group: int) -> None:
    """Kill the job whose COMMAND is the process `pid` in `session`. Raises OSError if COMMAND itself can't be killed.

    Each process is stopped with SIGSTOP as soon as it is found. So it can't start children that the search would miss,
    or exit and leave its children as orphans.
    """
    found = {pid}
    _send(pid, signal.SIGSTOP)
    try:
        while True:
            new = _relatives(found, session, guard, group)
            found |= new
            # End when no further process was stopped. Another user's process can't be stopped, and might fork for ever.
            if not sum(_send(one, signal.SIGSTOP) for one in new):
                break
    finally:
        _send(-pid, signal.SIGKILL)  # kill COMMAND's process group, which works even if listing processes failed
        for one in found - {pid}:
            _send(one, signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)


def living(known: set[int], session: int, guard: int, group: int) -> set[int]:
    """The processes in `session` that still live of a job to which those in `known` belong, or have belonged."""
    found = set(known)
    while new := _relatives(found, session, guard, group):
        found |= new
    return {pid for pid in found if _is_in(pid, session) and not _is_zombie(pid)}


def _relatives(found: set[int], session: int, guard: int, group: int) -> set[int]:
    listed = _processes()
    members = {one for one, _, leader in listed if group and leader == group}
    orphans = {one for one, parent, _ in listed if one in members and one != group and parent not in members}
    related = {one for one, parent, leader in listed if parent in found or leader in found}
    marked = _marked({one for one, _, _ in listed if one not in found and _is_in(one, session)}, guard)
    return (orphans | related | marked) - found


def _send(pid: int, number: int) -> bool:
    """Send a signal. Returns False if the process has ended or is another user's."""
    try:
        os.kill(pid, number)
    except OSError:
        return False
    return True


def _processes() -> list[tuple[int, ...]]:
    """The process id, the parent's id and the process group of every process."""
    if not _has_proc():
        return [tuple(map(int, words)) for words in _ps("-o", "ppid=", "-o", "pgid=")]
    pids = map(int, filter(str.isdigit, os.listdir("/proc")))
    return [(pid, int(fields[1]), int(fields[2])) for pid in pids if (fields := _stat(pid))]


def _has_proc() -> bool:
    return os.path.exists("/proc/self/stat")  # macOS has none; /proc is preferred, because many containers have no ps


def _ps(*options: str) -> list[list[bytes]]:
    """The id of every process, with the words that `options` add. Empty if there is no ps, or it lacks an option."""
    command = ["ps", "-A", "-o", "pid=", *options]
    try:
        # In a session of its own, ps gets no Ctrl-C, which would cut the list short.
        listed = subprocess.run(command, capture_output=True, env={"PATH": os.defpath}, start_new_session=True)
    except OSError:
        return []
    return [words for words in map(bytes.split, listed.stdout.splitlines()) if words and words[0].isdigit()]


def _stat(pid: int) -> list[bytes]:
    # Parse from the last ")" on, because the process's name before it may contain spaces and parentheses.
    return _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()


def _is_zombie(pid: int) -> bool:
    """Whether all threads of a process have ended. In a container without an init, it may stay listed for ever."""
    fields = _stat(pid)
    return bool(fields) and fields[0] == b"Z" and int(fields[17]) <= 1


def _marked(pids: set[int], guard: int) -> set[int]:
    mark = f"{MARK}={guard}".encode()
    if _has_proc():
        return {pid for pid in pids if mark in _read(f"/proc/{pid}/environ").split(b"\0")}
    # POSIX has no way to read another process's environment. These options are from ps(1) of macOS.
    return pids & {int(words[0]) for words in _ps("-E", "-ww", "-o", "command=") if mark in words}


def _is_in(pid: int, session: int) -> bool:
    try:
        return os.getsid(pid) == session
    except OSError:  # the process may have ended meanwhile
        return False


def _read(path: str) -> bytes:
    """Read a file in /proc. Returns no bytes if its process has ended or belongs to another user."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""
