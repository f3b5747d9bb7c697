"""Shared settings, faulty disks and clocks, and result checks for the tests that inject real faults.

Set DDB_TEST_FAULTS=long to run the long form of these tests. Set DDB_TEST_FAULTS_SEED to change their random choices.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness import Cluster, NodeServer
from tests.support.load import LONG, Load, Register
from tests.support.processes import with_clock
from tests.support.recording_clients import RecordingClients

SEED = int(os.environ.get("DDB_TEST_FAULTS_SEED", "1"))
HERE = Path(__file__).resolve().parent


def cases[Case](*every: Case, brief: int) -> list[Case]:
    """Return all the cases in a long run, and only the first `brief` cases otherwise."""
    return list(every if LONG else every[:brief])


class FailingDisk:
    """Injects disk faults into `node` by preloading the library that the `shim` fixture builds (shim/faults.c).

    Create it before starting the node.
    """

    def __init__(self, node: NodeServer, library: Path) -> None:
        self._file = node.directory.with_suffix(".faults")
        node.environment = {
            **node.environment, "LD_PRELOAD": str(library), "DDB_TEST_FAULTS_FILE": str(self._file)
        }  # fmt: skip

    def order(self, *rules: str) -> None:
        """Replace the active fault rules with `rules`, as in `order("sync /log/ errno 5")`."""
        _put(self._file, "".join(rule + "\n" for rule in rules))

    def mend(self) -> None:
        """Remove all fault rules, so that the disk works normally again."""
        self.order()


class Clock:
    """Controls the clocks of `node` (see skew/sitecustomize.py). Create it before starting the node."""

    def __init__(self, node: NodeServer) -> None:
        self._file = node.directory.with_suffix(".clock")
        node.environment = with_clock(node.environment, self._file)

    def order(self, off_s: float = 0.0, rate: float = 1.0) -> None:
        """Offset the wall clock by `off_s` seconds, and run all clocks at `rate` times their normal speed."""
        _put(self._file, f"{off_s} {rate}")


def _put(path: Path, text: str) -> None:
    """Write `path` atomically, so that a reader sees either the old text or the new text."""
    scratch = path.with_name(path.name + ".new")
    scratch.write_text(text, encoding="ascii")
    scratch.replace(path)


@pytest.fixture(scope="session")
def shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile the library that injects disk faults and return its path. Skips the test if it can't be compiled."""
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        pytest.skip("there is no C compiler here, with which a disk is made to fail")
    library = tmp_path_factory.mktemp("shim") / "faults.so"
    command = [compiler, "-shared", "-fPIC", "-O1", "-o", str(library), str(HERE / "shim" / "faults.c"), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        pytest.skip(f"the C compiler here can't make a disk fail: {done.stderr.strip()[:300]}")
    return library


@contextlib.contextmanager
def judged(some: Cluster, directory: Path, seed: int = SEED) -> Iterator[Load]:
    """Run three kinds of clients while the block injects and repairs faults, then verify the results.

    When the block exits, every node must be running and reachable. The checks are:

    - Writes succeed again, and all nodes agree on the leader, the applied index and the digest.
    - Every acknowledged write is present, and no rejected write is.
    - No read was stale, and the history is linearizable. If it isn't, it is saved in `directory`.
    - No node has logged a traceback.
    """
    prefix = f"load{time.monotonic_ns()}"
    recorders = RecordingClients(some.nodes, seed)
    try:
        with Load(some, writers=4, prefix=prefix) as load, Register(some), recorders:
            yield load
            load.wait_for(20, since_s=time.monotonic())
            some.wait_ready()
        some.wait_equal()
        load.check(some.nodes)
        recorders.check(directory / "history.jsonl")
        assert len({status["digest"] for status in some.statuses().values()}) == 1
        assert some.running == some.nodes
        for node in some.nodes:
            assert "Traceback" not in node.log_path.read_text(errors="replace"), node.name
    except BaseException:
        some.print_logs()
        raise
