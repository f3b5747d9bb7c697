"""ddb relies only on what SQLite and the operating system promise, and reports only real damage as damage."""

from __future__ import annotations

import errno
import os
import re
import resource
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from unittest import mock

import pytest

from ddb.engine.migration import migrate
from ddb.errors import CorruptLog, CorruptStore, StartupError
from ddb.protocol.codec import encode_batch
from ddb.state.history import History
from ddb.state.kv import StateMachine
from ddb.storage import sqlite_snapshot
from ddb.storage.disk import Disk
from ddb.storage.log import Log
from ddb.store import Store
from ddb.tools.admin import recovery
from ddb.tools.sim.disk import sqlite_error
from tests.compatibility.fixtures import unpack
from tests.support.harness import NodeServer, wait
from tests.support.processes import REPOSITORY, ddb, environment, run
from tests.support.proving import few
from tests.support.stores import CONFIGURATION, checkpoint, fill, put

PATIENCE_S = 60.0


class LimitedDisk(Disk):
    """A disk whose databases allow only this many `variables` in a statement."""

    def __init__(self, variables: int) -> None:
        self.variables = variables

    def database(self, path: Path) -> sqlite3.Connection:
        connection = super().database(path)
        connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, self.variables)
        return connection


# -------------------------------------------------------------------- limits


@pytest.mark.slow
@pytest.mark.parametrize("variables", few([10, 100, 999]))
def test_no_statement_has_more_variables_than_sqlite_allows(tmp_path: Path, variables: int) -> None:
    path, disk = tmp_path / "state.db", LimitedDisk(variables)
    keys = [f'"\\😀{n}' for n in range(600)]

    def write(*commands: list[object]) -> None:
        with Store.open(path, disk=disk) as store:
            machine = StateMachine(store, store.meta.applied)
            history = History(machine.applied, stored=store)
            machine.on_changes = history.take
            store.prefetch(keys)
            machine.apply_batch(encode_batch(machine.applied + 1, 1, 0, [b""] * len(commands), list(commands)))
            begun = store.begin_checkpoint(machine.applied, 1, CONFIGURATION, history.extract(machine.applied))
            begun.write()
            store.finish_checkpoint(begun)

    write(*[["put", key, "x" * 2000] for key in keys], *[["session_open"]] * 600)
    write(*[["put", key, 1] for key in keys])
    assert sqlite_snapshot.verify(disk, path).count == 600
    write(*[["delete", key] for key in keys])
    meta = sqlite_snapshot.verify(disk, path)
    assert (meta.count, meta.kept.change_count) == (0, 1800)


def test_a_migration_stays_within_the_sqlite_variable_limit(tmp_path: Path) -> None:
    unpack("4.0.0", tmp_path)
    migrate(tmp_path / "n1", LimitedDisk(10))


# ------------------------------------------------------------------ versions


def with_sqlite(change: str, *argv: object) -> subprocess.CompletedProcess[str]:
    """Run a command of ddb after the Python statement `change`."""
    program = f"import runpy, sqlite3; {change}; runpy.run_module('ddb', run_name='__main__')"
    command = [sys.executable, "-c", program, *map(str, argv)]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=PATIENCE_S, check=False)


def test_a_node_does_not_start_with_an_sqlite_that_is_too_old(tmp_path: Path) -> None:
    old = "sqlite3.sqlite_version_info, sqlite3.sqlite_version = (3, 24, 0), '3.24.0'"
    done = with_sqlite(old, "node", "--data-dir", tmp_path, "--port", 0, "--repair")
    assert done.returncode == 1 and "needs SQLite 3.25 or later, but this Python has 3.24.0" in done.stderr
    assert "damaged" not in done.stderr and "Traceback" not in done.stderr


@pytest.mark.parametrize("document", ["README.md", "docs/install.md"])
def test_the_docs_state_the_minimum_sqlite_version(document: str) -> None:
    major, minor = sqlite_snapshot.SQLITE_OLDEST
    assert re.search(rf"SQLite\s{major}\.{minor}\b", (REPOSITORY / document).read_text(encoding="utf-8"))


@pytest.mark.slow
def test_the_simulator_prints_a_one_line_error_if_sqlite_lacks_serialize() -> None:
    done = with_sqlite("sqlite3.Connection = type('Connection', (), {}); sqlite3.connect = None", "sim")
    assert done.returncode == 1 and done.stderr.count("\n") == 1 and "requires `serialize`" in done.stderr


# -------------------------------------------------------------------- damage


@pytest.mark.parametrize("limit", ["VARIABLE_NUMBER", "LENGTH", "SQL_LENGTH", "COLUMN"])
def test_exceeding_an_sqlite_limit_is_not_reported_as_corruption(tmp_path: Path, limit: str) -> None:
    with Store.open(tmp_path / "state.db") as store:
        put(store, "k", b'"%b"' % (b"v" * 100), 1)  # newer versions of SQLite allow no limit below 30 bytes
        checkpoint(store, 1)
    with Store.open(tmp_path / "state.db") as store:
        store._file._connection.setlimit(getattr(sqlite3, f"SQLITE_LIMIT_{limit}"), 0 if "LENGTH" not in limit else 5)
        with pytest.raises(StartupError, match="limits") as caught:
            list(store.rows())
    assert type(caught.value) is StartupError


@pytest.mark.parametrize(
    "name", ["BUSY", "LOCKED", "PROTOCOL", "NOMEM", "IOERR_NOMEM", "IOERR_LOCK", "PERM", "CANTOPEN", "NOLFS", "SCHEMA"]
)
def test_sqlite_lock_memory_and_permission_errors_are_not_reported_as_corruption(name: str) -> None:
    error = sqlite_error(getattr(sqlite3, f"SQLITE_{name}"), "no")
    assert not isinstance(sqlite_snapshot.translated(error, Path("state.db")), CorruptStore)


@pytest.mark.parametrize(("number", "kind"), [(errno.EIO, CorruptLog), (errno.ENOMEM, StartupError)])
def test_an_unreadable_log_is_reported_as_corrupt_only_on_an_io_error(
    tmp_path: Path, number: int, kind: type[Exception]
) -> None:
    Log(tmp_path).close()
    failure = OSError(number, os.strerror(number))
    with mock.patch.object(Disk, "pread", side_effect=failure), pytest.raises(StartupError) as caught:
        Log(tmp_path)
    assert type(caught.value) is kind


def write_and_copy(directory: Path) -> None:
    with Store.open(directory / "state.db") as store:
        fill(store, 10, rev=2)
        checkpoint(store, 2)
        sqlite_snapshot.copy(store.disk, store.path, directory / "copy.db")


FLOWS: dict[str, Callable[[Path], object]] = {
    "checkpoint": write_and_copy,
    "restore": lambda directory: recovery.restore(directory / "backup.db", directory / "restored"),
    "migrate and recover": lambda directory: recovery.Recovery(directory / "n1").close(),
}


def main(arguments: list[str]) -> None:
    """In a process of its own, print how a flow fails with no descriptor left, with one, and so on."""
    flow, files = arguments
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    for left in range(30):
        directory = shutil.copytree(files, Path(f"{files}{left}"))
        taken = []
        with suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(left):
            os.close(taken.pop())
        try:
            FLOWS[flow](directory)
            return
        except (StartupError, OSError) as error:
            print(repr(error), flush=True)
        for handle in taken:
            os.close(handle)
    sys.exit("It never succeeds.")


@pytest.mark.slow
@pytest.mark.parametrize("flow", few(FLOWS))
def test_running_out_of_file_descriptors_is_reported_as_such_and_not_as_corruption(tmp_path: Path, flow: str) -> None:
    files = tmp_path / "files"
    unpack("4.0.0", files)
    with Store.open(files / "state.db") as store:
        fill(store, 10)
        checkpoint(store, 1, CONFIGURATION)
        sqlite_snapshot.copy(store.disk, store.path, files / "backup.db")
    done = run(__name__, flow, files)
    failures = done.stdout.decode().splitlines()
    assert done.returncode == 0 and failures, done.stderr
    for failure in failures:
        assert re.search("ulimit -n|Too many open files", failure) and "Corrupt" not in failure


def test_the_error_for_a_path_too_long_for_sqlite_states_the_limit(tmp_path: Path) -> None:
    directory = tmp_path.joinpath(*["d" * 200] * 3)
    directory.mkdir(parents=True)
    try:
        Store.open(directory / "state.db").close()  # some builds take longer ones
    except StartupError as error:
        assert "a path of at most" in error.message


# --------------------------------------------------------------------- names


def test_any_name_of_a_directory_works(tmp_path: Path) -> None:
    home = tmp_path / os.fsdecode(b"caf\xe9 ?mode=ro #1 %41 '\"")
    try:
        home.mkdir()
    except OSError:
        pytest.skip("this file system takes only names in UTF-8")
    unpack("4.0.0", home)
    assert run("ddb.tools.cli.main", "recover", "--data-dir", home / "n1", "--yes").returncode == 0
    recovered, restored = NodeServer("n1", home / "n1"), NodeServer("n2", home / "restored")
    try:
        recovered.start()
        wait(lambda: recovered.ask(PATIENCE_S, op="put", key="k", value="😀")["ok"], PATIENCE_S)
        with closing(Disk().database(home / "n1" / "state.db")) as other:  # so that the node has to name its file
            other.execute("PRAGMA busy_timeout=60000")
            other.execute("BEGIN IMMEDIATE")
            assert recovered.ask(PATIENCE_S, op="put", key="not in the snapshot", value=1)["ok"]
            assert "caf\\udce9" in recovered.ask(PATIENCE_S, op="snapshot")["message"]
            assert any("caf\\udce9" in warning for warning in recovered.status(PATIENCE_S)["warnings"])
        assert ddb(recovered.address, "backup", str(home / "backup.db")).returncode == 0
        assert (
            run("ddb.tools.cli.main", "restore", home / "backup.db", "--data-dir", restored.directory).returncode == 0
        )
        restored.start()
        assert wait(lambda: restored.ask(PATIENCE_S, op="get", key="k")["value"], PATIENCE_S) == "😀"
    finally:
        recovered.kill()
        restored.kill()
