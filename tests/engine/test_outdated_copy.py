"""A sole voter refuses to start on a copy if its newer data lies beside it."""

from dataclasses import replace

import pytest

from ddb.engine.missing_files import WIPED
from ddb.engine.outdated_copy import refuse_outdated_copy
from ddb.errors import StartupError
from ddb.storage.data_directory import Identity, encode_identity
from ddb.storage.log import Log
from tests.support.file_faults import QuickDisk

NODE = Identity("n1", starts=("1-a", "2-b"))
OTHER = ("1-a", "host:1")


def write(path, last=(5, 2), **fields):
    """Write a data directory whose log ends with the (index, term) `last`."""
    with Log(path / "log", QuickDisk(), segment_bytes_max=1000) as log:
        log.write(None, reset=last)
        log.sync()
    (path / "identity.json").write_bytes(encode_identity(replace(NODE, **fields)))


def set_aside(path, number=1, last=(6, 2), why=WIPED, **fields):
    write(path / f"set-aside-{number}", last, **fields)
    (path / f"set-aside-{number}/why.txt").write_text(why)


NEWER = {
    "more entries": {},
    "fewer entries of a later term": {"last": (4, 3)},
    "started again after the copy was made": {"starts": ("1-a", "2-b", "3-c")},
    "the copy was started since": {"starts": ("1-a",)},
    "the voter of two members": {"seen": {"n2": OTHER}},
}
HARMLESS = {
    "the same entries": {"last": (5, 2)},
    "set aside for another reason": {"why": "It was damaged."},
    "another node": {"id": "n2"},
    "one of three members": {"seen": {"n2": OTHER, "n3": OTHER}},
    "both were started separately": {"starts": ("1-a", "2-x")},
    "never started": {"starts": ()},
}


@pytest.mark.parametrize("saved", NEWER.values(), ids=NEWER)
def test_a_copy_is_refused_if_newer_data_was_saved(tmp_path, saved):
    write(tmp_path)
    set_aside(tmp_path, **saved)
    with pytest.raises(StartupError, match="--accept-outdated"):
        refuse_outdated_copy(tmp_path, QuickDisk())


@pytest.mark.parametrize("saved", HARMLESS.values(), ids=HARMLESS)
def test_other_saved_data_does_not_prevent_a_start(tmp_path, saved):
    write(tmp_path)
    set_aside(tmp_path, **saved)
    refuse_outdated_copy(tmp_path, disk := QuickDisk())
    assert not disk.handles


def test_a_directory_that_was_never_started_is_not_treated_as_an_outdated_copy(tmp_path):
    write(tmp_path, starts=())
    set_aside(tmp_path)
    refuse_outdated_copy(tmp_path, QuickDisk())


def test_the_refusal_names_the_latest_folder(tmp_path):
    write(tmp_path)
    for number in (2, 4, 1, 3):
        set_aside(tmp_path, number)
    with pytest.raises(StartupError, match="set-aside-4"):
        refuse_outdated_copy(tmp_path, QuickDisk())


def test_the_check_does_not_hide_a_lost_log_by_creating_one(tmp_path):
    write(tmp_path)
    set_aside(tmp_path)
    (tmp_path / "log/00000001.log").unlink()
    refuse_outdated_copy(tmp_path, QuickDisk())
    assert not any((tmp_path / "log").iterdir())


def test_the_check_leaves_the_log_of_a_running_node_alone(tmp_path):
    write(tmp_path)
    set_aside(tmp_path)
    disk, unfinished = QuickDisk(), tmp_path / "log/00000002.new"
    unfinished.touch()
    lock = disk.lock(tmp_path / "lock")
    refuse_outdated_copy(tmp_path, disk)
    disk.close(lock)
    assert unfinished.exists()
