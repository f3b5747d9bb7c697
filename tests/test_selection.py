"""Each command runs the tests of its tier, and a test is never skipped unnoticed."""

import re
import subprocess
import sys

import pytest

from tests.support.processes import REPOSITORY, environment

pytestmark = pytest.mark.slow

TIERS = """
import pytest
def test_quick(): pass
@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("case", "ab")
def test_slow(case): pass
@pytest.mark.release
def test_release(): pass
"""
PROPERTY = """
from hypothesis import given, strategies as st
from tests.support.proving import examples
@examples(8)
@given(st.integers() | st.none())
def test_property(value): pass
def test_inner_property():
    @given(st.none())
    def check(value): pass
    check()
def test_plain(): pass
"""


@pytest.fixture
def run(tmp_path):
    """Runs pytest with this project's settings on other test files, as if the `hidden` packages weren't installed."""

    def run(*arguments, hidden=(), **files):
        (tmp_path / "pyproject.toml").write_bytes((REPOSITORY / "pyproject.toml").read_bytes())
        (tmp_path / "tests").mkdir()
        for name, text in files.items():
            (tmp_path / f"tests/test_{name}.py").write_text(text)
        program = f"import pytest, sys; sys.modules.update(dict.fromkeys({hidden})); pytest.main()"
        command = [sys.executable, "-c", program, "-p", "tests.conftest", "-rA", "--continue-on-collection-errors"]
        variables = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
        return subprocess.check_output([*command, *arguments], cwd=tmp_path, env=variables, text=True)

    return run


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], "quick"),
        (["-m", "not release"], "quick slow[a]"),
        (["-m", "release"], "slow[b] release"),
        (["-m", "release", "tests/test_tiers.py::test_slow[b]"], "slow[b]"),
        (["tests"], "quick slow[a] slow[b] release"),
    ],
)
def test_the_arguments_select_the_tiers(run, arguments, expected):
    assert re.findall(r"PASSED .*::test_(.*)", run(*arguments, tiers=TIERS)) == expected.split()


def test_only_the_tests_that_need_a_missing_package_are_skipped(run):
    output = run(hidden=["hypothesis", "requests"], mixed=PROPERTY, http="import requests", typo="import reqests")
    assert "1 passed, 3 skipped, 1 error" in output and "ERROR tests/test_typo.py" in output
    assert output.count("bin/test") == 1 and "SKIPPED" not in output


def test_every_test_file_can_be_collected_with_pytest_alone():
    program = """if True:
        import importlib.metadata, pytest, sys
        others = importlib.metadata.packages_distributions().keys() - {*sys.modules, "ddb", "packaging"}
        sys.modules.update(dict.fromkeys(others))
        sys.exit(pytest.main(["--collect-only", "-qq"]))
    """
    variables = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    ran = subprocess.run([sys.executable, "-c", program], cwd=REPOSITORY, env=variables, capture_output=True, text=True)
    assert ran.returncode == 0 and "bin/test" in ran.stdout, ran.stdout + ran.stderr


def test_ci_fails_on_each_kind_of_skip_that_is_not_listed(run):
    output = run(
        "-p",
        "tests.support.strict_skips",
        hidden=["requests"],
        call="import pytest\ndef test_it(): pytest.skip('there is no zsh')",
        mark="import pytest\n@pytest.mark.skip\ndef test_it(): pass",
        file="import requests",
        listed="import pytest\ndef test_it(): pytest.skip('there is no IPv6 here')",
        expected="import pytest\n@pytest.mark.xfail\ndef test_it(): assert False",
    )
    assert "1 failed, 1 skipped, 1 xfailed, 2 errors" in output and "there is no zsh" in output
