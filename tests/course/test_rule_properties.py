"""A verdict names the safety properties (Figure 3 of the Raft paper) that the broken rule protects."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from course.runners.runner import Runner
from tests.course.mutants import MUTANTS

PROPERTY = "Election Safety|Leader Append-Only|Log Matching|Leader Completeness|State Machine Safety"
CLAIMS = {
    "3.1: any number of votes": ["can break Election Safety"],
    "3.1: a late write is removed": ["breaks Leader Append-Only", "can break Log Matching"],
    "3.1: the entry before is not compared": ["can break Log Matching", "can also break State Machine Safety"],
    "3.1: votes for any log": ["can break Leader Completeness"],
    "3.1: all entries are applied": ["can break State Machine Safety"],
    "3.2: a vote is not saved": ["can break Election Safety"],
    "3.1: no second yes": [],  # this only harms liveness
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CLAIMS)
def test_a_verdict_names_the_properties_at_risk(tmp_path: Path, name: str) -> None:
    [mutant] = [mutant for mutant in MUTANTS if str(mutant) == name]
    failure = Runner(mutant.write(tmp_path), mutant.version).run(mutant.refused_by)
    assert failure is not None and failure.blames_its_rule()
    verdict = " ".join(str(failure).split())
    assert re.findall(f"(?:breaks |can break |can also break )?(?:{PROPERTY})", verdict) == CLAIMS[name]
