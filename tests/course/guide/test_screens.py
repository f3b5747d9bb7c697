"""The first screen after a failure."""

import re
from pathlib import Path

import pytest

from course.checker.story import show
from course.checker.tasks import Task
from course.guide import screens
from course.guide.checking import Rerun, Verdict
from course.guide.lessons import LESSONS
from tests.course.guide.screens import assert_visible, first_verdict, workspace_with
from tests.course.mutants import MUTANTS
from tests.course.student import file_before


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "stage", "message"),
    [
        ("a voter stays in its term", "voting", '"term":0,"granted":true'),
        ("a refusal counts as a vote", "voting", '"granted":false'),  # heartbeats follow it
        ("a late vote counts", "voting", '"term":11,"granted":true'),
        ("a refusal names the leader's length", "appending", '"matches":false,"length":4'),
        ("a candidate ignores the winner", "appending", '"op":"append","term":11,"leader":"n1"'),
        ("a leader gives up on a silent follower", "appending", "sent n1 the entries [11]. The message was lost."),
        ("all entries are applied", "committing", '"value":"entry 3 of term 10"'),
        ("all that is loaded is committed", "saving", '"committed":1'),  # a restart follows it
        ("an old write gets the last reply", "sessions", '"seq":1} → {"ok":true,"value":2}'),
        ("a voter forgets its snapshot", "snapshots", '"last_term":10,"length":2'),
    ],
)
def test_the_failure_screen_shows_the_raft_message_behind_the_verdict(tmp_path, name, stage, message):
    mutant = next(one for one in MUTANTS if one.name == name and one.version != "3.0")
    workspace = workspace_with(stage, Path(mutant.write(tmp_path)).read_text("utf-8"))
    verdict = first_verdict(workspace, Rerun(mutant.refused_by.__name__, 1))
    assert_visible(workspace, verdict, verdict.problem, message)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["1.0-build", "1.0-bug", "2.2-bug"])
def test_an_exercise_shows_its_task_its_failure_and_the_last_two_exchanges(name):
    workspace = workspace_with(name, LESSONS[name].template())
    verdict = first_verdict(workspace)
    messages = [show(one) for step in verdict.steps[-2:] for one in (step.exchange.request, step.exchange.reply)]
    assert_visible(workspace, verdict, workspace.lesson.exercise.task, verdict.problem, *messages)


def test_the_failure_screen_suggests_only_locations_that_the_checker_identified():
    text = file_before("voting")
    workspace = workspace_with("voting", text)
    verdict = Verdict(problem="Wrong.", stage="voting", task=Task("voting", "lead"), rerun=Rerun("any", 1))
    screen = screens.task(workspace, verdict)
    assert "mine.py\n" in screen and not re.search("Likely|The task in|line", screen)

    verdict.places = ["renamed", "give_vote", "enter_term"]
    first, second = (text[: text.index(f"def {name}(")].count("\n") + 1 for name in verdict.places[1:])
    places = f"mine.py:{first}   Likely places: `give_vote` (line {first}), `enter_term` (line {second})\n"
    assert places in screens.task(workspace, verdict)
    verdict.places = ["give_vote"]
    assert "The task in `give_vote`" in screens.task(workspace, verdict)
