"""Tells a task that is not written yet from a mistake, and says what the student's last step achieved."""

import re

from course.checker.scenario import Failure
from course.checker.tasks import LATER_STAGES, STILL_A_TODO, TASKS, Task, parts_of
from course.discoveries import DISCOVERIES, Discovery
from course.runners.order import PASS_AFTER
from course.runners.stages import last_task_for

CRASHES_UNTIL = {
    ("sessions", "apply_committed"): r"in apply\n.*KeyError: 'key'",
    ("sessions", "write"): r"in apply_once\n.*(KeyError: 'seq'|TypeError)",
    ("snapshots", "has"): r"in append\n.*(AssertionError|IndexError)",
    ("snapshots", "apply_committed"): r"in lead_write\n.*(AssertionError|IndexError)",
    ("snapshots", "propose"): r"in lead_write\n.*KeyError: \d",
    ("snapshots", "load"): r"in load\n.*KeyError: '(start|entries)'",
    ("snapshots", "replicate"): r"in replicate\n.*(AssertionError|IndexError)",
    ("members", "replicate"): r"in replicate\n.*KeyError: 'n\d'",
    ("members", "ask"): r"Start this program without arguments",
}
"""By task: a pattern for the traceback or the last output of a correct program in which that task comes next."""


def awaited_task(failure: Failure) -> Task | None:
    """The task to write next, if that is all that the failure means. None if the student has a mistake to fix."""
    task = next((task for task, sentence in failure.open_tasks.items() if sentence == failure.next_task), None)
    if task is None or not failure.is_judged or _shows_a_mistake(failure, task):
        return None
    if may_be_done(failure) and _tested_after(failure, task) not in failure.open_tasks:
        return None  # the student has moved on, and expects this scenario to pass
    return task


def may_be_done(failure: Failure) -> bool:
    """Whether only a name is missing. The student may have done the task in another way, so show what went wrong."""
    return STILL_A_TODO not in failure.next_task


def acknowledgement(failure: Failure) -> str:
    """A sentence about the step before the awaited one, or "". All earlier scenarios must have passed."""
    task = awaited_task(failure)
    if task is None:
        return ""
    before = TASKS[TASKS.index(task) - 1]
    if before.stage != task.stage or before in failure.open_tasks:
        return ""
    count = len(PASS_AFTER.get((before.stage, before.method), ()))
    if count and last_task_for(failure.scenario) > TASKS.index(before):  # otherwise, they have not all run
        return f"`{before.method}` passes its {f'{count} scenarios' if count > 1 else 'scenario'}."
    following = TASKS[TASKS.index(task) : TASKS.index(_tested_after(failure, task)) + 1]
    last = next((one for one in following if one[:2] in PASS_AFTER), following[-1])
    if last not in failure.open_tasks:
        last = task
    done, do = "updated" if before.word else "written", "update" if last.word else "write"
    tested = "fully tested" if task.stage in LATER_STAGES else "tested"  # the earlier stages may run the new code
    return f"`{before.method}` is {done}, but can't be {tested} until you {do} `{last.method}`."


def discovered_before(failure: Failure) -> list[Discovery]:
    """The rule that the step before the awaited one has passed, if it is one to discover."""
    task = awaited_task(failure)
    before = task and TASKS[TASKS.index(task) - 1]
    if not before or before in failure.open_tasks or last_task_for(failure.scenario) <= TASKS.index(before):
        return []
    return [one for one in DISCOVERIES.values() if (one.stage, one.tested_after) == before[:2]]


def discovered_in(stage: str) -> list[Discovery]:
    """The rules that a finished stage has passed."""
    return [one for one in DISCOVERIES.values() if one.stage == stage]


def _tested_after(failure: Failure, task: Task) -> Task:
    """The task after which the scenario should pass."""
    return TASKS[max(last_task_for(failure.scenario), TASKS.index(task))]


def _shows_a_mistake(failure: Failure, task: Task) -> bool:
    has_slip = failure.suspects or failure.logged_errors or "malformed" in failure.wrong
    if has_slip or failure.is_stuck or failure.lost_threads:
        return True
    unwritten = [part for one in failure.open_tasks if one.stage == task.stage for part in parts_of(one)]
    expected = [f"'Node' object has no attribute '{part.method}'" for part in unwritten]
    if pattern := CRASHES_UNTIL.get((task.stage, task.method)):
        expected.append(pattern)
    if task.stage == "snapshots" and any(one[:2] == ("snapshots", "replicate") for one in failure.open_tasks):
        expected.append(CRASHES_UNTIL["snapshots", "replicate"])  # at any step, a follower may fall behind the base
    output = failure.crash.traceback if failure.crash else failure.last_words
    return failure.has_ended() and not re.search("|".join(expected), output, re.DOTALL)
