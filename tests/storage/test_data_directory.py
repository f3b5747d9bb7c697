"""A data directory: one identity for life, one process at a time."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from ddb.discovery.founder_grant import Grant, GrantFile
from ddb.errors import CorruptLog, StartupError
from ddb.storage.data_directory import DataDirectory
from ddb.storage.log import Log


def test_the_identity_is_made_once_and_kept(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path / "n1")
    id = first.identity.id
    first.change(cluster="c")
    first.close()
    again = DataDirectory(tmp_path / "n1")
    assert (again.identity.id, again.identity.cluster) == (id, "c")
    again.close()


def test_what_belongs_to_the_file_system_stays_when_the_data_are_set_aside(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    with closing(DataDirectory(tmp_path)) as data:
        (tmp_path / "log").mkdir()
        folder = data.set_aside("the test says so", 0, data.identity.id)
    assert (tmp_path / "lost+found").exists() and (folder / "log").exists()


def test_a_wiped_directory_is_somebody_else(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path / "n1")
    first.close()
    shutil.rmtree(tmp_path / "n1")
    again = DataDirectory(tmp_path / "n1")
    assert again.identity.id != first.identity.id
    again.close()


def test_a_second_process_is_refused_until_the_first_has_closed(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path)
    with pytest.raises(StartupError, match="in use by another process"):
        DataDirectory(tmp_path)
    first.close()
    first.close()
    DataDirectory(tmp_path).close()


def test_a_directory_that_cannot_be_made_is_one_sentence(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(StartupError, match=r"can't be used: .*\.$"):
        DataDirectory(tmp_path / "file" / "n1")


@pytest.mark.parametrize(
    "text",
    ["", "[]", "{}", '{"format": 2, "id": 7}', '{"format": 2, "id": ""}', '{"format": 2, "id": "a", "x": 1}', "\x00"],
)
def test_an_identity_that_is_none_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "identity.json").write_text(text)
    with pytest.raises(StartupError, match=r"identity\.json"):
        DataDirectory(tmp_path)


def test_data_without_an_identity_is_not_given_a_new_one(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    with pytest.raises(StartupError, match=r"no identity\.json"):
        DataDirectory(tmp_path)


def test_a_log_that_has_gone_missing_is_noticed(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path)
    directory.expect_log()
    directory.log_path.mkdir()
    directory.expect_log()  # a crash during the very first start leaves this behind
    Log(directory.log_path).close()
    directory.change(born=True)
    directory.expect_log()
    (directory.log_path / "00000001.log").rename(directory.log_path / "00000002.new")
    with pytest.raises(CorruptLog, match=r"log of .* is missing"):
        directory.expect_log()
    shutil.rmtree(directory.log_path)
    with pytest.raises(CorruptLog, match=r"log of .* is missing"):
        directory.expect_log()
    directory.close()


def test_the_identity_file_is_readable_json(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path)
    found = json.loads((tmp_path / "identity.json").read_text())
    assert found["id"] == directory.identity.id
    directory.close()


@pytest.mark.parametrize("main_file", ["identity.json", "registry.json"])
def test_a_data_directory_is_private_also_if_it_was_not(tmp_path: Path, main_file: str) -> None:
    def open_and_close(path: Path) -> None:
        if main_file == "identity.json":
            DataDirectory(path).close()
        else:
            memory = GrantFile(path)
            memory.save(Grant())
            memory.close()

    path = tmp_path / "data"
    for _ in range(2):
        open_and_close(path)
        assert path.stat().st_mode & 0o777 == 0o700
        path.chmod(0o755)


def test_a_directory_that_holds_something_else_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "letter.txt").write_text("Dear Anna")
    tmp_path.chmod(0o755)
    for open_it in (DataDirectory, GrantFile):
        with pytest.raises(StartupError, match=r"holds other files, such as letter\.txt; give an empty one"):
            open_it(tmp_path)
    assert tmp_path.stat().st_mode & 0o777 == 0o755
    assert [path.name for path in tmp_path.iterdir()] == ["letter.txt"]


def test_a_first_start_that_found_no_room_can_be_repeated(tmp_path: Path) -> None:
    for name in ("lock", "ballast", "identity.new"):
        (tmp_path / name).touch()
    DataDirectory(tmp_path).close()


def test_data_of_another_version_are_refused_with_a_way_to_keep_them(tmp_path: Path) -> None:
    (tmp_path / "identity.json").write_text('{"format": 99, "id": "a"}')
    with pytest.raises(StartupError, match=r"has format 99.*the version that wrote it"):
        DataDirectory(tmp_path)


def test_one_changed_character_of_the_identity_is_noticed(tmp_path: Path) -> None:
    with closing(DataDirectory(tmp_path)) as data:
        data.change(cluster="c1")
    file = tmp_path / "identity.json"
    file.write_text(file.read_text().replace('"c1"', '"c2"'))
    with pytest.raises(StartupError, match=r"checksum is wrong.*joins as a new member"):
        DataDirectory(tmp_path)
