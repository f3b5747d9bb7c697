"""Advances virtual time in loops that never wait.

Virtual time passes only while all tasks are waiting. `while not done: pass` would therefore stop the clock, and the
thread that sets `done` would never run. A busy loop like this is wasteful but not wrong, so the simulation makes each
of its iterations take some time.

A loop counts as busy after ROUNDS_IN_PLACE iterations without a wait, unless its local variables show that it is making
progress. After ROUNDS_MAX iterations, it counts as busy regardless. An infinite loop is treated the same way, so the
rest of the run continues.
"""

import builtins
import sys
from types import FrameType

from course.simulation.scheduler import scheduler

ROUNDS_IN_PLACE = 3000  # more than the number of entries in any of the checker's logs
ROUNDS_MAX = 100_000
ROUNDS_IF_KNOWN = 10  # the threshold for a loop that has been busy before
ROUND_S = 0.025  # the duration of a busy iteration, unless data arrives for the process sooner

_known: set[int] = set()
_variables: dict[int, list[object]] = {}  # each loop's local variables, one iteration before ROUNDS_IN_PLACE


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
    """Return the counters, positions and sizes among the local variables. Clock readings don't count as progress."""
    return [
        value if isinstance(value, int | str | bytes) else len(value)
        for value in frame.f_locals.values()
        if isinstance(value, int | str | bytes | bytearray | list | dict | set)
    ]


def install() -> None:
    """Install the hooks that program.py calls from each loop."""
    vars(builtins).update(__loop__=_begin_loop, __round__=_begin_round)
