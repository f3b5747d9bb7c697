"""When no debugger is attached, `breakpoint()` prints a notice and the program continues."""

import os
import sys
from collections.abc import Callable
from types import FrameType

SKIPPED = "Skipped breakpoint(). It opens the debugger when you run course.check with --only.\n"

_told: set[int] = set()  # the PIDs of the processes that have printed the notice


def skip(_frame: FrameType) -> None:
    """Print the notice, once per process."""
    if os.getpid() not in _told:
        _told.add(os.getpid())
        sys.stderr.write(SKIPPED)


def install(stop: Callable[[FrameType], None] = skip) -> None:
    """Make `breakpoint()` call `stop` with the caller's frame. Also patch `pdb.set_trace()` if pdb is imported."""

    def hook(*_: object, **__: object) -> None:
        if os.environ.get("PYTHONBREAKPOINT") != "0":
            stop(sys._getframe(1))

    sys.breakpointhook = hook
    if "pdb" in sys.modules:
        vars(sys.modules["pdb"])["set_trace"] = hook
