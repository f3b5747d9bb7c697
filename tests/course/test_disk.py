"""Both disks lose the same at a power cut, whether they keep their copies in files or in memory."""

import os

import pytest

from course.checker.disk import Disk, MemoryDisk
from course.rules import saving
from course.runners.runner import Runner
from tests.course.mutants import vote_file
from tests.course.programs import changed, program


@pytest.fixture(params=[Disk, MemoryDisk])
def disk(request, tmp_path):
    (tmp_path / "work").mkdir()
    return request.param(tmp_path / "work", tmp_path / "synced")


def write(disk, name, text):
    (disk.directory / name).write_text(text, encoding="utf-8")


def sync(disk, *names):
    for name in names:
        disk.sync((disk.directory / name).stat().st_ino)


def after_power_cut(disk):
    disk.lose_power()
    assert disk.lose_power() == []  # what survived one cut is safe
    return {str(path.relative_to(disk.directory)): path.read_text(encoding="utf-8") for path in disk.files()}


def test_a_file_needs_an_fsync_of_its_content_and_of_its_name(disk):
    write(disk, "both", '"🚢"')
    write(disk, "name", "x")
    sync(disk, "both", ".")
    write(disk, "both", "later")
    write(disk, "content", "x")
    sync(disk, "content")
    assert after_power_cut(disk) == {"both": '"🚢"', "name": ""}


@pytest.mark.parametrize(("synced", "left"), [("log", "old"), (".", "new")])
def test_a_rename_needs_an_fsync_of_the_directory(disk, synced, left):
    write(disk, "log", "old")
    sync(disk, "log", ".")
    write(disk, "draft", "new")
    sync(disk, "draft")
    os.replace(disk.directory / "draft", disk.directory / "log")
    sync(disk, synced)
    assert after_power_cut(disk) == {"log": left}


def test_a_renamed_directory_is_still_synced_after_its_old_name_is_reused(disk):
    (disk.directory / "a").mkdir()
    sync(disk, "a")
    (disk.directory / "a").rename(disk.directory / "b")
    (disk.directory / "a").mkdir()
    write(disk, "a/log", "lost")
    write(disk, "b/log", "kept")
    sync(disk, "a/log", "b/log", "b")
    assert after_power_cut(disk) == {"b/log": "kept"}


@pytest.mark.parametrize("later", ["xy", ""])
def test_a_file_opened_for_synchronous_writes_loses_nothing_in_a_power_cut(disk, later):
    write(disk, "log", "x")
    os.link(disk.directory / "log", disk.copy_of(disk.directory / "log"))  # as `watch_syncs` does for O_SYNC
    sync(disk, "log", ".")
    write(disk, "log", later)
    assert after_power_cut(disk) == {"log": later}


def with_vote_file(directory, *arguments):
    texts = vote_file(*arguments)
    return changed(program("3.2"), list(zip(texts[::2], texts[1::2], strict=True)), directory)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("opening", "first"),
    [
        ('__import__("pathlib").Path(path).open("w")', "pass"),
        ('open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "a")', "pass"),
        ('open(path, "a")', "os.ftruncate(file.fileno(), 0)"),
    ],
)
def test_every_way_of_truncating_the_vote_file_is_caught_as_data_loss(tmp_path, opening, first):
    failure = Runner(with_vote_file(tmp_path, opening, first), "3.2").run(saving.keeps_old_data_during_a_save)
    assert "Does it empty a file" in failure.wrong


@pytest.mark.slow
@pytest.mark.parametrize(
    "design",
    [
        ('open(path + ".new", "w")', "pass", 'os.replace(path + ".new", path)'),
        ('open(os.open(path, os.O_WRONLY | os.O_CREAT), "w")', "pass", "pass"),  # one sector is written atomically
    ],
    ids=["a new file", "overwritten in place"],
)
def test_saving_the_vote_without_truncating_the_file_passes_the_check(tmp_path, design):
    assert Runner(with_vote_file(tmp_path, *design), "3.2").run(saving.keeps_old_data_during_a_save) is None
