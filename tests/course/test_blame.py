"""The check blames only a rule that the program broke. test_refusals.py shows that it does blame those."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from course import hint, skeleton
from course.checker.slips import slips_in
from course.checker.source import Source
from course.checker.tasks import TASKS, next_task, number_of, parts_of
from course.rules import appending, committing, partitions, promises, saving, schedules, voting
from course.runners.stages import STAGES, in_running_order, last_task_for
from course.runners.steps import acknowledgement, awaited_task
from tests.course.programs import VARIANTS, program
from tests.course.slips import SLIPS, THREAD, VOTE, Slip
from tests.course.student import IN_THE_TEXT, SECTIONS, STEPS, file_before, first_failure, staged, with_all_todos
from tests.support.proving import few, size


def source_of(text: str, directory: Path) -> Source:
    (directory / "mine.py").write_text(text, encoding="utf-8")
    return Source(str(directory / "mine.py"))


def method_in(sentence: str) -> str:
    return sentence and sentence.split("`")[-2 if "`Node`" in sentence else 1]


def expect_no_blame(failure, said: str) -> None:
    text = " ".join(str(failure).split())
    assert said in text and failure.is_judged and not failure.blames_its_rule(), text
    assert "was broken" not in text and "Why it matters" not in text


# --- one method at a time -------------------------------------------------------------------------------------------


def test_the_tasks_and_the_scenarios_are_in_the_order_of_the_text() -> None:
    parts = [(part.stage, part.method) for task in TASKS for part in parts_of(task)]
    assert list(dict.fromkeys(parts)) == IN_THE_TEXT
    for group in STAGES.values():
        ordered = in_running_order(group)
        assert sorted(ordered, key=group.index) == group and sorted(ordered, key=last_task_for) == ordered


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("stage", few(SECTIONS))
def test_each_failure_points_to_the_method_that_comes_next(tmp_path: Path, stage: str) -> None:
    """Only the long form repeats the scenarios that passed at the step before."""
    scenarios, failed = staged(stage), None
    for method in [method for its_stage, method in STEPS if its_stage == stage]:
        failure = first_failure(file_before(stage, method), scenarios, tmp_path)
        expect_no_blame(failure, f"See the {stage} stage")
        assert method_in(failure.next_task) == method and not failure.suspects, str(failure)
        assert awaited_task(failure) == TASKS[number_of(stage, method)], str(failure)
        said = acknowledgement(failure)
        assert bool(said) == bool(failed)
        if failed and stage in skeleton.STAGES:
            # Figure 8 also passes before `replicate` calls `commit`, because nothing is committed yet.
            is_tested = failure.scenario is not failed or (stage, method) == ("committing", "lead")
            assert ("passes its" if is_tested else "can't be tested") in said
        failed = failure.scenario
        scenarios = size(scenarios[scenarios.index(failure.scenario) :], scenarios)
    assert first_failure(file_before(stage), size(scenarios[:1], scenarios), tmp_path) is None


@pytest.mark.slow
def test_a_regression_from_a_half_finished_change_is_attributed_to_the_missing_method(tmp_path: Path) -> None:
    failure = first_failure(file_before("snapshots", "propose"), [committing.commits_with_a_majority], tmp_path)
    expect_no_blame(failure, "no method `propose`")


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("stage", skeleton.STAGES)
def test_the_next_task_is_determined_by_the_code_not_by_todo_comments(tmp_path: Path, stage: str) -> None:
    for method in [*skeleton.STAGES[stage], None]:
        text = file_before(stage, method)
        for variant in (with_all_todos(text), re.sub(r" +# TODO.*\n", "", text).replace(" pass\n", " print(1)\n")):
            assert method_in(next_task(source_of(variant, tmp_path), number_of(stage), False)) == (method or "")


def test_a_task_solved_with_different_code_is_not_reported_as_unfinished(tmp_path: Path) -> None:
    text = with_all_todos(file_before("members")).replace("has(", "contains(").replace('{"op": "noop"}', "NOOP")
    assert next_task(source_of(text + 'NOOP = {"op": "noop"}', tmp_path), number_of("members"), False) == ""


@pytest.mark.slow
def test_a_rule_violation_is_reported_even_when_later_methods_are_unimplemented(tmp_path: Path) -> None:
    text = with_all_todos(file_before("voting", "hold_election"))
    failure = first_failure(text.replace('request["term"] == self.term and ', ""), staged("voting"), tmp_path)
    assert (
        failure.scenario is voting.refuses_old_candidates and failure.blames_its_rule() and "TODO" not in str(failure)
    )


# --- the setup ------------------------------------------------------------------------------------------------------

NO_ELECTION = ("if is_silent:", "if False:")
NO_VOTE = ("granted = may_vote", "granted = False and may_vote")


@pytest.mark.slow
@pytest.mark.ci_cases(3)
@pytest.mark.parametrize(
    ("scenario", "change", "said"),
    few([
        (voting.restarts_the_timer_with_its_vote, NO_ELECTION, "did not ask for votes"),
        (voting.leaves_the_timer_alone_when_it_refuses, NO_ELECTION, "waited for n3 to ask for votes"),
        (voting.wins_with_a_majority, NO_ELECTION, "waited for n3 to ask for votes"),
        (partitions.survives_the_return_of_an_old_leader, NO_ELECTION, "did not agree on a live leader"),
        (promises.answers, NO_ELECTION, "waited for the cluster to elect a leader"),
        (schedules.survives_random_schedules, NO_ELECTION, "waited for a leader"),
        (schedules.survives_random_schedules, ('"granted": granted', '"grantd": granted'), "Is `grantd` a misspelling"),
        (schedules.survives_random_schedules, (VOTE, "pass"), "missing a `return`"),
        (partitions.writes_are_linearizable, ('"last_term": self', '"lastterm": self'), "Is `lastterm` a misspelling"),
        (committing.gives_each_client_its_reply, ("self.commit()", "pass"), "waited for n3 to commit"),
        (voting.repeats_its_vote, NO_VOTE, "needs n3 to vote for n1"),
        (voting.votes_once, (VOTE, VOTE.replace("True", "granted")), "even when the node denies a vote"),
        (voting.votes_once, ('json.dumps(reply, separators=(",", ":"))', '(str if "term" in reply else json.dumps)(reply)'), "not a single line of JSON"),
        (appending.keeps_its_vote_for_a_better_log, (">= own_log", ">= (0, 0)"), "should have denied the vote because n2"),
        (saving.remembers_its_entries, ('"matches": True', '"matches": False'), "should have accepted"),
    ]),
)  # fmt: skip
def test_a_scenario_setup_failure_is_not_reported_as_a_rule_violation(
    tmp_path: Path, scenario, change: tuple[str, str], said: str
) -> None:
    expect_no_blame(first_failure(file_before("saving").replace(*change), [scenario], tmp_path), said)


# --- slips ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.ci_cases(6)
@pytest.mark.parametrize("slip", few([(slip,) for slip in SLIPS]), ids=lambda slip: slip.name)
def test_a_python_mistake_is_diagnosed_and_not_reported_as_a_rule_violation(tmp_path: Path, slip: Slip) -> None:
    text = with_all_todos(file_before(slip.stage))
    assert text.count(slip.old) == 1
    failure = first_failure(text.replace(slip.old, slip.new), staged(slip.stage), tmp_path)
    expect_no_blame(failure, slip.said)
    assert not failure.next_task


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("def give_vote", "def lead(self): pass\n    def give_vote", "defines the method again"),
        (VOTE, "sorted(self.log)", "`sorted` returns a result"),
        (VOTE, "self.votes = set(self.name)", "into its letters"),
        (VOTE, "self.heard_at = time.time()", "Did you mean `time.monotonic()`"),
        (VOTE, "self.heard_at = time.monotonic", "Did you mean `time.monotonic()`"),
        ("args=(other, request)", "args=(other)", "needs a trailing comma"),
        (f"threading.Thread({THREAD}", "thread = threading.Thread()", "never starts it"),
    ],
)
def test_a_common_python_mistake_is_reported_with_its_line_number(
    tmp_path: Path, old: str, new: str, said: str
) -> None:
    text = file_before("saving")
    line = text.partition(old)[0].count("\n") + 1
    [found] = slips_in(source_of(text.replace(old, new), tmp_path))
    assert found.startswith(f"Line {line},") and said in found


@pytest.mark.slow
def test_correct_programs_get_no_lint_warnings_or_unfinished_tasks() -> None:
    stages = {after: stage for stage, (_, after) in hint.VERSIONS.items()}
    for path in (*program("3.2").parent.glob("v*.py"), *VARIANTS.glob("*.py")):
        source = Source(str(path))
        assert (slips_in(source), next_task(source, number_of(stages.get(path.name, "saving")), False)) == ([], ""), (
            path
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "shown"),
    [("self.file.seek(0)", """{"term": 20, "vote": "n1"}\\n"""), ("self.file.flush()", "n3.log was empty")],
)
def test_the_report_shows_the_saved_file_to_distinguish_load_bugs_from_save_bugs(
    tmp_path: Path, old: str, shown: str
) -> None:
    text = program("3.2").read_text(encoding="utf-8").replace(old, "pass")
    assert shown in first_failure(text, [saving.remembers_its_vote], tmp_path).saved_data
