"""The client in Pythons that differ from that of the tests: with green threads, in the middle of an import, and
without what Windows lacks."""

from __future__ import annotations

import importlib.util
import itertools
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.harness import Cluster
from tests.support.processes import environment
from tests.support.proving import few
from tests.support.timeouts import HANG_S


def run_program(program: str, cluster: Cluster, *arguments: str) -> None:
    """Run a program of programs/ with a name of the cluster's node. It must print "done", and no traceback."""
    variables = {"DDB_CREDENTIALS": str(cluster.directory / "registry" / "admin.ddb")}
    path, address = Path(__file__).with_name("programs") / program, f"localhost:{cluster.nodes[0].port}"
    command = [sys.executable, str(path), *arguments, address]
    done = subprocess.run(command, env=environment(**variables), capture_output=True, text=True, timeout=2 * HANG_S)
    assert done.stdout == "done\n" and "Traceback" not in done.stderr, done.stderr


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("library", "when"), few(itertools.product(["gevent", "eventlet"], ["early", "late"])))
def test_green_threads_use_locks_watches_and_leases_over_tls(secured: Cluster, library: str, when: str) -> None:
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"not installed: {library}")
    run_program("green.py", secured, library, when)


@pytest.mark.parametrize("module", few(["asyncio", "multiprocessing.util", "gevent"]))
def test_the_client_works_while_another_thread_is_importing(secured: Cluster, module: str) -> None:
    if importlib.util.find_spec(module) is None:
        pytest.skip(f"not installed: {module}")
    run_program("during_an_import.py", secured, module)


def test_the_client_needs_nothing_that_windows_lacks(secured: Cluster) -> None:
    run_program("windows.py", secured)
