"""What `MissingFiles` does after each kind of accident, on real files but without a node around it."""

import errno
import os
import shutil
from contextlib import ExitStack, closing

import pytest

from ddb.engine import missing_files
from ddb.engine.missing_files import WIPED, MissingFiles
from ddb.errors import StartupError
from ddb.protocol.messages import Configuration
from ddb.state.kv import StateMachine
from ddb.storage import log_segment, sqlite_snapshot
from ddb.storage.data_directory import DataDirectory, read_identity
from ddb.storage.disk import Disk
from ddb.storage.log import Log
from ddb.store import Store
from tests.support.file_faults import QuickDisk, alerts, nothing, scripted_sleeps
from tests.support.log_batches import batch

FIRST, SECOND = "log/00000001.log", "log/00000002.log"


class Files:
    """The open files of a node. The log has two entries in two segments, and the snapshot has the first."""

    def __init__(self, path):
        self.path, self.disk = path, QuickDisk()
        self.data = DataDirectory(path, self.disk, ballast_bytes=3200)
        self.data.ballast.take()
        (path / "certificate.pem").write_text("secret")
        self.log = Log(self.data.log_path, self.disk, segment_bytes_max=100)
        self.store = Store.open(self.data.store_path, disk=self.disk, verified_at_open_bytes_max=0)
        for index in (1, 2):
            self.log.write(None, [batch(index, index)])
            self.log.sync()
        self.checkpoint(1)
        self.missing = MissingFiles(self.data, self.log, self.store, lambda: 0)

    def checkpoint(self, index):
        StateMachine(self.store, index - 1).apply_batch(batch(index, index))
        self.store.write_last_checkpoint(index, 1, Configuration("c"))

    def write_anew(self):
        self.checkpoint(2)
        return log_segment.replace_all(self.disk, self.data.log_path, self.log.hard_state, (2, 1), [])

    def delete(self, *patterns):
        for path in [path for pattern in patterns for path in self.path.glob(pattern)]:
            path.unlink()

    def stop(self, before_saving=nothing):
        """Take the steps of `Engine.close`."""
        self.missing.hold()
        self.missing.replace_truncated_log(self.write_anew)
        self.store.close()
        self.log.close()
        before_saving()
        self.missing.save()

    def assert_saved(self, folder=None, applied=1):
        folder = folder or self.path
        assert read_identity(folder, Disk(), str) == self.data.identity
        assert (folder / "certificate.pem").read_text() == "secret"
        with Log(folder / "log", QuickDisk()) as log, Store.open(folder / "state.db", disk=QuickDisk()) as store:
            assert (log.last, store.key_count) == ((2, 1), applied)

    def assert_only_the_lock_is_open(self):
        assert self.disk.handles == {self.data.open_files()[self.path / "lock"]}


@pytest.fixture(autouse=True)
def sleeps(monkeypatch):
    return scripted_sleeps(monkeypatch, missing_files)


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_snapshot, "SYNCHRONOUS", "OFF")
    files = Files(tmp_path / "n1")
    with closing(files.data), files.log, files.store:
        yield files


def assert_locked(path):
    with pytest.raises(BlockingIOError):
        Disk().lock(path / "lock")


# --- noticing -----------------------------------------------------------------------------------------------------


def test_files_are_checked_once_a_second_and_missing_ones_are_logged_only_once(files, caplog):
    files.missing.tick(0)
    files.delete(FIRST)
    files.missing.tick(0.9)
    assert not files.missing.found and not alerts(caplog)
    files.missing.tick(1)
    assert files.missing.found == [files.path / FIRST] and alerts(caplog) == ["ERROR"]
    files.delete(SECOND, "state.db", "identity.json", "certificate.pem")
    files.missing.tick(2)
    assert f"certificate.pem, identity.json, {FIRST}, {SECOND}, state.db" in files.missing.description
    assert alerts(caplog) == ["ERROR"]


def test_a_renamed_file_counts_as_missing_even_if_it_comes_back(files):
    moved = (files.path / FIRST).rename(files.path / "moved")
    files.missing.tick(0)
    moved.rename(files.path / FIRST)
    files.missing.tick(1)
    assert files.missing.found == [files.path / FIRST]


def test_renaming_the_data_directory_is_not_reported_but_deleting_a_file_in_it_is(files, tmp_path):
    moved = files.path.rename(tmp_path / "moved")
    files.missing.tick(0)
    assert not files.missing.found
    (moved / FIRST).unlink()
    files.missing.tick(1)
    assert files.missing.found


def test_a_deleted_ballast_causes_only_one_warning(files, caplog):
    files.delete("ballast")
    files.missing.tick(0)
    files.stop()
    assert not files.missing.found and "ballast" in files.missing.warning
    assert alerts(caplog) == ["WARNING"]


def test_shutdown_does_not_recreate_a_deleted_lock_file_but_locks_a_replacement(files):
    files.delete("lock")
    files.missing.stop_begins()
    files.missing.hold()
    (files.path / "lock").touch(exist_ok=False)
    files.stop()
    assert_locked(files.path)


# --- saving -------------------------------------------------------------------------------------------------------


def test_deleted_files_are_restored_using_the_reserved_disk_space(files, caplog):
    files.delete("log/*", "state.db*", "identity.json", "certificate.pem", "lock")
    files.stop()
    assert not files.missing.has_failed and alerts(caplog) == ["ERROR", "WARNING"]
    assert (files.path / "ballast").stat().st_size <= 100
    assert not (files.path / "state.db-shm").exists(), "SQLite rebuilds it"
    assert_locked(files.path)
    files.assert_only_the_lock_is_open()
    files.assert_saved()


def test_a_renewed_certificate_is_not_overwritten(files):
    (files.path / "certificate.pem").write_text("renewed")
    files.delete(FIRST)
    files.stop()
    assert (files.path / "certificate.pem").read_text() == "renewed"


@pytest.mark.parametrize("is_orderly", [True, False])
def test_the_data_of_a_wiped_directory_is_set_aside(files, caplog, is_orderly):
    shutil.rmtree(files.path)
    if is_orderly:
        files.missing.stop_begins()
    files.missing.will_restart = True
    files.stop()
    (folder,) = files.path.iterdir()
    assert files.data.reasons_set_aside() == {folder: WIPED}
    assert files.missing.has_failed and alerts(caplog) == ["ERROR", "CRITICAL"]
    files.assert_only_the_lock_is_open()
    files.assert_saved(folder)


@pytest.mark.parametrize(("failing", "saved"), [(FIRST, SECOND), ("state.db", "state.db-wal")])
def test_newer_files_are_restored_first_in_case_the_rescue_fails(files, monkeypatch, failing, saved):
    def rename(old, new):
        if new == files.path / failing:
            raise OSError(errno.EIO, "broken")
        os.rename(old, new)

    monkeypatch.setattr(files.disk, "rename", rename)
    files.delete(failing, saved)
    files.stop()
    assert files.missing.has_failed and (files.path / saved).exists()


def test_the_rescue_waits_until_deletions_stop_and_also_repairs_files_lost_while_waiting(files, sleeps):
    files.delete(FIRST)
    files.missing.may_wait = lambda: True
    sleeps += [lambda: files.delete("state.db*"), lambda: os.truncate(files.path / SECOND, 0)]
    files.stop()
    assert not sleeps and not files.missing.has_failed
    files.assert_saved(applied=2)


def test_a_truncated_log_is_replaced_and_the_new_files_survive_a_second_deletion(files):
    os.truncate(files.path / SECOND, 0)
    files.stop(before_saving=lambda: files.delete("log/*", "state.db*"))
    files.assert_only_the_lock_is_open()
    files.assert_saved(applied=2)


def test_a_truncated_log_is_not_replaced_in_a_wiped_directory(files):
    os.truncate(files.path / SECOND, 0)
    shutil.rmtree(files.path)
    files.missing.hold()
    files.missing.replace_truncated_log(files.write_anew)
    assert files.missing.has_failed and not files.path.exists()
    files.missing.save()


# --- restarting ---------------------------------------------------------------------------------------------------


@pytest.fixture
def stopped(files):
    """The files after a rescue, which wait for the next node."""
    files.delete(FIRST)
    files.missing.will_restart = True
    files.stop()
    return files


@pytest.mark.parametrize("victim", [SECOND, "identity.json"])
def test_a_restart_is_retried_as_long_as_files_keep_disappearing(stopped, sleeps, victim):
    def start(disk):
        if sleeps:
            stopped.delete(victim)
            raise StartupError("A file is missing.")
        return disk

    sleeps += [nothing] * 3
    disk = stopped.missing.restart(start)
    stopped.assert_saved()
    stopped.delete(FIRST)
    assert not disk.exists(stopped.path / FIRST), "the new node has an ordinary disk"


@pytest.mark.parametrize(("error", "attempts"), [(OSError("Broken."), 2), (StartupError("Taken.", in_use=True), 1)])
def test_a_restart_that_fails_for_another_reason_gives_up(stopped, sleeps, error, attempts):
    def start(disk):
        stopped.delete("state.db-wal")  # as SQLite does when it closes the database
        raise error

    sleeps += [nothing] * (attempts - 1)
    with pytest.raises(type(error)):
        stopped.missing.restart(start)
    assert not sleeps
    stopped.missing.restart(lambda disk: None)  # closes the held files


def test_a_node_that_started_without_its_certificate_is_closed_and_replaced(stopped, sleeps):
    closed = []

    def start(disk):
        if sleeps:
            stopped.delete("certificate.pem")
        node = ExitStack()
        node.callback(closed.append, node)
        return node

    sleeps.append(nothing)
    assert stopped.missing.restart(start) not in closed and len(closed) == 1


def test_a_node_that_never_had_a_certificate_restarts_without_one(files):
    files.delete("certificate.pem")
    missing = MissingFiles(files.data, files.log, files.store, lambda: 0)
    assert missing.restart(lambda disk: "node") == "node"
