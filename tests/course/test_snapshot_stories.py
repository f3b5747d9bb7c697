"""A story includes the `install` that gave a node its log, however long ago that was."""

import pytest

from course.checker.scenario import Failure
from course.checker.story import Exchange, Step
from course.rules import schedules, snapshots
from course.runners.runner import Runner
from tests.course.programs import changed, program


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("seed", [26, 70])
def test_a_random_schedule_report_shows_the_snapshot_installed_with_the_wrong_term(tmp_path, seed):
    mistake = 'snapshot = request["snapshot"]', 'snapshot = {**request["snapshot"], "base_term": request["term"]}'
    failure = Runner(changed(program("3.4"), [mistake], tmp_path), "3.4", [seed]).run(
        schedules.survives_random_snapshots
    )
    assert "but n2 has an entry of term" in failure.wrong and "sent n2 its snapshot" in str(failure)


def test_a_shortened_failure_report_keeps_the_snapshot_install_step():
    snapshot = {"base": 1, "base_term": 1, "data": {}, "sessions": []}
    install = Exchange("n1", "n3", {"op": "install", "term": 1, "leader": "n1", "snapshot": snapshot})
    steps = [Step(f"Step {number}.", install if number == 9 else None, {}) for number in range(40)]
    assert "- …\n  - Step 9.\n  - …" in str(Failure(snapshots.installs_a_snapshot, steps, "Wrong."))
