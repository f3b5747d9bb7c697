"""Random schedules find races, tell them briefly, and tell them the same way everywhere."""

import json
import os
import re
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from course import check
from course.rules.schedules import (
    reads_under_random_schedules,
    survives_random_changes,
    survives_random_crashes,
    survives_random_schedules,
    survives_random_snapshots,
)
from course.runners.runner import Runner
from course.schedules import guarantees
from course.schedules.actions import Pause, TimeOut
from course.schedules.run import Job
from course.schedules.search import SEEDS
from course.simulation.simulator import Simulator
from tests.course.play.playing import run_in
from tests.course.programs import VARIANTS, changed, program
from tests.course.races import RACES, RACES_WITH_CHANGES, RACES_WITH_CRASHES, RACES_WITH_SNAPSHOTS
from tests.support.processes import REPOSITORY
from tests.support.proving import few

MANUAL = (REPOSITORY / "docs" / "course" / "checker.md").read_text(encoding="utf-8")
PYTHONS = [sys.executable, *sorted(Path.home().glob(".pyenv/versions/3.1[5-9].*/bin/python3"))]


@pytest.mark.slow
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize("name", few(RACES | RACES_WITH_CRASHES))
def test_the_default_seeds_find_each_race_and_produce_a_short_report(tmp_path, name):
    copy = changed(program("3.2"), (RACES | RACES_WITH_CRASHES)[name], tmp_path)
    failure = Runner(copy, "3.2").run(survives_random_schedules if name in RACES else survives_random_crashes)
    assert failure.is_judged and not failure.crash and failure.seed in SEEDS
    assert 3 < len(failure.steps) <= 25, str(failure)


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("name", RACES_WITH_SNAPSHOTS | RACES_WITH_CHANGES)
def test_the_default_seeds_find_snapshot_and_membership_bugs(tmp_path, name):
    has_changes = name in RACES_WITH_CHANGES
    version, scenario = ("3.5", survives_random_changes) if has_changes else ("3.4", survives_random_snapshots)
    copy = changed(program(version), (RACES_WITH_SNAPSHOTS | RACES_WITH_CHANGES)[name], tmp_path)
    failure = Runner(copy, version).run(scenario)
    assert failure.is_judged and 3 < len(failure.steps) <= 25, str(failure)


@pytest.mark.release
def test_the_documented_failure_reproduces_from_its_seed_on_every_python_version(tmp_path, capsys):
    copy = changed(program("3.1"), RACES["give_vote has no lock"], tmp_path)
    assert check.main(["3.1", copy, "--only", "survives_random_schedules"]) == 1
    said = capsys.readouterr().out
    story = said[said.index("This happened:") : said.index("\nWhy it matters")]
    assert story in MANUAL
    arguments = re.search(r"draw it: .* (-m .* --seed \d+) --html", said)[1].split()
    for number, python in enumerate(PYTHONS, 1):
        environment = {**os.environ, "PYTHONHASHSEED": str(number)}
        ran = subprocess.run([python, *arguments], cwd=REPOSITORY, env=environment, capture_output=True, text=True)
        # Each Python names itself in the commands that it prints.
        theirs, ours = (re.sub(r"\S+ -m course", "", text) for text in (ran.stdout, said))
        assert (ran.returncode, theirs, ran.stderr) == (1, ours, ""), python


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("file", few([program("3.3"), *sorted(VARIANTS.glob("*.py"))]), ids=lambda file: file.stem)
def test_replaying_the_recorded_actions_reproduces_the_run(file):
    with closing(Simulator(str(file), ["course.check"])) as simulator:
        for seed in (3, 4):
            job = Job(survives_random_crashes, "3.3", seed, wants_story=True)
            first = simulator.run(job, seed)
            assert first.broken is None and len(first.actions) > 5
            assert simulator.run(replace(job, actions=first.actions), seed) == first


@pytest.mark.slow
def test_adding_a_print_statement_does_not_change_the_schedule(tmp_path):
    records = []
    for line in ("", 'print("🚢", self.term, flush=True)'):
        copy = changed(program("3.2"), [("may_vote = ", f"{line}\n            may_vote = ")], tmp_path)
        runner = Runner(copy, "3.2", [3])
        assert runner.run(survives_random_schedules) is None
        records.append(runner.records[survives_random_schedules])
    assert records[0].steps == records[1].steps and "🚢 " in records[1].output["n1"]


@pytest.mark.parametrize(
    ("changes", "broken"), few([(RACES["a gap before the vote is noted"], guarantees.ONE_VOTE), ([], None)])
)
def test_actions_can_be_written_by_hand(tmp_path, changes, broken):
    copy = changed(program("3.2"), changes, tmp_path)
    line = Path(copy).read_text(encoding="utf-8").split("if granted:")[0].count("\n")
    actions = [Pause(0.1, "n3", f"line {line}", 0.05), TimeOut(0.2, "n1"), TimeOut(0.2001, "n2")]
    with closing(Simulator(copy, ["course.check"])) as simulator:
        report = simulator.run(Job(survives_random_schedules, "3.2", 1, actions))
    assert (report.broken, report.actions) == (broken, actions)


@pytest.mark.release
def test_five_nodes_are_used_only_if_the_program_reads_the_course_nodes_variable(tmp_path, monkeypatch):
    monkeypatch.setenv("COURSE_NODES", "2")
    of_three = [('int(os.environ.get("COURSE_NODES", 3))', "3"), *RACES["two votes of five win"]]
    page = tmp_path / "story.html"
    for changes, has_five in [([], True), (of_three, False)]:
        copy = changed(program("3.2"), changes, tmp_path)
        assert check.main(["raft", copy, "--only", "survives_random_crashes", "--seed", "4", "--html", str(page)]) == 0
        assert any(event.get("name") == "n5" for event in run_in(page)["events"]) == has_five
        assert check.main(["raft", copy, "--only", "gives_its_vote"]) == 0


@pytest.mark.release
def test_a_stale_read_is_found_and_the_json_report_includes_its_seed(capsys):
    only = ["--only", reads_under_random_schedules.__name__, "--seed", "100", "--seeds", "9"]
    assert check.main(["raft", str(program("3.2")), "--json", *only]) == 1
    [result] = json.loads(capsys.readouterr().out)["scenarios"]
    assert result["wrong"].startswith("A read was stale.") and result["judged"]
    assert result["group"] == "reading" and result["seed"] in range(100, 109)


def test_the_manual_and_the_usage_name_the_default_seeds():
    assert f"the seeds {SEEDS[0]} to {SEEDS[-1]}," in MANUAL and f"instead of {len(SEEDS)}," in check.__doc__
