"""A node's access to the outside: clocks, randomness, disk, network and threads.

A node reaches the outside only through `OperatingSystem`. The simulator overrides all of its methods
(tools/sim/host.py), and so runs the same code as production.
"""

from __future__ import annotations

import contextlib
import queue
import random
import socket
import threading
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from zlib import crc32

from ddb.net.limits import Limits
from ddb.net.loop import Loop
from ddb.net.server import Server
from ddb.net.this_host import ThisHost
from ddb.storage.disk import Disk
from ddb.storage.group_commit import LogWriter
from ddb.storage.log import Log

Done = Callable[[Any, Exception | None], None]


class OperatingSystem:
    """Sockets, threads, and the machine's clocks and files, as one node sees them from its start to its end."""

    this_host = ThisHost()

    def __init__(self, disk: Disk | None = None) -> None:
        self.loop = Loop()
        self.disk = disk or Disk()
        self.rng = random.Random()

    def wall_ms(self) -> int:
        """The time of day, in milliseconds since 1970."""
        # A wrong clock may be before 1970. A negative time in the log could not be read back.
        return max(time.time_ns() // 1_000_000, 0)

    def thread_cpu_s(self) -> float:
        """The CPU time that the calling thread has used."""
        return time.thread_time()

    def new_id(self) -> str:
        """A new, globally unique id."""
        return str(uuid.uuid4())

    def host_and_boot(self) -> tuple[str, str]:
        """An id of this host, and one that changes when it reboots."""
        host = socket.gethostname()
        boot = str(round(time.time() - time.clock_gettime(time.CLOCK_MONOTONIC), -1))  # roughly when it booted
        with contextlib.suppress(OSError):  # Linux knows better
            boot = Path("/proc/sys/kernel/random/boot_id").read_bytes().decode().strip()
            # Many hosts are called "localhost". The machine id is confidential, so only its checksum is used.
            host += f"-{crc32(Path('/etc/machine-id').read_bytes()):08x}"
        return host, boot

    def listen(self, host: str, port: int, limits: Limits, socket_path: Path | None = None) -> Server:
        """Open a server on `host` and `port`, and also on the Unix socket `socket_path`, if given. Raises
        StartupError if it can't listen on `host` and `port`."""
        return Server(self.loop, host, port, limits, socket_path)

    def writer(
        self,
        log: Log,
        on_saved: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        on_space: Callable[[bool], None],
    ) -> LogWriter:
        """Create the writer that saves to `log` on a thread of its own. The callbacks run on the event loop."""
        writer = LogWriter(log, self.loop.post, on_saved, on_failure, on_space)
        writer.post_saved = partial(self.loop.post_lazily, lambda: writer.is_awaited)
        return writer

    def background(self) -> Worker:
        """Start a thread for slow work that must not block the event loop."""
        return Worker(self.loop.post)


class Worker:
    """A thread that runs slow jobs, one after the other, while the event loop goes on."""

    def __init__(self, post: Callable[..., None]) -> None:
        self._post = post
        self._queue: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="worker", daemon=True)
        self._thread.start()

    def run(self, work: Callable[[], Any], done: Done) -> None:
        """Run `work` on the thread, then have `done(result, error)` called on the event loop."""
        self._queue.put((work, done))

    def close(self) -> None:
        """End the thread after the jobs that are already queued. Waits for it for at most 30 seconds."""
        self._queue.put(None)
        self._thread.join(timeout=30.0)

    def _work(self) -> None:
        while (item := self._queue.get()) is not None:
            work, done = item
            try:
                result = work()
            except Exception as error:
                self._post(done, None, error)
            else:
                self._post(done, result, None)
