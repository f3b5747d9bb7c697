"""Recorded data grow older each day. So their tests also run with the time of day eleven years ahead."""

import subprocess
import sys
import time

import pytest

from tests.compatibility.fixtures import YEAR_S
from tests.support import processes, releases

OFF_S = 11 * YEAR_S
SELECTIONS = {
    **{release: ("compatibility/test_data.py", release) for release in reversed(releases.RELEASES)},
    "migration": ("compatibility/test_migration.py", ""),
    "other systems": ("storage/test_other_systems.py", ""),
    "import": ("tools/cli/import_export/test_import_backups.py", "earlier_releases"),
}
TESTS = processes.REPOSITORY / "tests"


@pytest.fixture
def python(tmp_path):
    """Runs Python in that year, and returns its output."""
    clock = tmp_path / "clock"
    clock.write_text(f"{OFF_S} 1")

    def run(*arguments):
        variables = processes.with_clock(processes.environment(), clock)
        done = subprocess.run([sys.executable, *arguments], env=variables, cwd=TESTS, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("file", "keyword"), SELECTIONS.values(), ids=SELECTIONS)
def test_the_data_fixture_tests_pass_with_the_clock_eleven_years_ahead(python, tmp_path, file, keyword):
    assert " passed" in python("-m", "pytest", file, "-k", keyword, "--basetemp", tmp_path / "t")


def test_every_test_file_that_uses_data_fixtures_is_run_with_the_future_clock():
    texts = {path: path.read_text(encoding="utf-8") for path in TESTS.rglob("test_*.py") if str(path) != __file__}
    unpacking = {path for path, text in texts.items() if "tests.compatibility.fixtures" in text}
    assert unpacking == {TESTS / file for file, _ in SELECTIONS.values()}


@pytest.mark.slow
def test_nodes_started_by_the_future_clock_tests_see_the_shifted_time(python, tmp_path):
    program = """if True:
        import pathlib, sys
        from tests.support.harness import Cluster
        with Cluster(pathlib.Path(sys.argv[1]), 1, registry=False) as cluster:
            cluster.leader().ask(op="put", key="k", value=1)
            print(cluster.leader().ask(op="history")["changes"][0]["at"])
    """
    began_at = time.time()
    assert int(python("-c", program, tmp_path)) / 1000 > began_at + OFF_S - 1
