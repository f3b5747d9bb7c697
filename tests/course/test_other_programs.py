"""The check passes correct programs that are written differently than those of the course."""

from __future__ import annotations

from pathlib import Path

import pytest

from course import check
from course.solutions.exercises import SOLUTIONS
from tests.course.programs import VARIANTS, changed, program
from tests.support import releases
from tests.support.proving import size

SEEDS = range(1, size(4, 100) + 1)

OTHER_CHOICES = [
    ("ENTRIES_MAX = 1000", "ENTRIES_MAX = 1"),
    ('min(start - 1, reply["length"])', "start - 1"),
    ("self.heard_at > self.patience_s", "self.heard_at > 0.7 + random.random() * 3"),
    (" and self.leader is None", " and self.leader != self.name"),
]
"""For 3.1: one entry in a message, going back by one, and random timeouts."""


@pytest.mark.proof
@pytest.mark.release
def test_raft_with_other_choices_passes(tmp_path: Path) -> None:
    copy = changed(program("3.1"), OTHER_CHOICES, tmp_path)
    assert check.check(copy, "3.1", check.groups_of("3.1"), SEEDS).failure is None


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("file", sorted(VARIANTS.glob("[a-z]*.py")), ids=lambda file: file.stem)
def test_raft_that_is_written_differently_passes(file: Path) -> None:
    everything = check.groups_of("3.3") | {"Reading": check.STAGES["reading"]}
    result = check.check(str(file), "3.3", everything, SEEDS)
    assert (result.failure, result.unsimulated) == (None, None)


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("release", releases.since("5.3.0"))
def test_a_completed_skeleton_of_an_earlier_release_passes(tmp_path: Path, release: str) -> None:
    """Version 3.2 is the skeleton with its solution."""
    releases.extract(release, "course/v3_2.py", tmp_path)
    assert check.main(["raft", str(tmp_path / "course/v3_2.py"), "--strict", "--seeds", "4"]) == 0


LATER_CHOICES = {
    "small steps": [("SNAPSHOT_EVERY = 1000", "SNAPSHOT_EVERY = 3"), *OTHER_CHOICES[:2]],
    "extensions": [*SOLUTIONS["3.1"], *SOLUTIONS["3.4"], *SOLUTIONS["3.5"]],
}


@pytest.mark.proof
@pytest.mark.release
@pytest.mark.parametrize("name", LATER_CHOICES)
def test_variants_of_the_snapshot_and_membership_code_pass_all_stages(tmp_path: Path, name: str) -> None:
    copy = changed(program("3.5"), LATER_CHOICES[name], tmp_path)
    assert check.check(copy, "3.2", check.stages_up_to("members"), SEEDS).failure is None
