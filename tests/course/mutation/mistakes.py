"""The mutants of each lesson's sample solution, in the lines that a student writes."""

import ast
import difflib
import hashlib
import textwrap
from collections import Counter
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from course import bug, skeleton
from course.guide.lessons import LESSONS
from course.runners.runner import Runner
from course.runners.stages import stages_before
from course.solutions.exercises import SOLUTIONS
from course.speedup import fast_program
from tests.course.student import file_before
from tests.mutation import operators, slips

SURVIVORS = Path(__file__).with_name("survivors.txt")


@dataclass(frozen=True)
class Mistake:
    lesson: str
    function: str
    description: str
    text: str  # of the whole program

    def __str__(self):
        return f"{self.lesson} {self.function}: {self.description}"


def before_and_after(name):
    """The student's file when a lesson begins, and the sample solution."""
    lesson, raft = LESSONS[name], skeleton.PROGRAM.read_text("utf-8")
    if name == "speed":
        return raft, fast_program()
    if name == "reading":
        return raft, with_changes(raft, SOLUTIONS["3.1"])
    if lesson.is_stage:
        return file_before(stages_before(name)[-1]) if stages_before(name) else skeleton.skeleton(), file_before(name)
    changes = [bug.BUGS[lesson.version][::-1]] if name.endswith("bug") else SOLUTIONS[lesson.version]
    return lesson.template(), with_changes(lesson.template(), changes)


def with_changes(text, changes):
    for old, new in changes:
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    return text


@cache
def mistakes(lesson):
    """Each different program that one change makes."""
    before, after = before_and_after(lesson)
    lines = after.splitlines(keepends=True)
    blocks = difflib.SequenceMatcher(None, before.splitlines(keepends=True), lines, autojunk=False).get_opcodes()
    written = {number + 1 for kind, _, _, start, end in blocks if kind != "equal" for number in range(start, end)}
    found, counts = {}, Counter()
    for function in (node for node in ast.walk(ast.parse(after)) if isinstance(node, ast.FunctionDef)):
        for description, places, old, new in _changes(function):
            if not any(place.lineno in written for place in places):
                continue
            code = operators.replaced(function, old, new)
            indented = textwrap.indent(code + "\n", " " * function.col_offset)
            text = "".join([*lines[: function.lineno - 1], indented, *lines[function.end_lineno :]])
            if text not in found and code != ast.unparse(function) and _compiles(code):
                counts[function.name, description] += 1
                count = counts[function.name, description]
                found[text] = Mistake(lesson, function.name, description + f" #{count}" * (count > 1), text)
    return list(found.values())


def _changes(function):
    for old, new in [*(change[1:] for change in operators.changes(function)), *slips.in_expressions(function)]:
        was = ast.unparse(old)
        yield f"delete {was}" if isinstance(new, ast.Pass) else f"{was} -> {ast.unparse(new)}", [old], old, new
    yield from slips.in_blocks(function)


def _compiles(code):
    try:
        return compile(code, "", "exec")
    except SyntaxError:  # such as `break` outside its loop
        return None


def shuffled(seed):
    """The mistakes of all lessons. Changing a sample solution doesn't reorder the others."""
    everything = [mistake for lesson in LESSONS for mistake in mistakes(lesson)]
    return sorted(everything, key=lambda mistake: hashlib.sha256(f"{seed} {mistake}".encode()).digest())


def known_survivors():
    """The names of the mutants that the check is known to accept."""
    return {line for line in SURVIVORS.read_text("utf-8").splitlines() if line and not line.startswith("#")}


def runner(lesson, changes, directory):
    """Return a checker for the lesson's sample solution with these changes."""
    (directory / "mine.py").write_text(with_changes(before_and_after(lesson)[1], changes), encoding="utf-8")
    return Runner(str(directory / "mine.py"), "3.2" if LESSONS[lesson].is_stage else LESSONS[lesson].version)
