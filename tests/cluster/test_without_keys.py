"""ddb/cluster/ runs without the key/value state: on Raft alone, in a process that can't even import the rest."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import REPOSITORY, environment


@pytest.mark.slow
def test_membership_and_elections_work_without_the_key_value_code(tmp_path: Path) -> None:
    command = [sys.executable, str(REPOSITORY / "tests/cluster/programs/without_keys.py"), str(tmp_path)]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=300, check=False)
    assert done.stdout.splitlines() == [
        "ddb.state can't be imported",
        "n1 has founded a cluster",
        "the voters are n1 n2 n3",
        "n4 is a spare",
        "the leader has left, and n4 votes in its place",
        "a removed member has ended",
    ], done.stderr
    assert done.returncode == 0, done.stderr
