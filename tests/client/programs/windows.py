"""Uses both clients without what Python lacks on Windows: `windows.py ADDRESS`."""

import asyncio
import os
import select
import selectors
import signal
import socket
import sys
import time

LACKING = {
    os: "fork forkpty register_at_fork getuid geteuid getgid setsid killpg getpgid uname sysconf fchmod fchown chown "
    "pread pwrite fdatasync posix_fallocate statvfs sched_getaffinity O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK",
    select: "poll epoll kqueue POLLIN POLLOUT POLLHUP POLLERR",
    selectors: "PollSelector EpollSelector KqueueSelector",
    signal: "SIGHUP SIGQUIT SIGKILL SIGPIPE SIGALRM SIGCHLD SIGUSR1 SIGUSR2 SIGSTOP SIGCONT SIGTSTP SIGWINCH "
    "pthread_sigmask pthread_kill sigwait setitimer alarm siginterrupt",
    socket: "AF_UNIX MSG_DONTWAIT MSG_NOSIGNAL SO_REUSEPORT SOCK_NONBLOCK SOCK_CLOEXEC TCP_USER_TIMEOUT TCP_QUICKACK",
    time: "clock_gettime clock_gettime_ns clock_getres CLOCK_BOOTTIME CLOCK_MONOTONIC tzset",
}
loop = asyncio.SelectorEventLoop(selectors.SelectSelector())  # Windows has a loop of its own
for module, names in LACKING.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.update(dict.fromkeys(["fcntl", "termios", "tty", "pty", "resource", "pwd", "grp", "readline", "syslog"]))

import ddb  # noqa: E402

VALUE = ['"\\', 10**30, "😀"] * 5000

with ddb.connect(sys.argv[1], timeout_s=60) as db, db.watch("k") as watch, db.lock("l", 600) as lock, db.session():
    assert db.put("k", VALUE, if_=lock.guard) and next(watch).value == VALUE
    assert not db.lock("l", 600).acquire(wait_s=0.05)
    db.queue("windows").put(1)


async def main():
    async with ddb.aio.connect(sys.argv[1], timeout_s=60) as db, db.watch("k") as watch, db.lock("l", 600) as lock:
        assert await db.put("k", VALUE, if_=lock.guard) and (await anext(watch)).value == VALUE
        assert await db.queue("windows").get() == 1


loop.run_until_complete(main())
loop.close()
try:
    ddb.start_node("data")
except ddb.StartupError as error:
    assert "needs Linux, macOS or WSL" in error.message
else:
    raise AssertionError("a node has started")
try:
    ddb.connect("data/ddb.sock")
except ddb.BadRequest as error:
    assert "no Unix sockets" in error.message
    print("done")
