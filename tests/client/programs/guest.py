"""Uses every feature of the client, and checks after each that the process's settings are as the program left them.

The argument is a node's address. Importing ddb is the first thing to check, so the imports come late.
"""

import asyncio
import contextlib
import ctypes
import faulthandler
import gc
import logging
import signal
import sys
import threading

SERVER = sys.argv[1]
libc = ctypes.CDLL(None)


class Action(ctypes.Structure):
    """`struct sigaction`. Python sees neither a handler's flags, nor a handler that C code has installed."""

    _fields_ = (
        ("handler", ctypes.c_size_t),
        ("mask", ctypes.c_byte * (4 if sys.platform == "darwin" else 128)),
        ("flags", ctypes.c_int),
        ("restorer", ctypes.c_size_t),
    )


def handling(number):
    action = Action()
    assert libc.sigaction(number, None, ctypes.byref(action)) == 0
    return signal.getsignal(number), action.handler, action.flags


def configuration(logger):
    return logger.level, [*logger.handlers], [*logger.filters], logger.propagate, logger.disabled


def settings():
    wakeup_fd = signal.set_wakeup_fd(-1)
    signal.set_wakeup_fd(wakeup_fd)
    loggers = [logging.root, *map(logging.getLogger, [*logging.root.manager.loggerDict])]
    untouched = configuration(logging.Logger("new"))
    return {
        **{number.name: handling(number) for number in signal.Signals},
        "blocked signals": signal.pthread_sigmask(signal.SIG_BLOCK, ()),
        "wakeup fd": wakeup_fd,
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_debug(), gc.get_freeze_count(), [*gc.callbacks]),
        "loggers": {one.name: configuration(one) for one in loggers if configuration(one) != untouched},
        "logging": (logging.root.manager.disable, logging.getLoggerClass(), logging.getLogRecordFactory()),
        "hooks": (sys.gettrace(), sys.getprofile(), sys.excepthook, sys.unraisablehook, threading.excepthook),
    }


@contextlib.contextmanager
def changing(what, *expected):
    """Check that the block changes exactly the `expected` settings. It starts with handlers like gunicorn's."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
        faulthandler.unregister(number)
        signal.signal(number, handle)
        signal.siginterrupt(number, False)
        faulthandler.register(number, chain=True)
    before = settings()
    yield
    changed = {name for name, value in settings().items() if value != before[name]}
    assert changed == set(expected), f"{what} changed {changed}"


def handle(number, frame):
    sys.exit(f"signal {number}")


def run_examples(modules, connect):
    for name, text in (example for module in modules for example in examples.examples_of(module)):
        if ">>>" in text:
            db.delete_prefix("", all_keys=True)
            with changing(name), contextlib.closing(asyncio.new_event_loop()) as loop:
                client = connect(SERVER, **OPTIONS)
                examples.check(text, {"db": client, "servers": SERVER, "connect": connect}, loop)
                if closing := client.close():
                    loop.run_until_complete(closing)


def work(stop=None, **options):
    def job(item):
        if stop is None:
            signal.raise_signal(signal.SIGTERM)
        else:
            stop.set()

    queue = db.queue("jobs", **options)
    queue.put("🎉")
    queue.work(job, stop=stop)


gc.set_threshold(1234, 5, 6)
logging.getLogger("ddb.client").setLevel(logging.ERROR)
OPTIONS = {"timeout_s": 60, "fail_fast": True}

with changing("importing ddb"):
    import ddb.aio
    import ddb.testing
    from tests.support import examples

with ddb.connect(SERVER, **OPTIONS) as db:
    run_examples(examples.BLOCKING, ddb.connect)
    run_examples(examples.ASYNCIO, ddb.aio.connect)
    with changing("a test cluster"), ddb.testing.Cluster(1, ballast_mib=1) as cluster:
        cluster.connect(timeout_s=60).put("a", 1)
    with changing("a worker with a `stop` event"):
        work(threading.Event())

    # docs/python.md names these two exceptions, under "Threads and processes".
    with changing("a time limit", "SIGVTALRM"):
        work(threading.Event(), time_limit_s=600)
    with changing("a worker without `stop`", "SIGTERM", "SIGINT"):
        work()
    assert signal.getsignal(signal.SIGTERM) is signal.getsignal(signal.SIGINT) is handle
