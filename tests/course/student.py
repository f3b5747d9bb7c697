"""The files of a student who follows write.md and finish.md, one method at a time."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path

from course import skeleton
from course.checker.scenario import Failure, Scenario
from course.runners.runner import Runner
from course.runners.stages import STAGES, in_running_order
from course.schedules.search import is_random
from course.solutions.steps import STEPS, file_before
from tests.support.processes import REPOSITORY

TEXT = "".join((REPOSITORY / "docs" / "course" / page).read_text("utf-8") for page in ("write.md", "finish.md"))
SECTIONS = dict(re.findall(r"^## Stage \d: (\w+)\n(.*?)(?=^## )", TEXT, re.MULTILINE | re.DOTALL))
UNCHECKED = ("open_file", "has_news_for")  # the check can't tell whether these are changed
IN_THE_TEXT = [
    (stage, method)
    for stage, section in SECTIONS.items()
    for method in dict.fromkeys(re.findall(r"\*\*`(\w+)", section))
    if method not in UNCHECKED
]


def edits(last_stage: str) -> list[tuple[str, str, str]]:
    """Each step through a stage, with the program after it."""
    done = []
    for stage in list(SECTIONS)[: list(SECTIONS).index(last_stage) + 1]:
        methods = [method for its_stage, method in STEPS if its_stage == stage]
        done += [(stage, method, file_before(stage, following)) for method, following in pairwise([*methods, None])]
    return done


def with_all_todos(text: str) -> str:
    """The same program of a student who never deletes a comment."""
    lines = text.splitlines(keepends=True)
    for name, method in reversed(skeleton.methods(text).items()):
        lines.insert(method.body[0].end_lineno, "".join(skeleton.stub(name)[:-1]))
    return "".join(lines)


def staged(stage: str) -> list[Scenario]:
    return [scenario for scenario in in_running_order(STAGES[stage]) if not is_random(scenario)]


def first_failure(text: str, scenarios: Sequence[Scenario], directory: Path) -> Failure | None:
    (directory / "mine.py").write_text(text, encoding="utf-8")
    runner = Runner(str(directory / "mine.py"), "3.2", seeds=[1])
    with closing(runner.run_all(scenarios)) as results:
        failure = next((failure for _, failure in results if failure), None)
    assert runner.unsimulated is None
    return failure
