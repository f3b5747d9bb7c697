"""A pytest plugin that skips the tests whose packages aren't installed, so that pytest alone can run the others."""

import functools
import importlib.util
import sys
import unittest
from unittest import mock

import pytest

IMPORTED = ["click", "consul", "hypothesis", "pexpect", "pydantic", "requests"]  # at the top of test files
MISSING = [name for name in IMPORTED if importlib.util.find_spec(name) is None]


def needs(*packages):
    """Marks a test that uses packages without importing them, for example in another process."""
    missing = [name for name in packages if importlib.util.find_spec(name) is None]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {', '.join(missing)}")


def _replace_hypothesis():
    """Many files have a few property tests among their other tests. Let them be imported, and skip only those few."""
    skip = needs("hypothesis")

    class StateMachine:
        @skip
        class TestCase(unittest.TestCase):
            def runTest(self):
                raise NotImplementedError

    def skipped(test):
        @skip
        @functools.wraps(test)
        def replacement(*_, **__):  # a mark doesn't skip a property that another test calls
            pytest.skip(skip.kwargs["reason"])

        return replacement

    hypothesis = mock.MagicMock()
    hypothesis.given.return_value = skipped
    hypothesis.settings.return_value = hypothesis.example.return_value = lambda test: test
    hypothesis.stateful.RuleBasedStateMachine = StateMachine
    sys.modules.update({"hypothesis": hypothesis, "hypothesis.stateful": hypothesis.stateful})


if "hypothesis" in MISSING:
    _replace_hypothesis()


class Module(pytest.Module):
    """A test file that is skipped if it imports a missing package."""

    def collect(self):
        try:
            return super().collect()
        except self.CollectError as error:
            if isinstance(error.__cause__, ModuleNotFoundError) and error.__cause__.name in MISSING:
                pytest.skip(f"not installed: {error.__cause__.name}")
            raise


def pytest_pycollect_makemodule(module_path, parent):
    return Module.from_parent(parent, path=module_path)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    """Replace the long list of tests that lack a package with one line."""
    skipped = terminalreporter.stats.get("skipped", [])
    lacking = [report for report in skipped if "not installed: " in report.longrepr[2]]
    skipped[:] = [report for report in skipped if report not in lacking]
    yield
    skipped += lacking
    if lacking:
        terminalreporter.write_line("Some tests were skipped because packages are missing. ./bin/test installs them.")
