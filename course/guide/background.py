"""Work in a forked process, which starts quickly because the checker is already imported."""

import multiprocessing
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, wait

from course.runners.runner import ENDING_SIGNALS

CLEANUP_S = 3.0

Send = Callable[[object], object]


class Background:
    """Calls `work` with a function that sends messages back. It ends with this process, even at `kill -9`."""

    def __init__(self, work: Callable[[Send], object]) -> None:
        self.messages, other_end = multiprocessing.Pipe()
        process = multiprocessing.get_context("fork").Process(target=_run, args=(work, other_end), daemon=True)
        signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)  # until the child has left the terminal
        try:
            process.start()
        finally:
            other_end.close()
            signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING_SIGNALS)
        self._process = process

    def has_ended(self) -> bool:
        """Whether the process is gone. That takes at most `CLEANUP_S` after `cancel`."""
        return not self._process.is_alive()

    def receive(self) -> list[object]:
        """The messages that have arrived. If `work` raised an exception, the last one is a RuntimeError."""
        received = []
        try:
            while not self.messages.closed and self.messages.poll():
                received.append(self.messages.recv())
        except EOFError, OSError:
            self.messages.close()
        return received

    def cancel(self) -> None:
        """Interrupt the work, without waiting for it to clean up."""
        with suppress(OSError):  # it has already ended
            self.messages.send("stop")
        self.messages.close()


def wait_for_all() -> None:
    """Wait until all cancelled work has ended."""
    for process in multiprocessing.active_children():
        process.join(CLEANUP_S)
        process.kill()


def _run(work: Callable[[Send], object], guide: Connection) -> None:
    sending = threading.Lock()

    def send(message: object) -> None:
        with sending:
            guide.send(message)

    os.setsid()
    for descriptor in (0, 1, 2):
        os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
    threading.Thread(target=_stop_when_unwanted, args=(guide,), daemon=True).start()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING_SIGNALS)
    try:
        work(send)
    except Exception:
        send(RuntimeError(traceback.format_exc()))


def _stop_when_unwanted(guide: Connection) -> None:
    """Wait until the guide cancels the work or dies. Then interrupt the work, and give it `CLEANUP_S` to end."""
    if parent := multiprocessing.parent_process():
        wait([guide, parent.sentinel])
        os.kill(os.getpid(), signal.SIGTERM)
        # The interrupt may land inside a cleanup, and leave a thread waiting for a scenario that never ends.
        time.sleep(CLEANUP_S)
        os._exit(1)
