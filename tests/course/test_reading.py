"""Reads in programs that have snapshots and changes of the members."""

import pytest

from course import check
from course.rules import later_reading, schedules
from course.runners.runner import Runner
from course.runners.stages import WITH_READING, stages_up_to
from course.solutions.exercises import SOLUTIONS
from tests.course.programs import changed, program
from tests.course.solutions import READ_INDEX
from tests.support.proving import few


def chosen(*words):
    file = str(program("3.5"))
    return check.choose(check.parse(["raft", file, *words]), file)


def test_naming_a_single_stage_adds_no_combined_read_scenarios():
    for stage in check.STAGES:
        assert list(chosen(stage).items()) == list(stages_up_to(stage).items())


def test_stages_can_be_named_in_any_order():
    groups = chosen("snapshots", "reading")
    assert list(groups)[3:] == ["Stage 4: saving", "Stage 5: reading", "Stage 6: sessions", "Stage 7: snapshots"]
    assert groups["Stage 7: snapshots"] == check.STAGES["snapshots"] + WITH_READING["snapshots"]
    assert list(chosen("reading", "--json", "snapshots", "reading").items()) == list(groups.items())
    with pytest.raises(check.Misuse):
        chosen("members", "raeding")


def test_each_scenario_of_a_combination_runs_alone():
    for group in WITH_READING.values():
        for scenario in group:
            assert list(chosen("--only", scenario.__name__).values()) == [[scenario]]


OLD_READ = ("if not self.may_read:", "if self.committed == 0:")
EARLY_READS = {
    "its own snapshot": OLD_READ,
    "any commit count": ("if self.term_before(self.applied) == self.term:", "if True:"),
    "its leader's snapshot": ('snapshot = request["snapshot"]', 'snapshot, self.may_read = request["snapshot"], True'),
    "its election": ("if not self.may_read:", "if not self.may_read and self.leader != self.name:"),
}


@pytest.mark.slow
@pytest.mark.parametrize("version", ["3.4", "3.5"])
def test_a_restart_from_a_snapshot_does_not_cause_a_stale_read(version):
    assert Runner(str(program(version)), version).run(later_reading.reads_nothing_from_an_old_snapshot) is None


@pytest.mark.parametrize("trusted", few(EARLY_READS))
def test_a_node_that_serves_reads_too_early_after_a_restart_fails_the_check(tmp_path, trusted):
    copy = changed(program("3.4"), [EARLY_READS[trusted]], tmp_path)
    failure = Runner(copy, "3.4").run(later_reading.reads_nothing_from_an_old_snapshot)
    assert failure.blames_its_rule() and "stale read" in failure.wrong


@pytest.mark.release
def test_the_skeleton_read_logic_still_passes_the_snapshots_stage(tmp_path):
    copy = changed(program("3.4"), [OLD_READ], tmp_path)
    assert check.check(copy, "3.2", {"Snapshots": check.STAGES["snapshots"]}, [1, 2]).failure is None


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("changes", "seeds"),
    [(READ_INDEX, 10), (SOLUTIONS["3.1"], 50), (READ_INDEX, 50)],
    ids=["heartbeats-10", "log-50", "heartbeats-50"],
)
def test_linearizable_reads_pass_together_with_all_stages(tmp_path, changes, seeds):
    copy = changed(program("3.5"), changes, tmp_path)
    assert check.main(["raft", copy, "members", "reading", "--strict", "--seeds", str(seeds)]) == 0


def reads_alone_if(condition):
    line = 'if request["op"] == "get":\n'
    return line, f'{line}            if {condition}:\n                return self.read(request["key"])\n'


MISTAKES = {
    later_reading.reads_with_most_members: ("count >= self.majority()", "count > len(NAMES) // 2"),
    later_reading.a_removed_node_confirms_no_read: (
        "number for name in self.members",
        "number for name in self.confirmed",
    ),
    schedules.reads_under_random_crashes: reads_alone_if("self.sessions"),
    schedules.reads_under_random_snapshots: reads_alone_if("self.base"),
    schedules.reads_under_random_changes: reads_alone_if("self.is_outside()"),
}
"""By the scenario that refuses it: a change to the solution READ_INDEX."""


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("scenario", few(MISTAKES))
def test_combined_read_scenarios_catch_each_planted_bug(tmp_path, scenario):
    failure = Runner(changed(program("3.5"), [*READ_INDEX, MISTAKES[scenario]], tmp_path), "3.2").run(scenario)
    assert failure.blames_its_rule() and '"get"' in str(failure), str(failure)


@pytest.mark.release
def test_a_read_quorum_that_ignores_membership_changes_passes_the_individual_stages(tmp_path):
    copy = changed(program("3.5"), [*READ_INDEX, MISTAKES[later_reading.reads_with_most_members]], tmp_path)
    assert (
        check.check(copy, "3.2", {stage: check.STAGES[stage] for stage in ("reading", "members")}, [1]).failure is None
    )
