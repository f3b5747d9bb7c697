"""A pytest plugin for CI that makes a skipped test fail unless its reason is listed here. .ci/run loads it."""

import pytest

# Maps a substring of the skip message to the reason why CI can't avoid that skip.
ALLOWED = {
    "IPv6": "many containers have no IPv6, and no package can add it",
    "ext4 can't be mounted": "it needs a loop device, which many containers lack",
    "no user namespaces": "the host's kernel settings decide",
    "the nodes made room by themselves": "on an overloaded machine, the disks don't stay full until the test ends",
}


def _judged(report):
    if report.skipped and not hasattr(report, "wasxfail"):
        _, _, reason = report.longrepr
        if not any(part in reason for part in ALLOWED):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nCI must run this test. Install what it needs in .ci/run, or allow the skip in tests/support/strict_skips.py."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _judged((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _judged((yield))
