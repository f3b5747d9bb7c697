"""Runs the program as a real process, as `python3 PROGRAM ARGUMENTS…` would:

    python3 launch.py PROGRAM ARGUMENTS…

Sending SIGUSR1 to the process prints the stacks of its threads. If the environment variable COURSE_SYNCED names a
directory, disk.py tracks the program's fsync calls and keeps the durable copies there.
"""

import faulthandler
import importlib
import os
import runpy
import signal
import sys
import threading
from pathlib import Path

THREAD_HAS_CRASHED = "A thread crashed.\n"


def crash_report(crash: threading.ExceptHookArgs) -> bytes:
    """Return a thread's traceback as one block, so that it can't interleave with that of another crashing thread."""
    import traceback  # imported lazily to keep node startup fast

    if crash.exc_type is SystemExit:
        return b""
    # The checker itself breaks connections and disks, so an OSError isn't necessarily the program's fault.
    heading = "" if issubclass(crash.exc_type, OSError) else THREAD_HAS_CRASHED
    lines = traceback.format_exception(crash.exc_type, crash.exc_value, crash.exc_traceback)
    return "".join([heading, *lines]).encode(errors="backslashreplace")


if __name__ == "__main__":
    from course.checker.disk import Disk, Syncs, watch_syncs
    from course.simulation import breakpoints

    if b"pdb" in Path(sys.argv[1]).read_bytes():  # pdb is slow to import, so load it only if the program mentions it
        importlib.import_module("pdb")
    breakpoints.install()
    faulthandler.register(signal.SIGUSR1)
    threading.excepthook = lambda crash: os.write(2, crash_report(crash))
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # `kill -9` would lose buffered output
    syncs = Syncs(Disk(Path.cwd(), Path(os.environ["COURSE_SYNCED"]))) if "COURSE_SYNCED" in os.environ else None
    watch_syncs(lambda: syncs)
    sys.argv = sys.argv[1:]
    sys.path[0] = str(Path(sys.argv[0]).parent)
    runpy.run_path(sys.argv[0], run_name="__main__")
