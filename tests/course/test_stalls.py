"""The check refuses a program that stalls, shows what repeats, and passes one that is only slow."""

import json

import pytest

from course import check
from course.checker.load import BusyCluster
from course.checker.scenario import needs
from course.checker.traffic import Traffic
from course.rules.schedules import survives_random_changes, survives_random_schedules, survives_random_snapshots
from course.runners.runner import Runner
from course.runners.stages import STAGES
from course.schedules import guarantees
from course.solutions.exercises import SOLUTIONS
from tests.course.mutants import MUTANTS
from tests.course.programs import changed, program
from tests.support.processes import REPOSITORY

BY_NAME = {str(mutant): mutant for mutant in MUTANTS}


@pytest.mark.release
def test_the_documented_report_for_a_stalled_commit_matches_the_real_output(tmp_path):
    mutant = BY_NAME["3.2: only the newest entry is committed"]
    story = str(Runner(mutant.write(tmp_path), "3.2").run(mutant.refused_by))
    verdict = story[story.index("This went wrong:") : story.index("\nWhat the threads")]
    assert "`committed` stayed at 2" in verdict
    assert verdict in (REPOSITORY / "docs/course/checker.md").read_text(encoding="utf-8")


@pytest.mark.slow
def test_json_output_includes_the_request_that_keeps_failing(tmp_path, capsys):
    mutant = BY_NAME["3.5: the flag of a pending change outlives its entry"]
    assert check.main(["raft", mutant.write(tmp_path), "--json", "--only", mutant.refused_by.__name__]) == 1
    [result] = json.loads(capsys.readouterr().out)["scenarios"]
    assert result["repeating"][0].startswith("client to n3, `member_remove`: error `busy`, ")
    assert any(text.startswith("n3: `replicate`") for text in result["threads"])


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("op", "scenario"),
    [
        ("put", survives_random_schedules),
        ("session_open", survives_random_snapshots),
        ("snapshot", survives_random_snapshots),
        ("member_add", survives_random_changes),
    ],
)
def test_each_kind_of_request_must_work_after_random_faults(tmp_path, op, scenario):
    line = 'if request["op"] == "status":'
    refusal = f'if request["op"] == "{op}" and self.term > 1:\n            return failure("busy", "")\n        {line}'
    failure = Runner(changed(program("3.5"), [(line, refusal)], tmp_path), "3.5", [1]).run(scenario)
    assert failure.rule == guarantees.PROGRESS and f"`{op}` still failed" in failure.wrong
    assert any(f"`{op}`: error `busy`" in line for line in failure.repetitions)


@pytest.mark.release
def test_a_slow_but_correct_program_passes_the_load_scenarios(tmp_path):
    """It sends one entry with each heartbeat, goes back by one entry, and puts each read into its log."""
    changes = [
        ("ENTRIES_MAX = 1000", "ENTRIES_MAX = 1"),
        ('min(start - 1, reply["length"])', "start - 1"),
        ("lambda: self.has_news_for(other)", "lambda: False"),
        *SOLUTIONS["3.1"],
    ]
    scenarios = [one for group in STAGES.values() for one in group if needs(one) is BusyCluster]
    results = Runner(changed(program("3.5"), changes, tmp_path), "3.5").run_all(scenarios)
    assert [failure for _, failure in results] == [None] * 6


def test_the_stall_report_lists_only_recent_repeated_messages_and_tolerates_bad_fields():
    traffic = Traffic()
    for at, start in [(1, 99), (20, 4), (21, 3), (22, 4), (23, "🚢")]:
        request = {"op": "append", "term": 2, "start": start, "entries": [], "snapshot": 7}
        traffic.add(at, "n1", "n2", request, {"ok": True, "matches": False})
    traffic.add(23, "n1", "n3", {"op": []}, {})
    assert traffic.repetitions(24) == [
        "n1 to n2, `append` without entries: rejected, 4 times in 3.0 s.\n"
        "`term` stayed at 2, `start` moved back and forth between 3 and 4."
    ]
