"""The sample solution of one task or exercise, which gives away nothing that comes later."""

import re
from collections.abc import Sequence
from difflib import SequenceMatcher
from textwrap import dedent
from typing import NamedTuple

from course import bug, skeleton, speedup
from course.checker.tasks import TASKS, Task, parts_of
from course.solutions import reasons
from course.solutions.exercises import SOLUTIONS
from course.solutions.steps import STEPS, code_of, file_with

CONTEXT_LINES = 2  # around each change in a diff


class Sample(NamedTuple):
    """Our solution, and the reason why it is written that way."""

    title: str
    why: str
    code: str  # whole methods, or a diff whose lines start with "+ ", "- " or two spaces


def of_task(task: Task) -> Sample:
    """The methods that a task of a Raft stage adds or changes, as they stand right after it."""
    number = TASKS.index(task)
    before, after = (file_with(task.stage, STEPS[:count]) for count in (number, number + 1))
    code = _changed_methods(before, after, first=[part.method for part in parts_of(task)])
    return Sample(f"Sample solution for `{task.method}`", reasons.TASKS[task.stage, task.method], code)


def of_lesson(name: str) -> Sample:
    """The solution of an exercise, or of a stage without tasks. Raises KeyError for any other name."""
    why = reasons.LESSONS[name]
    version, _, kind = ("3.1-build" if name == "reading" else name).partition("-")
    if name == "speed":
        code = _changed_methods(skeleton.PROGRAM.read_text("utf-8"), speedup.fast_program())
    elif kind == "bug":
        code = _diff(bug.buggy(version), _program(version))
    else:
        before = after = _program(version) if kind else bug.buggy(name)
        for old, new in SOLUTIONS[version]:
            after = after.replace(old, new)
        code = _diff(before, after)
    return Sample(f"Sample solution for {name}", why, code)


def _program(version: str) -> str:
    return skeleton.PROGRAM.with_name(f"v{version.replace('.', '_')}.py").read_text("utf-8")


def _changed_methods(before: str, after: str, first: Sequence[str] = ()) -> str:
    """The new and changed methods, after any constants that no method used before."""
    old, new = code_of(before), code_of(after)
    changed = [name for name in dict.fromkeys([*first, *new]) if new[name] != old.get(name)]
    methods = [dedent(_new_lines(old[name], new[name]) if name == "__init__" else new[name]) for name in changed]
    methods = [method for method in methods if method.splitlines()[1:] != ["    ..."]]  # it only lost a line
    constants = [
        found[0]
        for found in re.finditer(r"^([A-Z_]+) = .*\n", after, re.MULTILINE)
        if found[1] in "".join(methods) and found[1] not in "".join(old.values()) and found[0] not in skeleton.blank()
    ]
    return "\n".join(constants + methods).rstrip()


def _new_lines(old: str, new: str) -> str:
    """A long method, with `...` in place of the lines that it had before."""
    heading, *body = new.splitlines(keepends=True)
    lines, gap = [heading], "        ...\n"
    for line in body:
        if line not in old or (line.strip() in ("self.fields = {", "}") and _fields_in(old) != _fields_in(new)):
            lines.append(line)
        elif lines[-1].strip() != "...":
            lines.append(" " * 4 + gap if line.startswith(" " * 12) else gap)
    return "".join(lines)


def _fields_in(method: str) -> str:
    return method.partition("self.fields = {")[2].partition("\n        }")[0]


def _diff(before: str, after: str) -> str:
    """Each change with a little context, under the first line of its function."""
    old, new = before.splitlines(), after.splitlines()
    hunks = []
    for group in SequenceMatcher(None, old, new, autojunk=False).get_grouped_opcodes(CONTEXT_LINES):
        lines = _heading(old, start=group[0][1], change=group[0][2])
        for tag, old_start, old_end, new_start, new_end in group:
            if tag == "equal":
                lines += [f"  {line}" for line in old[old_start:old_end]]
            else:
                lines += [f"- {line}" for line in old[old_start:old_end]]
                lines += [f"+ {line}" for line in new[new_start:new_end]]
        hunks.append("\n".join(line.rstrip() for line in lines).strip("\n"))
    return "\n\n".join(hunks)


def _heading(lines: list[str], start: int, change: int) -> list[str]:
    """The `def` line of the function that has the change, unless the context from `start` on shows it already."""
    found = next((number for number in range(change - 1, -1, -1) if re.match(r" *def |\S", lines[number])), start)
    indentation, is_function, _ = lines[found].partition("def ")
    if found >= start or not is_function:
        return []
    return [f"  {lines[found]}", *([f"  {indentation}    ..."] if found + 1 < start else [])]
