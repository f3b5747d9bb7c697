"""A student who writes the obvious version sees its harm first, and learns the rule only after finding it."""

import ast
import json
import re
from pathlib import Path

import pytest

from course import check, handout, hint, skeleton
from course.checker.scenario import rule_of
from course.discoveries import DISCOVERIES, PLANNED, QUESTION, SCENARIOS
from course.guide import screens
from course.reporting.briefs import BRIEFS
from course.solutions.obvious import OBVIOUS, obvious
from course.solutions.steps import file_before
from tests.course.attempts import ATTEMPTS
from tests.course.guide.screens import assert_visible, first_verdict, workspace_with
from tests.course.mutation.mistakes import with_changes
from tests.course.play.playing import run_in
from tests.support.processes import REPOSITORY

TASKS, _, RECIPES = (REPOSITORY / "docs" / "course" / "write.md").read_text("utf-8").partition("## The recipes")
SPOILERS = r"(?i)fsync|voted for someone|election restriction|Figure 8|up.to.date|last entr\w+ first|one vote"


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def report(text, capsys, *arguments):
    with open("mine.py", "w", encoding="utf-8") as file:
        file.write(text)
    check.main(["raft", "mine.py", *arguments])
    return " ".join(capsys.readouterr().out.split())


@pytest.mark.slow
@pytest.mark.parametrize("name", DISCOVERIES)
def test_the_first_screen_shows_the_harm_of_the_obvious_version_but_not_the_rule(name):
    workspace = workspace_with(DISCOVERIES[name].stage, obvious(name))
    verdict = first_verdict(workspace)
    assert verdict.planned == DISCOVERIES[name] and verdict.rerun.scenario == verdict.planned.scenario
    assert re.search("two leaders|lost|old value", verdict.problem)
    assert_visible(workspace, verdict, PLANNED, verdict.problem, QUESTION)
    assert not re.search(SPOILERS, screens.task(workspace, verdict) + verdict.details)
    assert verdict.planned.hints[0] in screens.hints(workspace.lesson, 1, verdict.planned).replace("\n", " ")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["two-winners", "late-message", "undone-commit"])
def test_the_right_rule_passes_immediately_and_is_then_named(name, capsys):
    said = report(obvious(name, has_rule=True), capsys, DISCOVERIES[name].stage)
    assert DISCOVERIES[name].rule in said and f"mine.py --check raft --only {name}" in said and PLANNED not in said


@pytest.mark.slow
@pytest.mark.ci_cases(8)
@pytest.mark.parametrize(("name", "attempt"), [(name, attempt) for name in ATTEMPTS for attempt in ATTEMPTS[name]])
def test_a_wrong_attempt_sees_what_went_wrong_but_no_rule(name, attempt, capsys):
    discovery = DISCOVERIES[name]
    said = report(with_changes(obvious(name), ATTEMPTS[name][attempt]), capsys, discovery.stage, "--html", "a.html")
    assert PLANNED in said or "went wrong:" in said
    assert f"--only {name}" in said and ("crashed:" in said or said.endswith(f"course.hint {name}"))
    run = run_in(Path("a.html"))
    shown = " ".join([said, run["title"], run["about"], json.dumps(run["events"][-1])])
    assert not re.search("obvious|The rule that|Why it matters|Your next task|§", shown)
    assert [scenario for scenario in discovery.aliases() if scenario in shown] == []


@pytest.mark.slow
def test_a_student_who_adds_the_noop_first_is_told_how_to_watch_the_harm(capsys):
    text = skeleton.TITLE + re.sub(*OBVIOUS["undone-commit"], file_before("committing")).partition("\n")[2]
    said = report(text, capsys, "committing")
    assert "leave out the `noop`" in said and "--only undone-commit-2" in said and "The rule that" not in said


@pytest.mark.slow
def test_graders_keep_the_old_names_and_only_what_the_scenario_observed(capsys):
    for name in ("votes_once", "two-winners"):
        [result] = json.loads(report(obvious("two-winners"), capsys, "--only", name, "--json"))["scenarios"]
        assert (result["name"], result["wrong"]) == ("votes_once", "n3 voted for both n1 and n2 in term 10.")
        assert "leader" not in " ".join(result["story"])


@pytest.mark.slow
def test_neither_a_passing_scenario_nor_a_typo_gives_a_rule_away(capsys):
    attempt = with_changes(obvious("undone-commit"), ATTEMPTS["undone-commit"]["tests the last entry of the log"])
    assert "undone-commit-3 passes." in report(attempt, capsys, "--only", "undone-commit-3")
    said = report(obvious("two-winners"), capsys, "--only", "two-winner")
    assert "Did you mean two-winners?" in said and "votes_once" not in said


@pytest.mark.slow
def test_the_printed_output_comes_from_the_run_that_the_story_tells(capsys):
    text = obvious("two-winners").replace(
        "if granted:", 'print("asked by", request["candidate"])\n            if granted:'
    )
    assert "n2: asked by n1 n2: asked by n3 This happened:" in report(text, capsys)


def test_each_alias_names_one_scenario():
    names = [one.__name__ for group in check.STAGES.values() for one in group]
    assert sorted(SCENARIOS.values()) == sorted(set(names) & set(SCENARIOS.values()))


@pytest.mark.slow
def test_a_rule_that_breaks_in_a_later_stage_is_not_called_planned(capsys):
    text = skeleton.TITLE + file_before("appending").partition("\n")[2]
    said = report(text.replace('self.vote in (None, request["candidate"])', "True"), capsys)
    votes_once = next(one for one in check.STAGES["voting"] if one.__name__ == "votes_once")
    assert PLANNED not in said and rule_of(votes_once) in said


def test_nothing_that_a_student_reads_beforehand_gives_a_rule_away():
    briefs = [brief for (stage, _), brief in BRIEFS.items() if stage in skeleton.STAGES]
    methods = skeleton.methods(skeleton.skeleton())
    stubs = [ast.get_docstring(methods[name]) for name in skeleton.LEFT_OUT]
    assert re.findall(SPOILERS, " ".join([TASKS, *briefs, *stubs])) == []
    readme = (REPOSITORY / "README.md").read_text("utf-8").partition("## Learn how it works")[2].partition("\n## ")[0]
    goals = (REPOSITORY / "docs" / "course" / "safety.md").read_text("utf-8")
    assert re.findall(f"{SPOILERS}|fdatasync|current term|own term|only once", readme + goals) == []


@pytest.mark.parametrize("name", DISCOVERIES)
def test_each_rule_has_a_folded_recipe_and_hints_that_begin_with_a_question(name, capsys):
    assert f"<details><summary><code>{name}</code>" in RECIPES
    assert hint.main([name]) == 0
    assert "?" in capsys.readouterr().out


def test_the_handout_has_no_recipes():
    assert "<details>" not in handout.handout()["docs/course/write.md"]


@pytest.mark.slow
def test_a_finished_stage_names_its_rules(capsys):
    said = report(skeleton.TITLE + file_before("appending").partition("\n")[2], capsys, "voting")
    assert DISCOVERIES["two-winners"].rule in said and said.endswith("All of this holds.")
