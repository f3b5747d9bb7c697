"""The text of the guide's screens. terminal.py wraps it."""

import ast
import re

from course import hint
from course.checker.source import Source
from course.checker.tasks import TASKS, Task, is_unwritten
from course.guide.checking import Verdict
from course.guide.lessons import LESSONS, Lesson
from course.guide.workspace import DIRECTORY, Workspace
from course.reporting.briefs import BRIEFS
from course.runners.order import PASS_AFTER

WELCOME_TITLE = "Build a database that survives failures"
WELCOME = f"""\
You'll start with a single server and end with your own Raft, the algorithm that keeps several servers in agreement.

Keep this window next to your editor. It shows one task at a time, and checks your work whenever you save. \
Your files go into {DIRECTORY}/.

  o       Watch "Raft in five minutes" first (docs/course/intro.html)

  Enter   Start at the beginning

  r       Go straight to Raft"""

SUSPECTS_MAX = 6
FIX = "Fix the failure below. Its cause may be in any method that you've written."


def title(lesson: Lesson, verdict: Verdict) -> str:
    """The lesson, and the step within it."""
    tasks = [task for task in TASKS if task.stage == lesson.name]
    step = f", step {tasks.index(verdict.task) + 1} of {len(tasks)}" if verdict.task in tasks else ""
    return lesson.title + step


def task(workspace: Workspace, verdict: Verdict) -> str:
    """The last step's result, what to do next and where, and what is wrong."""
    parts = [verdict.praise and f"✓ {verdict.praise}"]
    if not verdict.is_finished:
        source, lesson = Source(str(workspace.file)), LESSONS.get(verdict.stage, workspace.lesson)
        if lesson is not workspace.lesson:
            parts.append(
                f"The {lesson.name} stage passed before, so check your latest changes."
                if lesson.name in workspace.finished
                else f"This stage builds on {lesson.name}, which needs work first."
            )
        line = verdict.line or _line(source, lesson, verdict.task)
        pages = "\n      ".join(f"docs/course/{page}" for page in _pages(lesson, verdict.task))
        parts += [_brief(source, lesson, verdict), f"Read  {pages}\nEdit  {workspace.file}{f':{line}' if line else ''}"]
    parts += [verdict.problem and f"✗ {verdict.problem}", *verdict.notes, _reminder(verdict)]
    return "\n\n".join(filter(None, parts))


def _brief(source: Source, lesson: Lesson, verdict: Verdict) -> str:
    if not verdict.task:
        return lesson.exercise.task or (FIX if verdict.rerun else "")
    stage, method, word, _ = verdict.task
    if not (verdict.problem and verdict.rerun):
        return f"{'Update' if word else 'Write'} `{method}`. {BRIEFS[stage, method]}"
    if verdict.line:
        return "Fix the crash."
    # A scenario may be the first to expose a mistake from several steps ago.
    methods = [one.method for one in TASKS[TASKS.index(verdict.task) :: -1] if one.stage == stage]
    written = [name for name in methods if name in source.methods and not is_unwritten(source, name)]
    places = [f"`{name}` (line {source.methods[name].lineno})" for name in written[:SUSPECTS_MAX]]
    return f"Fix the failure below. Likely places: {', '.join(places)}." if places else FIX


def _reminder(verdict: Verdict) -> str:
    """Repeat a task that may be only half done, because it fails or hasn't been tested."""
    if not (verdict.task and verdict.rerun):
        return ""
    if verdict.problem:
        return f"The task in `{verdict.task.method}`: {BRIEFS[verdict.task.stage, verdict.task.method]}"
    before = TASKS[TASKS.index(verdict.task) - 1]
    if not verdict.praise or (before.stage, before.method) in PASS_AFTER:
        return ""
    return f"Did you finish all of the previous step? {BRIEFS[before.stage, before.method]}"


def _pages(lesson: Lesson, task: Task | None) -> tuple[str, ...]:
    """A stage's background reading appears only with its first task."""
    first = next((one for one in TASKS if one.stage == lesson.name), None)
    return lesson.pages if task == first else lesson.pages[-1:]


def _line(source: Source, lesson: Lesson, task: Task | None) -> int | None:
    """The first line of the function to edit. A new method goes at the end of `Node`."""
    name = task.method if task else lesson.exercise.function
    for part in (*source.methods.values(), *ast.walk(source.tree)):
        if isinstance(part, ast.FunctionDef) and part.name == name:
            return part.lineno
    return (source.in_node[-1].end_lineno or 0) + 1 if task and source.in_node else None


def onward(workspace: Workspace) -> str:
    """The next steps after a finished lesson."""
    if following := workspace.following():
        words = f"Press n to continue. Next is {following.title}."
    else:
        words = "You've reached the end! Press l to see what you skipped, or read docs/course/beyond.md."
    if puzzle := workspace.lesson.exercise.puzzle:
        return f"This chapter also has a puzzle, {puzzle}. Press o to play it in your browser.\n\n{words}"
    return words


def hints(lesson: Lesson, count: int) -> str:
    """The first `count` hints, with the newest on top."""
    known = hint.hints(lesson.name) if lesson.is_stage else lesson.exercise.hints
    if count >= len(known):
        more = "There are no more hints."
    elif count + 1 == len(known) and lesson.is_stage and hint.HAS_SOLUTIONS:
        more = "Press h again only if you want to see the solution."
    else:
        more = "Press h for the next hint."
    shown = [f"Hint {number} of {len(known)}:\n\n{_unwrapped(text)}" for number, text in enumerate(known[:count], 1)]
    return "\n\n".join([more, *reversed(shown)])


def _unwrapped(text: str) -> str:
    """Join the lines of prose, which are too long for most terminals. Code and pseudocode have deeper indentation."""
    paragraphs = text.split("\n\n")
    return "\n\n".join(one if "    " in one else re.sub(r"\n(?!- ) *", " ", one) for one in paragraphs)


def progress(workspace: Workspace, selected: int) -> str:
    """One line for each lesson."""
    return "\n".join(
        f"{'>' if number == selected else ' '} {'✓' if lesson.name in workspace.finished else ' '} {lesson.title}"
        + ("  (you are here)" if lesson is workspace.lesson else "")
        for number, lesson in enumerate(LESSONS.values())
    )
