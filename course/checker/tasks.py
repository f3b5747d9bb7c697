"""Lists the tasks in docs/course/write.md and finish.md, and detects which ones a program hasn't done yet.

A TODO comment proves nothing: students leave it above finished code, or delete it from an empty method. This module
therefore inspects the code itself and reports only what it finds there. Its findings can explain a failure, but never
cause one.
"""

import ast
from collections.abc import Collection
from itertools import accumulate
from typing import NamedTuple

from course.checker.source import Source
from course.discoveries import DISCOVERIES, Discovery


class Task(NamedTuple):
    """A method that the student has to write or extend."""

    stage: str
    method: str
    word: str = ""  # for a task that extends a method: a name or string that the new code must use
    is_urgent: bool = False  # this task completes the previous one, and any scenario may fail until it is done


TASKS = [
    Task("voting", "enter_term"),
    Task("voting", "give_vote"),
    Task("voting", "hold_election"),
    Task("voting", "ask_for_vote"),
    Task("voting", "lead"),
    Task("appending", "append"),
    Task("appending", "lead", "next"),
    Task("appending", "replicate"),
    Task("appending", "lead_write"),
    Task("appending", "give_vote", "log"),
    Task("committing", "apply_committed"),
    Task("committing", "append", "committed"),
    Task("committing", "commit"),
    Task("committing", "replicate", "commit"),
    Task("committing", "lead_write", "replies"),
    Task("committing", "lead", "noop"),
    Task("saving", "save"),
    Task("saving", "vote_for", "save"),
    Task("saving", "load"),
    Task("saving", "store", "save"),
    Task("sessions", "apply_once"),
    Task("sessions", "apply_committed", "apply_once"),
    Task("sessions", "write", "seq"),
    Task("snapshots", "length"),
    Task("snapshots", "take_snapshot"),
    Task("snapshots", "answer", "take_snapshot"),
    Task("snapshots", "has"),
    Task("snapshots", "apply_committed", "applied"),
    Task("snapshots", "propose", is_urgent=True),
    Task("snapshots", "rewrite_file"),
    Task("snapshots", "load", "restore"),
    Task("snapshots", "replicate", "install"),
    Task("snapshots", "install"),
    Task("members", "members_at"),
    Task("members", "find_members"),
    Task("members", "store", "find_members"),
    Task("members", "restore", "find_members"),
    Task("members", "apply", "configure"),
    Task("members", "take_snapshot", "members"),
    Task("members", "status", "members"),
    Task("members", "ask_for_vote", "members"),
    Task("members", "commit", "members"),
    Task("members", "is_outside", is_urgent=True),
    Task("members", "hold_election", "is_outside"),
    Task("members", "give_vote", "members"),
    Task("members", "stay_registered", "replicate"),
    Task("members", "replicate", "notify_all", is_urgent=True),
    Task("members", "catch_up"),
    Task("members", "lead_write", "change_members"),
    Task("members", "change_members"),
    Task("members", "ask", "to"),
    Task("members", "answer", "to"),
    Task("members", "join"),
    Task("members", "start", "join"),
]
"""All tasks, in the order in which the manual presents them."""

SECOND_PARTS = {
    "length": Task("snapshots", "term_before", "base_term"),
    "take_snapshot": Task("snapshots", "restore"),
    "answer": Task("snapshots", "status", "base"),
    "has": Task("snapshots", "append", "has"),
    "propose": Task("snapshots", "lead_write", "propose"),
    "rewrite_file": Task("snapshots", "take_snapshot", "rewrite_file"),
    "load": Task("snapshots", "restore", "applied"),
}
"""Maps a task's method to a second method that belongs to the same task, because neither can be tested alone."""

LATER_STAGES = ("sessions", "snapshots", "members")  # the stages in finish.md, which have no TODO comments
OWN_RAFT = "ddb with your own Raft."  # begins the skeleton
STILL_A_TODO = "is still a TODO"

PLACEHOLDERS = {
    "give_vote": 'return {"ok": True, "term": self.term, "granted": False}',
    "append": 'return {"ok": True, "term": self.term, "matches": False, "length": len(self.log)}',
    "lead_write": 'return failure("not_leader", "This program takes no writes yet, so nothing was done.")',
    "vote_for": "self.vote = candidate",
    "store": "self.log[start:] = entries",
}
"""The stub body of each unwritten method, which lets earlier stages pass. Methods not listed here use `pass`."""


def number_of(stage: str, method: str | None = None) -> int:
    """Return the index of a task in TASKS. If `method` is omitted, return the index of the stage's last task."""
    return max(number for number, task in enumerate(TASKS) if task.stage == stage and method in (None, task.method))


def parts_of(task: Task) -> list[Task]:
    """Return the task, followed by its second part if it has one."""
    second = SECOND_PARTS.get(task.method)
    return [task, second] if second and second.stage == task.stage else [task]


def open_tasks(source: Source) -> dict[Task, str]:
    """Return the tasks that appear unfinished, each with a sentence that explains why."""
    return {
        task: f"{lack} See the {task.stage} stage in {_page_of(task)}."
        for task in TASKS
        if (lack := next(filter(None, (_lack(source, part) for part in parts_of(task))), ""))
    }


def next_task(source: Source, last_needed: int, blames_a_rule: bool) -> str:
    """Describe the first unfinished task that may explain a failure, or return "".

    `last_needed` is the index of the last task that the scenario depends on.
    """
    if any(task.method not in source.methods for task in TASKS if task.stage not in LATER_STAGES):
        return ""  # the program isn't based on the skeleton
    sentences = open_tasks(source)
    lacks = [sentences.get(task, "") for task in TASKS]
    reached = _reached(lacks)
    if reached < len(TASKS) and (TASKS[reached].is_urgent or _is_called_early(source, TASKS[reached], last_needed)):
        last_needed = max(last_needed, reached)
    for number, (task, lack) in enumerate(zip(TASKS[: last_needed + 1], lacks, strict=False)):
        if blames_a_rule and number < reached and task.stage != TASKS[last_needed].stage:
            continue  # the scenario's setup succeeded without this task
        # Within the stage in progress, a student may do the tasks in any order.
        is_left_for_later = all(lacks[number : last_needed + 1]) and number < reached <= number_of(task.stage)
        if lack and (number == reached or is_left_for_later or _is_marked(source, task)):
            return lack
    return ""


def is_skeleton(source: Source) -> bool:
    """Return whether the program began as the skeleton."""
    return (ast.get_docstring(source.tree) or "").startswith(OWN_RAFT)


def open_discovery(path: str, scenario: str) -> Discovery | None:
    """Return the discovery that a scenario would give away to the author of a skeleton, if there is one.

    A discovery is open until the student begins the next stage. Its related scenarios also test earlier steps, so they
    count only once those are written.
    """
    discovery = next((one for one in DISCOVERIES.values() if scenario in one.aliases()), None)
    if discovery is None or not is_skeleton(source := Source(path)):
        return None
    if not discovery.tested_after:  # no stage builds on `reading`
        return discovery
    has_moved_on = not _lack(source, TASKS[number_of(discovery.stage) + 1])
    is_reached = not _lack(source, TASKS[number_of(discovery.stage, discovery.tested_after)])
    return discovery if not has_moved_on and (is_reached or scenario == discovery.scenario) else None


def task_before(source: Source, faulty: Collection[str]) -> str:
    """Like `next_task`, but consider only tasks before the `faulty` methods. Later tasks can wait until those work."""
    first = next((number for number, task in enumerate(TASKS) if task.method in faulty), 0)
    return next_task(source, first - 1, blames_a_rule=False)


def _page_of(task: Task) -> str:
    return "docs/course/finish.md" if task.stage in LATER_STAGES else "docs/course/write.md"


def _reached(lacks: list[str]) -> int:
    """Return the index that best separates finished tasks from unfinished ones.

    The split may not be clean, because a task that the student solved in a different way looks unfinished.
    """
    scores = list(accumulate((-1 if lack else 1 for lack in lacks), initial=0))
    return max(reversed(range(len(scores))), key=scores.__getitem__)


def _is_called_early(source: Source, task: Task, last_needed: int) -> bool:
    """Return whether the task's method is missing but is already called by a required method of the same stage."""
    callers = [one.method for one in TASKS[: last_needed + 1] if one.stage == task.stage]
    return task.method not in source.methods and any(
        task.method in source.words_in(caller, source.methods) for caller in callers if caller in source.methods
    )


def _is_marked(source: Source, task: Task) -> bool:
    """Return whether the method is unchanged from the skeleton or still has the task's TODO comment."""
    if task.method not in source.methods:
        return False
    return is_unwritten(source, task.method) or f"TODO {task.stage}" in source.text_of(task.method)


def _lack(source: Source, task: Task) -> str:
    """Return a sentence that explains why a task appears unfinished, or "" if it appears done."""
    if task.method not in source.methods:
        return f"Your `Node` has no method `{task.method}` yet."
    if is_unwritten(source, task.method):
        return f"`{task.method}` {STILL_A_TODO}."
    so_far = TASKS[: number_of(task.stage) + 1]  # a later stage may move the code
    known = {part.method for other in so_far for part in parts_of(other)}
    if task.word and task.word not in source.words_in(task.method, known):
        return f"`{task.method}` does not use `{task.word}` yet."
    return ""


def is_unwritten(source: Source, method: str) -> bool:
    """Return whether a method still does nothing beyond its stub in the skeleton."""

    def does_nothing(statement: ast.stmt) -> bool:
        match statement:
            case ast.Expr(ast.Constant()) | ast.Expr(ast.Call(ast.Name("print" | "breakpoint"))):
                return True
        return ast.unparse(statement) in ("pass", ast.unparse(ast.parse(PLACEHOLDERS.get(method, ""))))

    return all(map(does_nothing, source.methods[method].body))
