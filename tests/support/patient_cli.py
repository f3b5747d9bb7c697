"""Runs the CLI on a fake clock, so that its timeouts can't race with a `FakeServer`.

The client resends a request after a second without a reply, and a busy machine can stall the server's thread for that
long. On the fake clock, waiting for a reply takes no time, however late the reply is. The clock advances only when the
client sleeps or waits for a frozen server.

Use `patient_clock` in the test's own process, or run this module instead of `python -m ddb`.
"""

import contextlib
import errno
import math
import sys
import threading
import time
from unittest import mock

from ddb.client.transport import connecting, connections
from ddb.client.transport.steps import LATE
from ddb.tools.cli import main as cli
from ddb.tools.cli.cluster import cluster
from tests.support.timeouts import HANG_S


class Clock(threading.local):
    """Replaces the `time` module. Each thread has its own clock, so waiting in one can't cause a timeout in another."""

    def __init__(self):
        self.now = time.monotonic()

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


@contextlib.contextmanager
def patient_clock():
    """Install the fake clock. Yields a set, to which the test adds the socket addresses of servers that never reply."""
    clock, frozen, real_wait = Clock(), set(), connections.Link._wait

    def wait(link, writing, patience_s, end_at):
        if frozen and link._socket.getpeername() in frozen:
            clock.sleep(min(patience_s, end_at - clock.now))
            raise TimeoutError(errno.ETIMEDOUT, LATE)
        return real_wait(link, writing, HANG_S, math.inf)

    with (
        mock.patch.object(connections, "time", clock),
        mock.patch.object(connecting, "time", clock),
        mock.patch.object(cluster, "time", clock),
        mock.patch.object(connections.Link, "_wait", wait),
    ):
        yield frozen


def main(arguments):
    with patient_clock():
        return cli.main(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
