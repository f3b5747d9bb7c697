"""The check refuses each program of the course once a safety rule is taken out, and says which rule."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from course import check
from course.checker.scenario import rule_of
from course.rules import (
    appending,
    committing,
    majorities,
    members,
    promises,
    reading,
    saving,
    sessions,
    snapshots,
    voting,
)
from course.runners.runner import Runner
from course.schedules.search import is_random
from tests.course.mutants import MUTANTS, Mutant
from tests.support.processes import REPOSITORY, ps
from tests.support.proving import size

DIFFERENT = size(list({(mutant.name, mutant.refused_by): mutant for mutant in MUTANTS}.values()), MUTANTS)
"""Most mutants exist for several versions. The long form tries all of them, and the others take the latest."""
SAMPLED = (
    majorities.commits_nothing_alone,
    voting.votes_once,
    appending.compares_the_entry_before,
    committing.counts_only_its_own_term_in_a_long_log,
    saving.remembers_its_vote,
    sessions.repeats_the_reply,
    snapshots.survives_a_crash_at_each_fsync,
    members.commits_its_noop_before_a_change,
    reading.leader_asks_a_majority,
)


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize(
    "mutant",
    [
        pytest.param(one, id=str(one), marks=[] if one.refused_by in SAMPLED else pytest.mark.release)
        for one in DIFFERENT
    ],
)
def test_each_mutant_is_refused(tmp_path: Path, mutant: Mutant) -> None:
    failure = Runner(mutant.write(tmp_path), mutant.version).run(mutant.refused_by)
    assert failure is not None
    assert not re.search("SyntaxError|IndentationError|NameError", str(failure)), str(failure)
    assert str(failure).split()[-3:] == rule_of(mutant.refused_by).split()[-3:]
    assert failure.blames_its_rule() or failure.crash, str(failure)


@pytest.mark.slow
def test_each_version_is_checked_with_the_scenarios_that_catch_its_mutants(tmp_path: Path) -> None:
    for mutant in MUTANTS:
        scenarios = [one for group in check.groups_of(mutant.version).values() for one in group]
        assert mutant.refused_by in scenarios + check.STAGES["reading"], mutant
        assert mutant.write(tmp_path)


def test_each_rule_names_its_section_and_has_a_mutant() -> None:
    groups = [*check.groups_of("3.0").values(), *check.groups_of("3.5").values(), check.STAGES["reading"]]
    rules = {scenario for group in groups for scenario in group if scenario.__module__ != promises.__name__}
    rules -= set(filter(is_random, rules))  # test_schedules.py has theirs
    assert rules == {mutant.refused_by for mutant in MUTANTS}
    assert [rule for rule in map(rule_of, rules) if "§" not in rule or "\n" in rule] == []


@pytest.mark.slow
def test_a_failure_report_lists_the_events_and_ends_with_the_broken_rule(tmp_path: Path) -> None:
    [mutant] = [mutant for mutant in MUTANTS if str(mutant) == "3.1: an old leader is obeyed"]
    command = [sys.executable, "-m", "course.check", "3.1", mutant.write(tmp_path)]
    ran = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=200)
    assert (ran.returncode, ran.stderr) == (1, "")
    story = ran.stdout[ran.stdout.index("This happened:") : ran.stdout.index("\nThe output of each process")]
    assert story.endswith("replies with the current term (§5.1).\n")
    assert story in (REPOSITORY / "docs" / "course" / "checker.md").read_text(encoding="utf-8")
    assert str(tmp_path) not in ps("-A", "-o", "args=")
