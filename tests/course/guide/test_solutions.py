"""Which sample solutions the guide shows, and how."""

import ast
import re

import pytest

from course.checker.tasks import TASKS
from course.guide import solutions
from course.guide.checking import Verdict, judge
from course.guide.folding import fold
from course.guide.lessons import LESSONS
from course.solutions import samples
from tests.course.student import file_before

VOTES_TWICE = (' and self.vote in (None, request["candidate"])', "")
NEVER_LEADS = ("self.leader = self.name", "self.leeder = self.name")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "next_method", "mistake", "shown"),
    [
        ("voting", "give_vote", None, ""),  # `enter_term` can't be tested yet
        ("voting", "hold_election", VOTES_TWICE, "enter_term"),  # `give_vote` would give its discovery away
        ("voting", None, VOTES_TWICE, "ask_for_vote hold_election enter_term"),
        ("voting", None, NEVER_LEADS, "ask_for_vote hold_election enter_term"),
        ("voting", None, None, "lead ask_for_vote hold_election give_vote enter_term"),
        ("appending", "lead_write", None, "replicate lead"),
        ("committing", "lead_write", None, "replicate append apply_committed"),
        ("committing", "lead", None, "lead_write replicate commit append apply_committed"),
        ("appending", "replicate", VOTES_TWICE, ""),
    ],
)
def test_only_steps_that_have_passed_have_a_solution(tmp_path, stage, next_method, mistake, shown):
    file, messages = tmp_path / "mine.py", []
    file.write_text(file_before(stage, next_method).replace(*mistake or ("", "")), encoding="utf-8")
    judge(LESSONS[stage], file, None, messages.append)
    verdict = messages[-1]
    text = solutions.text(LESSONS[stage], verdict, 80) if solutions.is_available(verdict) else ""
    assert re.findall(r"solution for `(\w+)`", text) == shown.split()


@pytest.mark.slow
def test_each_finished_lesson_has_a_solution():
    for lesson in LESSONS.values():
        verdict = Verdict(is_finished=True, passed=[task for task in TASKS if task.stage == lesson.name])
        assert solutions.text(lesson, verdict, 80).count("Sample solution") == max(1, len(verdict.passed))


@pytest.mark.slow
def test_folded_code_means_the_same_and_fits_in_80_columns():
    def meaning(code):
        return re.sub(r"(\\n|\s)+", " ", ast.dump(ast.parse(code)))  # a docstring may have other line breaks

    for task in TASKS:
        code = samples.of_task(task).code.partition("def __init__")[0]  # which has gaps, so it may not parse
        folded = fold(code, 79)
        assert meaning(folded) == meaning(code)
        assert [row for row in folded.splitlines() if len(row) > 79] == []
