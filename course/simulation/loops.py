"""Loops that never wait.

Virtual time passes only while all tasks wait. So `while not done: pass` would stop the clock, and the thread that sets
`done` would never run. Such a busy loop is wasteful, but not wrong. Therefore each of its rounds takes some time.

A loop counts as busy after many rounds without a wait, unless its local variables show that it gets somewhere. After
very many rounds it counts as busy anyway. An endless loop is a busy loop, too, and the run goes on around it.
"""

import builtins
import sys
from types import FrameType

from course.simulation.scheduler import scheduler

ROUNDS_IN_PLACE = 3000  # more than a log of the check has entries
ROUNDS_MAX = 100_000
ROUNDS_IF_KNOWN = 10  # for a loop that has been busy before
ROUND_S = 0.025  # or until something arrives for the process

_known: set[int] = set()
_variables: dict[int, list[object]] = {}  # by loop: what they were one round before ROUNDS_IN_PLACE


def _begin_loop(loop: int) -> None:
    scheduler.current.rounds[loop] = 0


def _begin_round(loop: int) -> None:
    task = scheduler.current
    rounds = task.rounds[loop] = task.rounds.get(loop, 0) + 1
    if rounds < ROUNDS_IF_KNOWN:
        return
    if loop in _known:
        task.busy_loop = loop
        waiters = [] if task.locks else task.owner.busy_tasks
        waiters.append(task)
        scheduler.pass_baton(scheduler.now + ROUND_S)
        waiters.remove(task)
    elif rounds == ROUNDS_IN_PLACE - 1:
        _variables[loop] = _progress_in(sys._getframe(1))
    elif rounds == ROUNDS_MAX or (rounds == ROUNDS_IN_PLACE and _variables[loop] == _progress_in(sys._getframe(1))):
        _known.add(loop)


def _progress_in(frame: FrameType) -> list[object]:
    """The counters, positions and sizes among the local variables. A reading of the clock is no progress."""
    return [
        value if isinstance(value, int | str | bytes) else len(value)
        for value in frame.f_locals.values()
        if isinstance(value, int | str | bytes | bytearray | list | dict | set)
    ]


def install() -> None:
    """Set the hooks that program.py puts into each loop."""
    vars(builtins).update(__loop__=_begin_loop, __round__=_begin_round)
