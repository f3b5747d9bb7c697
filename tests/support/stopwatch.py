"""A pytest plugin that measures the cost of each test, to help choose its tier. Requires Linux.

    bin/test -e py -- -p tests.support.stopwatch --costs=costs.tsv tests/storage

Each line of the output file gives the CPU seconds, the elapsed seconds and the test id. CPU time includes any servers
that the test runs. A shared fixture counts towards the first test that uses it.
"""

import contextlib
import os
import time
from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--costs", default="costs.tsv", type=os.path.abspath, help="append each test's cost to this file")


def processor_s(pid):
    """Return the CPU time used by a process and all its descendants."""
    used_s = 0.0
    with contextlib.suppress(OSError):  # the process has just exited
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        used_s = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")  # includes children that have exited
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                used_s += sum(map(processor_s, Path(f"/proc/{pid}/task/{thread}/children").read_text().split()))
    return used_s


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    before_s, started_at = processor_s(os.getpid()), time.monotonic()
    result = yield
    used_s, elapsed_s = processor_s(os.getpid()) - before_s, time.monotonic() - started_at
    # The total can drop, because orphaned processes, such as a closed browser's, are no longer counted.
    used_s = max(used_s, 0)
    with open(item.config.option.costs, "a", encoding="utf-8") as file:
        file.write(f"{used_s:.2f}\t{elapsed_s:.2f}\t{item.nodeid}\n")
    return result
