"""Fixtures shared by all tests."""

from __future__ import annotations

import gc
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ddb.client.generated.client import Client
from ddb.net.limits import raise_descriptor_limit
from tests.support import missing_packages, proving  # in this order, because `proving` imports Hypothesis
from tests.support.alone import emptied
from tests.support.harness import Cluster

LONGEST = {
    "bench",
    "cluster",
    "course",
    "web",
    "test_docs.py",
    "test_kills.py",
    "test_previous_manual.py",
    "test_programs.py",
    "test_mutants.py",
    "test_run.py",
}

collect_ignore = ["programs"]  # pytest enters it only if it is named, as `bin/test -e programs` does


def pytest_configure(config: pytest.Config) -> None:
    """Let signals work that the background of a script ignores. Keep the order of the files below: pytest-xdist would
    begin with those that have the most tests."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    raise_descriptor_limit()  # some tests open a thousand connections, and most users may open fewer by default
    gc.set_threshold(20_000)  # the default of 700 costs the tests a twentieth of their time
    config.option.loadscopereorder = False
    config.pluginmanager.register(missing_packages)
    if not (config.option.markexpr or config.option.keyword or config.option.file_or_dir):
        config.option.markexpr = proving.QUICK


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """If a test is marked `ci_cases(N)`, mark all but its first N cases as `release`."""
    cases = yield
    if isinstance(cases, list) and cases and (mark := cases[0].get_closest_marker("ci_cases")):
        for case in cases[mark.args[0] :]:
            case.add_marker("release")
    return cases


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with the files that take longest, so that no worker has nothing to do in the end."""
    items.sort(key=lambda item: LONGEST.isdisjoint(item.path.parts))


def pytest_collection_finish() -> None:
    """Keep the garbage collector from looking at thousands of tests and their modules again and again."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def short_collections() -> Iterator[None]:
    """The same for what each file leaves behind. A collection of all that stops a worker's threads for long."""
    yield
    pytest_collection_finish()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Iterator[None]:
    """Remember on the test that its body failed, so that a fixture can show the servers' logs."""
    report: Any = yield
    if report.when == "call" and report.failed:
        item.stash[failed_key] = True
    return report


failed_key = pytest.StashKey[bool]()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    """Explain an empty run, and print what the proofs did in their long form."""
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and config.option.markexpr:
        terminalreporter.write_line(f"None of the selected tests has the marks {config.option.markexpr!r}.")
    for outcome in ("passed", "failed") if proving.LONG else ():
        for report in terminalreporter.getreports(outcome):
            if report.when == "call" and report.user_properties:
                figures = ", ".join(f"{name} {figure}" for name, figure in report.user_properties)
                terminalreporter.write_line(f"{outcome} {report.nodeid}: {figures}; {report.duration:.0f} s")


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., Cluster]]:
    """Makes started clusters: `three = cluster(3)`, `cluster(5, election="raft")`, `cluster(3, start=False)`.

    All are ended after the test; where it failed, their logs are printed.
    """
    made: list[Cluster] = []

    def make(n: int = 3, *, start: bool = True, **options: Any) -> Cluster:
        directory = tmp_path / f"cluster{len(made)}"
        directory.mkdir()
        one = Cluster(directory, n, **options)
        made.append(one)
        return one.start() if start else one

    yield make
    for one in made:
        if request.node.stash.get(failed_key, False):
            one.print_logs()
        one.close()


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A database of one node, the same for all tests of a file."""
    with Cluster(tmp_path_factory.mktemp("alone"), 1, registry=False) as cluster:
        yield cluster


@pytest.fixture
def client(alone: Cluster) -> Iterator[Client]:
    """A client of that, with no key in it."""
    yield from emptied(alone)


@pytest.fixture
def source(pair: tuple[Cluster, Cluster]) -> Iterator[Client]:
    """A client of the first of a file's `pair` of clusters, with no key in it."""
    yield from emptied(pair[0])


@pytest.fixture
def target(pair: tuple[Cluster, Cluster]) -> Iterator[Client]:
    """A client of the second one."""
    yield from emptied(pair[1])
