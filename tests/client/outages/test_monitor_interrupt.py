"""Ctrl-C in the middle of `threading.Condition.wait`."""

import sys

import pytest

from ddb.client.runtime.threads import Monitor


@pytest.mark.parametrize("method", ["_release_save", "_acquire_restore"])
def test_an_interrupted_wait_raises_the_interrupt_and_leaves_the_lock_free(method):
    def interrupt(_frame, event, function):
        if event == "c_return" and function.__name__ == method:
            raise KeyboardInterrupt

    monitor = Monitor()
    try:
        with pytest.raises(KeyboardInterrupt), monitor.lock:
            sys.setprofile(interrupt)
            monitor.wait_for(lambda: False, 0.001)
    finally:
        sys.setprofile(None)
    with pytest.raises(RuntimeError):
        monitor.lock.release()
