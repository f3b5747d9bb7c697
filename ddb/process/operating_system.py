"""What a node takes from outside: clocks, chance, disk, network and threads.

A node uses `OperatingSystem` and nothing else of the outside. The simulator overrides all of its methods
(tools/sim/host.py), and so runs the same code as production.
"""

from __future__ import annotations

import queue
import random
import threading
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from ddb.net.limits import Limits
from ddb.net.loop import Loop
from ddb.net.server import Server
from ddb.storage.disk import Disk
from ddb.storage.log import Log
from ddb.storage.log_writer import LogWriter

Done = Callable[[Any, Exception | None], None]


class OperatingSystem:
    """Sockets, threads, and the machine's clocks and files, as one node sees them from its start to its end."""

    def __init__(self) -> None:
        self.loop = Loop()
        self.disk = Disk()
        self.rng = random.Random()

    def wall_ms(self) -> int:
        """The time of day, in milliseconds since 1970."""
        return max(time.time_ns() // 1_000_000, 0)  # the clock may say 1969, and what is written must be readable

    def new_id(self) -> str:
        """An id that nobody else has."""
        return str(uuid.uuid4())

    def listen(self, host: str, port: int, limits: Limits, socket_path: Path | None = None) -> Server:
        """A server at this address, and at this Unix socket. Raises StartupError."""
        return Server(self.loop, host, port, limits, socket_path)

    def writer(
        self,
        log: Log,
        on_saved: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        on_space: Callable[[bool], None],
    ) -> LogWriter:
        """The writer of `log`."""
        writer = LogWriter(log, self.loop.post, on_saved, on_failure, on_space)
        writer.post_saved = partial(self.loop.post_lazily, lambda: writer.is_awaited)
        return writer

    def background(self) -> Worker:
        """A new thread for long work."""
        return Worker(self.loop.post)


class Worker:
    """A thread that does long work, one piece after the other, while the loop goes on."""

    def __init__(self, post: Callable[..., None]) -> None:
        self._post = post
        self._queue: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="worker", daemon=True)
        self._thread.start()

    def run(self, work: Callable[[], Any], done: Done) -> None:
        """Do `work`, then have `done(result, error)` called on the loop."""
        self._queue.put((work, done))

    def close(self) -> None:
        """Finish the present piece, and take no more."""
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
