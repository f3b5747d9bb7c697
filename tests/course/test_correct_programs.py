"""The check passes the programs of the course."""

from __future__ import annotations

import pytest

from course import check
from tests.course.programs import program
from tests.support.proving import few


@pytest.mark.parametrize("version", few(["2.1", "1.0", "3.0", "2.2", "2.0"], 2))
def test_each_version_before_raft_passes(version: str) -> None:
    assert check.main([version, str(program(version))]) == 0


@pytest.mark.slow
@pytest.mark.ci_cases(1)  # CI also checks an extended 3.5, in test_reading.py
@pytest.mark.parametrize(("version", "seeds"), [("3.2", 5), *((f"3.{minor}", 50) for minor in range(1, 6))])
def test_each_version_of_raft_passes(version: str, seeds: int) -> None:
    assert check.main([version, str(program(version)), "--seeds", str(seeds)]) == 0


@pytest.mark.slow
def test_a_raft_program_also_passes_the_checks_for_version_3_0(capsys: pytest.CaptureFixture[str]) -> None:
    assert check.main(["3.0", str(program("3.3"))]) == 0
    assert "Your nodes use terms" in capsys.readouterr().out
    assert not check.speaks_raft(str(program("3.0")))
