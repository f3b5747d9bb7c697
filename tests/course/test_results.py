"""The order in which the check finds a failure, and what it says about scenarios that it has not run."""

import json

import pytest

from course import check
from course.runners.results import name_of
from course.runners.stages import stages_up_to
from course.schedules.search import is_random
from tests.course.programs import changed, program

pytestmark = pytest.mark.slow

FORGETS_ENTRIES = ('self.log[record["start"] :] = record["entries"]', "pass")
LOADS_NOTHING = ("        self.load()\n", "")
CRASHES_AT_ENTRIES = (FORGETS_ENTRIES[0], "record['typo']")
COMMITS_OLD_TERMS = (" and self.term_before(length) == self.term:", ":")
VOTE_BODY = '\n            self.enter_term(request["term"])\n            may_vote'
NO_LOCK = (f"with self.lock:{VOTE_BODY}", f"if True:{VOTE_BODY}")
USES_A_PIPE = ("        self.load()\n", "        self.load()\n        os.pipe()\n")


@pytest.mark.release
@pytest.mark.parametrize(
    ("changes", "order"),
    [
        ([FORGETS_ENTRIES], "voting appending saving"),
        ([LOADS_NOTHING], "voting appending committing saving"),
        ([LOADS_NOTHING, COMMITS_OLD_TERMS], "voting appending committing"),
        ([CRASHES_AT_ENTRIES, COMMITS_OLD_TERMS], "voting appending saving committing"),
    ],
)
def test_the_newest_stage_is_checked_early_unless_an_earlier_stage_may_be_at_fault(tmp_path, changes, order):
    tally = check.follow(changed(program("3.2"), changes, tmp_path), "3.2", stages_up_to("saving"), [1])
    stages = [name_of(result.heading) for result in tally.results]
    assert list(dict.fromkeys(stages)) == order.split() and stages[-1] == order.split()[-1]
    assert tally.results[-1].failure and not any(is_random(result.scenario) for result in tally.results)


@pytest.mark.release
def test_a_stage_that_was_not_run_is_not_called_passed(tmp_path, capsys):
    copy = changed(program("3.2"), [FORGETS_ENTRIES], tmp_path)
    assert check.main(["raft", copy]) == 1
    said = capsys.readouterr().out
    assert said.splitlines()[2] == "Stage 3: committing  not checked yet"
    assert f"{copy} committing\nPassed so far: voting, appending. " in said


@pytest.mark.release
def test_an_unused_import_does_not_prevent_race_detection(tmp_path):
    imports = ("import atexit\n", "import atexit, multiprocessing, pytest\n")
    copy = changed(program("3.2"), [NO_LOCK, imports], tmp_path)
    assert check.main(["raft", copy, "--only", "survives_random_schedules"]) == 1


@pytest.mark.release
def test_a_random_schedule_still_runs_if_it_never_reaches_an_unsupported_call(tmp_path):
    copy = changed(program("3.2"), [NO_LOCK, ("    os._exit(1)", "    os.kill(os.getpid(), 15)")], tmp_path)
    named = {one.__name__: one for group in stages_up_to("saving").values() for one in group}
    group = [named["confirms_nothing_after_a_failed_fsync"], named["survives_random_schedules"]]
    _, result = check.run(copy, "3.2", {"": group})
    assert result.unsimulated.startswith("os.kill") and result.failure.seed


@pytest.mark.parametrize(("strict", "code"), [([], 0), (["--strict"], 3)])
def test_a_skipped_schedule_is_reported_last_and_fails_only_in_strict_mode(tmp_path, capsys, strict, code):
    copy = changed(program("3.2"), [USES_A_PIPE], tmp_path)
    arguments = ["raft", copy, "--only", "survives_random_schedules", *strict]
    assert check.main(arguments) == code
    said = capsys.readouterr().out
    assert "skipped, because the program uses os.pipe" in said.splitlines()[-1] and "All of this holds" not in said
    assert check.main([*arguments, "--json"]) == code
    report = json.loads(capsys.readouterr().out)
    [scenario] = report["scenarios"]
    assert (report["passed"], scenario["passed"], scenario["judged"]) == (int(not strict), not strict, False)
