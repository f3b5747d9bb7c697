"""A pytest plugin that skips tests whose packages are missing, so that the rest can run with only pytest installed."""

import functools
import importlib.util
import sys
import unittest
from unittest import mock

import pytest

IMPORTED = ["click", "consul", "hypothesis", "pexpect", "pydantic", "requests"]  # packages that test files import
MISSING = [name for name in IMPORTED if importlib.util.find_spec(name) is None]


def needs(*packages):
    """Return a mark that skips a test unless `packages` are installed.

    Use it for tests that need packages without importing them, for example in another process.
    """
    missing = [name for name in packages if importlib.util.find_spec(name) is None]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {', '.join(missing)}")


def _replace_hypothesis():
    """Install a stub for hypothesis, so that test files can still import it. Only the property tests are skipped."""
    skip = needs("hypothesis")

    class StateMachine:
        @skip
        class TestCase(unittest.TestCase):
            def runTest(self):
                raise NotImplementedError

    def skipped(test):
        @skip
        @functools.wraps(test)
        def replacement(*_, **__):  # the mark alone wouldn't skip a property test that is called from another test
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
    """Replace the long list of tests that were skipped for missing packages with a single line."""
    skipped = terminalreporter.stats.get("skipped", [])
    lacking = [report for report in skipped if "not installed: " in report.longrepr[2]]
    skipped[:] = [report for report in skipped if report not in lacking]
    yield
    skipped += lacking
    if lacking:
        terminalreporter.write_line("Some tests were skipped because packages are missing. ./bin/test installs them.")
