"""A student who writes the obvious version sees its harm first, and learns the rule only after finding it."""

import ast
import re
from urllib.request import urlopen

import pytest

from course import check, hint, skeleton
from course.checker.scenario import rule_of
from course.discoveries import DISCOVERIES, PLANNED, QUESTION
from course.guide import screens
from course.reporting.briefs import BRIEFS
from course.solutions.obvious import obvious
from course.solutions.steps import STEPS, file_before, file_with
from tests.course.guide.screens import assert_visible, first_verdict, workspace_with
from tests.course.play.playing import post, serving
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
    discovery = DISCOVERIES[name]
    done = STEPS[: STEPS.index((discovery.stage, discovery.named_after or discovery.tested_after)) + 1]
    said = report(file_with(discovery.stage, done), capsys)
    assert discovery.rule in said and f"-m course.play {name}" in said and "planned" not in said


@pytest.mark.slow
def test_a_wrong_attempt_at_a_rule_is_not_called_planned(capsys):
    text = obvious("wrong-winner").replace(">= len(self.log)", '>= len(self.log) and request["last_term"] >= 0')
    said = report(text, capsys)
    assert "planned" not in said and "The rule that was broken" in said


@pytest.mark.slow
def test_a_rule_that_breaks_in_a_later_stage_is_not_called_planned(capsys):
    text = skeleton.TITLE + file_before("appending").partition("\n")[2]
    said = report(text.replace('self.vote in (None, request["candidate"])', "True"), capsys)
    votes_once = next(one for one in check.STAGES["voting"] if one.__name__ == "votes_once")
    assert "planned" not in said and rule_of(votes_once) in said


def test_nothing_that_a_student_reads_beforehand_gives_a_rule_away():
    briefs = [brief for (stage, _), brief in BRIEFS.items() if stage in skeleton.STAGES]
    methods = skeleton.methods(skeleton.skeleton())
    stubs = [ast.get_docstring(methods[name]) for name in skeleton.LEFT_OUT]
    assert re.findall(SPOILERS, " ".join([TASKS, *briefs, *stubs])) == []


@pytest.mark.parametrize("name", DISCOVERIES)
def test_each_rule_has_a_folded_recipe_and_hints_that_begin_with_a_question(name, capsys):
    assert f"<details><summary><code>{name}</code>" in RECIPES
    assert hint.main([name]) == 0
    assert "?" in capsys.readouterr().out


@pytest.mark.slow
def test_a_leader_that_waits_for_every_node_is_not_told_that_it_has_found_the_rule(capsys):
    text, count = re.subn(r"\]\)\[len\(NAMES\) // 2\]", "])[0]", obvious("undone-commit"))
    assert count == 1 and "Figure 8" not in report(text, capsys)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["late-message", "old-answer"])
def test_the_player_shows_the_failure_of_an_obvious_version_without_its_rule(name):
    with serving(name) as url:
        page = urlopen(url, timeout=60).read().decode()
        run = post(f"{url}run", {"source": "check", "moves": [], "until": 60})
    assert QUESTION in str(run["events"][-1]) and "The rule that" not in str(run)
    assert '"You can work it out from this run."' in page


@pytest.mark.slow
def test_a_finished_stage_names_its_rules(capsys):
    said = report(skeleton.TITLE + file_before("appending").partition("\n")[2], capsys, "voting")
    assert DISCOVERIES["two-winners"].rule in said and said.endswith("All of this holds.")
