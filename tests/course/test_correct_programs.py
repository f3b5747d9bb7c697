"""The check passes the programs of the course, and correct ones that are written differently."""

from __future__ import annotations

from pathlib import Path

import pytest

from course import check
from tests.course.parallel import groups, in_parallel
from tests.course.programs import VARIANTS, changed, program
from tests.support.proving import few, times

OTHER_CHOICES = [
    ("ENTRIES_MAX = 1000", "ENTRIES_MAX = 1"),
    ('min(start - 1, reply["length"])', "start - 1"),
    ("import os\n", "import os\nimport random\n"),
    ("self.heard_at > self.patience_s", "self.heard_at > 0.7 + random.random() * 3"),
    (" and self.leader is None", " and self.leader != self.name"),
    ('self.vote in (None, request["candidate"])', "self.vote is None"),
]
"""For 3.1: one entry in a message, going back by one, random timeouts, and no second yes to the same candidate."""


@pytest.mark.proof
@pytest.mark.parametrize("_", times(5))
@pytest.mark.parametrize("versions", groups(["1.0", "2.0", "2.1", "2.2", "3.0"], "1.0", "3.0"))
def test_the_early_versions_pass(versions: list[str], _: int) -> None:
    def run(version: str) -> None:
        assert check.main([version, str(program(version))]) == 0

    in_parallel(run, versions, at_once=2)


@pytest.mark.proof
@pytest.mark.parametrize("_", times(5))
@pytest.mark.parametrize("version", few(["3.3", "3.2", "3.1"]))
def test_raft_passes(version: str, _: int) -> None:
    assert check.main([version, str(program(version))]) == 0


@pytest.mark.slow
def test_raft_keeps_the_promises_of_version_3_0(capsys: pytest.CaptureFixture[str]) -> None:
    assert check.main(["3.0", str(program("3.3"))]) == 0
    assert "The nodes have terms" in capsys.readouterr().out
    assert not check.speaks_raft(str(program("3.0")))


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.parametrize("_", times(5))
def test_raft_with_other_choices_passes(tmp_path: Path, _: int) -> None:
    assert check.main(["3.1", changed(program("3.1"), OTHER_CHOICES, tmp_path)]) == 0


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.parametrize("_", times(5))
@pytest.mark.parametrize("name", sorted(path.name for path in VARIANTS.glob("[a-z]*.py")))
def test_raft_that_is_written_differently_passes(name: str, _: int) -> None:
    everything = check.groups_of("3.3") | {"Reading": check.STAGES["reading"]}
    assert check.check(str(VARIANTS / name), "3.3", everything) is None
