"""Helpers that show a program to the guide, and look at its first screen."""

import pytest

from course.guide import screens
from course.guide.checking import Verdict, judge
from course.guide.lessons import LESSONS
from course.guide.terminal import wrap
from course.guide.workspace import Workspace

TEXT_AREAS = [(140, 9), (80, 19)]  # of terminals with 12 and 24 rows


def workspace_with(lesson, text):
    workspace = Workspace()
    workspace.enter(LESSONS[lesson])
    workspace.file.write_text(text, encoding="utf-8")
    return workspace


def first_verdict(workspace, last=None):
    def stop(message):
        if isinstance(message, Verdict) and message.problem:
            raise StopIteration(message)

    with pytest.raises(StopIteration) as stopped:
        judge(workspace.lesson, workspace.file, last, stop)
    return stopped.value.value


def assert_visible(workspace, verdict, *texts):
    for width, rows in TEXT_AREAS:
        screen = "\n".join(wrap(screens.task(workspace, verdict, width, rows), width)[:rows])
        assert [text for text in texts if "".join(text.split()) not in "".join(screen.split())] == [], screen
