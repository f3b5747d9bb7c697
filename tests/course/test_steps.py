"""The check acknowledges a correct step and a finished Raft, and never praises a mistake."""

import re
import textwrap

import pytest

from course import check
from course.checker.scenario import Failure, Record
from course.checker.tasks import TASKS
from course.reporting.briefs import BRIEFS
from course.reporting.ending import ending
from course.rules import committing, snapshots
from course.runners.order import PASS_AFTER
from course.runners.results import Result
from course.runners.stages import stages_up_to
from course.runners.steps import acknowledgement, awaited_task
from course.schedules.search import is_random
from course.solutions.steps import STEPS, file_with
from tests.course.programs import program
from tests.course.slips import THREAD, VOTE
from tests.course.student import file_before, first_failure, staged, with_all_todos


def test_each_task_has_a_brief_that_names_only_things_that_exist():
    assert list(BRIEFS) == [(task.stage, task.method) for task in TASKS]
    words = set(re.findall(r"\w+", program("3.2").read_text("utf-8") + program("3.5").read_text("utf-8")))
    for brief in BRIEFS.values():
        assert len(brief) <= 230 and brief.count(". ") in (1, 2), brief
        assert set(re.findall(r"(\w+)`", brief)) <= words, brief


@pytest.mark.slow
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize(
    ("stage", "method", "old", "new"),
    [
        ("sessions", "apply_committed", "self.sessions = {}", "self.sessions = dikt()"),
        ("voting", "give_vote", "self.term = term\n", "self.term == term\n"),
        ("voting", "ask_for_vote", THREAD, THREAD.removesuffix(".start()")),
        ("voting", "hold_election", VOTE, VOTE.replace('"ok": True, ', "")),
        ("appending", "replicate", "self.match = dict.", "with self.lock: self.match = dict."),
        ("snapshots", "has", "self.restore(snapshot,", "self.restores(snapshot,"),
    ],
)
def test_a_buggy_step_in_a_partial_stage_is_not_reported_as_progress(tmp_path, stage, method, old, new):
    text = file_before(stage, method)
    assert old in text
    failure = first_failure(text.replace(old, new), staged(stage), tmp_path)
    assert (awaited_task(failure), acknowledgement(failure)) == (None, "")


@pytest.mark.slow
def test_a_task_solved_with_different_code_does_not_hide_a_later_bug(tmp_path):
    text = with_all_todos(file_before("committing")).replace("self.replies[index - 1]", '{"ok": True}')
    text = text.replace("self.commit()", 'getattr(self, "com" + "mit")()')
    failure = first_failure(text, [committing.commits_with_a_majority], tmp_path)
    assert "`commit`" in failure.next_task and awaited_task(failure) is None


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("stage", "skipped", "last"),
    [
        ("committing", "append", "lead_write"),
        ("committing", "append", "replicate"),
        ("committing", "append", "commit"),
        ("saving", "load", "store"),
    ],
)
def test_a_skipped_task_is_reported_as_the_next_task(tmp_path, stage, skipped, last):
    done = [step for step in STEPS[: STEPS.index((stage, last)) + 1] if step != (stage, skipped)]
    failure = first_failure(file_with(stage, done), staged(stage)[:1], tmp_path)
    assert awaited_task(failure).method == skipped and acknowledgement(failure).endswith(f"`{skipped}`.")


def test_the_snapshots_stage_has_a_passing_check_at_least_every_third_step():
    marks = "".join("+" if step in PASS_AFTER else "-" for step in STEPS if step[0] == "snapshots")
    assert "---" not in marks and marks.endswith("+")


@pytest.mark.slow
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize(
    ("methods", "awaited"),
    [
        ("length has apply_committed propose", "take_snapshot"),
        ("length has apply_committed propose take_snapshot answer", "rewrite_file"),
        ("length has apply_committed", "propose"),
        ("length has", "take_snapshot"),
    ],
)
def test_the_next_snapshot_task_is_correct_when_a_student_refactors_first(tmp_path, methods, awaited):
    """This student also calls `rewrite_file` before writing it."""
    text = file_with("snapshots", [("snapshots", method) for method in methods.split()])
    text = re.sub(r"( +)self\.restore\(snapshot, .*\n", r"\g<0>\1self.rewrite_file()\n", text)
    failure = first_failure(text, [committing.commits_with_a_majority, snapshots.drops_only_applied_entries], tmp_path)
    assert awaited_task(failure).method == awaited and "passes" not in acknowledgement(failure)


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("method", "following", "old", "new", "said"),
    [
        ("take_snapshot", "answer", "def restore(", "def other(", "no method `restore`"),
        ("answer", "has", '"base": self.base, "last"', '"last"', "`status` does not use `base`"),
        ("rewrite_file", "load", "self.rewrite_file()", "pass", "`take_snapshot` does not use `rewrite_file`"),
        ("load", "replicate", "self.applied = snapshot", "snapshot", "`restore` does not use `applied`"),
    ],
)
def test_a_task_stays_open_until_its_second_part_is_done(tmp_path, method, following, old, new, said):
    failure = first_failure(file_before("snapshots", following).replace(old, new), staged("snapshots"), tmp_path)
    assert (
        said in failure.next_task and failure.open_tasks[TASKS[STEPS.index(("snapshots", method))]] == failure.next_task
    )


@pytest.mark.slow
def test_an_unfinished_program_gets_its_next_task_and_failure_details_only_on_request(tmp_path, capsys):
    mine = tmp_path / "mine.py"
    mine.write_text(file_before("voting", "give_vote"), encoding="utf-8")
    assert check.main(["raft", str(mine)]) == 1
    said = " ".join(capsys.readouterr().out.split())
    assert "`enter_term` is written, but can't be tested until you write `give_vote`." in said
    assert BRIEFS["voting", "give_vote"] in said and "went wrong" not in said
    assert check.main(["raft", str(mine), "--only", "gives_its_vote"]) == 1
    assert "This happened:" in capsys.readouterr().out


@pytest.mark.release
def test_the_report_for_a_partly_written_method_still_shows_what_went_wrong(tmp_path, capsys):
    mine = tmp_path / "mine.py"
    mine.write_text(file_before("appending", "give_vote"), encoding="utf-8")
    assert check.main(["raft", str(mine), "appending"]) == 1
    said = capsys.readouterr().out
    assert "`lead_write` passes its" in said and "but voted for a candidate with" in said


def results_of(stage, skips=lambda scenario: False):
    groups = stages_up_to(stage).items()
    return [Result(heading, one, None, Record(is_skipped=skips(one))) for heading, group in groups for one in group]


def test_the_ending_claims_only_what_has_passed():
    results = results_of("saving")
    assert f"{len(results) - 2} scenarios and 6 random schedules" in ending("saving", "a.py", results, [1, 2, 3])
    assert "random" not in ending("saving", "a.py", results_of("saving", is_random))
    assert ending("committing", "a.py", results_of("committing")) == ""
    results[0].failure = Failure(results[0].scenario, [], "")
    assert ending("saving", "a.py", results) == ""


def test_the_ending_fits_a_small_screen(monkeypatch):
    monkeypatch.setattr("course.reporting.ending.python", lambda: "python3")
    lines = ending("members", "my course/mine.py", results_of("members")).splitlines()
    assert sum(len(textwrap.wrap(line, 80)) or 1 for line in lines) <= 12
    assert "    python3 'my course/mine.py'" in lines and max(map(len, lines[1:])) < 80


@pytest.mark.release
def test_the_checker_prints_the_final_summary_after_a_full_pass(capsys):
    assert check.main(["raft", str(program("3.2")), "--seed", "7"]) == 0
    said = capsys.readouterr().out
    assert "and 2 random schedules" in said and said.endswith("8051\n\nAll of this holds.\n")
