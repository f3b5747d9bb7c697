"""Pauses threads to expose races.

A race needs one thread to stop between statements while another changes the state.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from course.schedules.actions import FSYNC, Pause
from course.schedules.trace import Trace
from course.schedules.traps import Offer, Traps
from course.simulation.process import Process
from course.simulation.program import CALLS_SHOWN, Statement, program
from course.simulation.scheduler import Task, scheduler

CHANGES_SHOWN = 4
CALLS_WITH_A_LOCK = 4  # stack frames shown for a thread with a lock, which it may have taken far up the stack
TEXT_MAX = 70  # the maximum number of characters shown for a statement
IN_FSYNC = Statement(FSYNC, 0, "", "", frozenset([FSYNC]), frozenset(), may_lock=False, touches_file=True)


@dataclass(eq=False)
class _Paused:
    task: Task
    statement: Statement
    functions: set[str]  # the functions on the thread's stack
    # The changes that other threads made during the pause, and whether each was made while holding a lock.
    meanwhile: dict[Statement, bool] = field(default_factory=dict)


class Pauses:
    """Intercepts each statement before it runs, and pauses the thread if a `Pause` is due there.

    After a pause, `on_end` is called with the node's name if the thread held a lock or other threads changed the state.
    """

    def __init__(self, trace: Trace, on_end: Callable[[str], object]) -> None:
        self.watched: set[str] = set()  # the places at which a thread may pause
        self.choose: Callable[[Statement], Offer | None] | None = None  # called at each watched place; may add a pause
        self._traps: defaultdict[str, Traps[Pause]] = defaultdict(Traps)  # the pending pauses of each node
        self._trace = trace
        self._on_end = on_end
        self._paused: list[_Paused] = []
        self._ended_at: dict[str, float] = {}
        program.before_each_statement(self._before_statement)

    def add(self, pause: Pause) -> None:
        """Register a pause, which takes effect when a thread reaches its place."""
        self.watched.add(pause.place)
        self._traps[pause.node].add(pause.place, pause)

    def before_fsync(self) -> None:
        """Pause the current thread if a pause is due at FSYNC. This simulates a slow disk."""
        if FSYNC in self.watched:
            self._arrive_at(IN_FSYNC)

    def was_undisturbed(self, node: str, since_at: float) -> bool:
        """Return whether none of a node's threads has been paused at any time since `since_at`."""
        return self._ended_at.get(node, 0.0) < since_at and all(one.task.owner.name != node for one in self._paused)

    def places_in(self, node: str) -> list[str]:
        """Return the places at which a node's threads are currently paused."""
        return [paused.statement.place for paused in self._paused if paused.task.owner.name == node]

    def forget(self, node: str) -> None:
        """Discard the paused threads of a node that has died."""
        self._paused = [paused for paused in self._paused if paused.task.owner.name != node]

    def unfinished(self, node: str) -> list[str]:
        """Describe each thread of a node that is still paused and whose data other threads have changed."""
        return [
            f"A thread on {node} was still {_where(paused.statement)}.{changes}"
            for paused in self._paused
            if paused.task.owner.name == node and (changes := _changes_during(paused))
        ]

    def _before_statement(self, number: int) -> None:
        statement = program.statements[number]
        if statement.place in self.watched:
            self._arrive_at(statement)
        if statement.changes and self._paused:
            for paused in self._paused:
                if paused.task.owner is scheduler.current.owner:
                    paused.meanwhile[statement] = bool(scheduler.current.locks)

    def _arrive_at(self, statement: Statement) -> None:
        process = scheduler.current.owner
        pause = self._traps[process.name].spring(statement.place, self.choose(statement) if self.choose else None)
        if pause and isinstance(process, Process) and not process.imports:
            self._pause(scheduler.current, statement, pause)

    def _pause(self, task: Task, statement: Statement, pause: Pause) -> None:
        calls = program.calls(sys._getframe(), CALLS_WITH_A_LOCK if task.locks else CALLS_SHOWN)
        lock = "while holding a lock" if task.locks else "without a lock"
        if statement is IN_FSYNC:
            text = f"{pause.node}'s disk was slow. A thread waited for fsync {lock}{calls and ': '}{calls}."
        else:
            text = f"A thread on {pause.node} paused {lock}, before {calls}:\n  {_shortened(statement.text)}"
        self._trace.actions.append(pause)
        self._trace.tell(pause.node, text)
        paused = _Paused(task, statement, {call.split()[-1] for call in calls.split(",") if call})
        self._paused.append(paused)
        scheduler.pause(pause.duration_s)
        self._paused.remove(paused)
        self._ended_at[pause.node] = scheduler.now
        text = f"The thread on {pause.node} that was {_where(statement)} resumed."
        self._trace.tell(pause.node, text + _changes_during(paused) + _queue_behind(task))
        if paused.meanwhile or task.locks:
            self._on_end(pause.node)


def _queue_behind(task: Task) -> str:
    """Describe the threads that are waiting for a paused thread's lock, and so are effectively paused too."""
    calls = [program.calls(other.frame()) for other in task.owner.tasks if other.wanted_lock in task.locks]
    places = dict.fromkeys(call.partition(",")[0] for call in calls if call)
    return f"\nOther threads were waiting for its lock: {', '.join(places)}." if places else ""


def _where(statement: Statement) -> str:
    return "in fsync" if statement is IN_FSYNC else f"paused before {statement.place}"


def _changes_during(paused: _Paused) -> str:
    """Describe the statements that changed data that the paused thread uses.

    If there are too many to show, prefer changes to data that is used closest to the pause.
    """
    if not paused.meanwhile:
        return ""
    nearest: dict[frozenset[str], Statement] = {}  # one statement for each set of changed names
    for uses in _uses_around(paused.statement, paused.functions):
        for change in paused.meanwhile:
            if change.changes & uses:
                nearest.setdefault(change.changes, change)
    shown = [change for change in paused.meanwhile if change in list(nearest.values())[:CHANGES_SHOWN]]
    locks = {change: "" if paused.meanwhile[change] else ", without a lock" for change in shown}
    lines = [f"\n  {change.place} in {change.function}{locks[change]}: {_shortened(change.text)}" for change in shown]
    return "".join([" Meanwhile, other threads ran", *lines]) if lines else ""


def _uses_around(here: Statement, functions: set[str]) -> Iterator[set[str]]:
    """Yield the names that each statement in these functions uses, starting nearest to `here` and skipping repeats."""
    neighbours = [statement for statement in program.statements if statement.function in functions]
    neighbours.sort(key=lambda statement: (statement.function != here.function, abs(statement.line - here.line)))
    seen: set[str] = set()
    for neighbour in neighbours:
        if names := {*neighbour.uses} - seen:
            seen |= names
            # Also include the names used by any functions that this statement may call.
            yield names.union(*[program.uses_of.get(name, ()) for name in names])


def _shortened(text: str) -> str:
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}…"
