"""`bin/test -e previous -- --changed` leaves out a release's slow test only if today's tests include the same one."""

import shutil

import pytest

from tests.compatibility.previous import __main__ as previous
from tests.compatibility.previous.unchanged import unchanged

RELEASE = {
    "client/test_a.py": "def test_a(): pass\n",
    "client/test_b.py": "import pytest\n@pytest.mark.slow\ndef test_b(): pass\n",
}


@pytest.fixture
def checkouts(tmp_path):
    for name, text in RELEASE.items():
        path = tmp_path / "old/tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return tmp_path / "old", shutil.copytree(tmp_path / "old", tmp_path / "new")


def skipped(checkouts):
    return "".join(file.stem.removeprefix("test_") for file in unchanged(*checkouts))


def test_a_test_file_deleted_since_the_release_is_not_skipped(checkouts):
    (checkouts[1] / "tests/client/test_a.py").unlink()
    assert skipped(checkouts) == "b"


def test_renaming_a_test_does_not_count_as_a_change_but_editing_it_does(checkouts):
    file = checkouts[1] / "tests/client/test_a.py"
    file.write_text("def test_a_longer_name(\n): pass\n")
    assert skipped(checkouts) == "ab"
    file.write_text("def test_a(): assert True\n")
    assert skipped(checkouts) == "b"


@pytest.mark.parametrize(
    ("mark", "expected"), [("slow", "ab"), ("release", "ab"), ("ci_cases(2)", "ab"), ("skip", "b")]
)
def test_adding_a_tier_marker_does_not_count_as_changing_a_test(checkouts, mark, expected):
    file = checkouts[1] / "tests/client/test_a.py"
    file.write_text(file.read_text().replace("def ", f"@pytest.mark.{mark}\ndef "))
    assert skipped(checkouts) == expected


@pytest.mark.slow
def test_the_runner_skips_unchanged_tests_only_on_request_and_reports_failures(checkouts, monkeypatch, capfd):
    old, new = checkouts
    (new / "ddb").symlink_to(previous.processes.REPOSITORY / "ddb")
    monkeypatch.setattr(previous.processes, "REPOSITORY", new)
    monkeypatch.setattr(previous.processes, "BYTECODE", new / ".bytecode")
    monkeypatch.setattr(previous.releases, "extract", lambda _, name, to: shutil.copytree(old / name, to / name))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    assert previous.main([]) == 0
    assert "2 passed" in capfd.readouterr().out
    assert previous.main(["--changed"]) == 0
    assert "1 passed" in capfd.readouterr().out
    (old / "tests/client/test_b.py").write_text(RELEASE["client/test_b.py"].replace("pass", "assert False"))
    assert previous.main(["--changed"]) == 1
    assert "1 failed, 1 passed" in capfd.readouterr().out
