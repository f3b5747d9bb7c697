"""A data directory: one identity for life, one process at a time."""

from __future__ import annotations

import errno
import json
import random
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from ddb.discovery.founder_grant import Grant, GrantFile
from ddb.errors import CorruptLog, StartupError
from ddb.storage.data_directory import (
    RESTORING,
    STARTS_MAX,
    CorruptIdentity,
    DataDirectory,
    Identity,
    encode_identity,
    is_start,
    lacks,
    read_identity,
)
from ddb.storage.log import Log
from ddb.tools.sim.disk import SimDisk
from tests.support.file_faults import QuickDisk, alerts, durable_files

SIMULATED = Path("/n1")
SEEN = {"n2": ("1-a", "host:1")}


@pytest.fixture
def disk():
    return SimDisk()


@pytest.fixture
def data(disk):
    data = DataDirectory(SIMULATED, disk, new_id=lambda: "n1", ballast_bytes=3200)
    data.ballast.take()
    return data


def saved_identity(disk):
    return read_identity(SIMULATED, disk, str)


def test_the_identity_is_made_once_and_kept(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path / "n1")
    id = first.identity.id
    first.change(cluster="c")
    first.close()
    again = DataDirectory(tmp_path / "n1")
    assert (again.identity.id, again.identity.cluster) == (id, "c")
    again.close()


def test_moving_old_data_aside_leaves_the_lost_and_found_directory_in_place(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    with closing(DataDirectory(tmp_path)) as data:
        (tmp_path / "log").mkdir()
        folder = data.set_aside("the test says so", 0, data.identity.id)
    assert (tmp_path / "lost+found").exists() and (folder / "log").exists()


def test_a_wiped_directory_gets_a_new_node_id(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path / "n1")
    first.close()
    shutil.rmtree(tmp_path / "n1")
    again = DataDirectory(tmp_path / "n1")
    assert again.identity.id != first.identity.id
    again.close()


def test_a_second_process_is_refused_until_the_first_has_closed(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path)
    with pytest.raises(StartupError, match="in use by another process") as refused:
        DataDirectory(tmp_path)
    assert refused.value.fields["in_use"]
    first.close()
    first.close()
    DataDirectory(tmp_path).close()


def test_a_directory_that_cannot_be_created_raises_a_clear_startup_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(StartupError, match=r"can't be used: .*\.$"):
        DataDirectory(tmp_path / "file" / "n1")


@pytest.mark.parametrize(
    "text",
    ["", "[]", "{}", '{"format": 2, "id": 7}', '{"format": 2, "id": ""}', '{"format": 2, "id": "a", "x": 1}', "\x00"],
)
def test_a_malformed_identity_file_is_rejected(tmp_path: Path, text: str) -> None:
    (tmp_path / "identity.json").write_text(text)
    with pytest.raises(StartupError, match=r"identity\.json"):
        DataDirectory(tmp_path)


@pytest.mark.parametrize("name", ["log", "state.db"])
def test_data_without_an_identity_is_not_given_a_new_one(tmp_path: Path, name: str) -> None:
    (tmp_path / name).touch()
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
    with pytest.raises(CorruptLog, match=r"log in .* is missing"):
        directory.expect_log()
    shutil.rmtree(directory.log_path)
    with pytest.raises(CorruptLog, match=r"log in .* is missing"):
        directory.expect_log()
    directory.close()


def test_the_identity_file_is_readable_json(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path)
    found = json.loads((tmp_path / "identity.json").read_text())
    assert found["id"] == directory.identity.id
    directory.close()


@pytest.mark.parametrize("main_file", ["identity.json", "registry.json"])
def test_opening_a_data_directory_restricts_its_permissions_to_the_owner(tmp_path: Path, main_file: str) -> None:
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
    (tmp_path / "photo.jpg").touch()
    tmp_path.chmod(0o755)
    for open_it in (DataDirectory, GrantFile):
        with pytest.raises(StartupError, match=r"unrelated files, such as letter\.txt\. Use an empty"):
            open_it(tmp_path)
    assert tmp_path.stat().st_mode & 0o777 == 0o755
    assert {path.name for path in tmp_path.iterdir()} == {"letter.txt", "photo.jpg"}


def test_a_first_start_that_found_no_room_can_be_repeated(tmp_path: Path) -> None:
    for name in ("lock", "ballast", "identity.new"):
        (tmp_path / name).touch()
    DataDirectory(tmp_path).close()


def test_data_in_an_unknown_format_is_rejected_with_advice_on_which_version_to_use(tmp_path: Path) -> None:
    (tmp_path / "identity.json").write_text('{"format": 99, "id": "a"}')
    with pytest.raises(StartupError, match=r"has format 99.*the version of ddb that wrote it"):
        DataDirectory(tmp_path)


def test_one_changed_character_of_the_identity_is_noticed(tmp_path: Path) -> None:
    with closing(DataDirectory(tmp_path)) as data:
        data.change(cluster="c1")
    file = tmp_path / "identity.json"
    file.write_text(file.read_text().replace('"c1"', '"c2"'))
    with pytest.raises(StartupError, match=r"checksum mismatch.*join as a new member"):
        DataDirectory(tmp_path)


def test_the_order_of_the_fields_in_the_identity_does_not_matter(disk):
    fields = json.loads(encode_identity(Identity("n1")))
    disk.put(SIMULATED / "identity.json", json.dumps(fields, sort_keys=True).encode())
    assert saved_identity(disk) == Identity("n1")


@pytest.mark.parametrize("id", ["", 7])
def test_an_invalid_id_is_refused_despite_its_checksum_and_the_lock_is_released(disk, id):
    disk.put(SIMULATED / "identity.json", encode_identity(Identity(id)))
    with pytest.raises(CorruptIdentity):
        DataDirectory(SIMULATED, disk)
    assert not disk.locks


def test_a_refusal_points_to_the_latest_saved_data(disk):
    for name in ("link", "set-aside-1/why.txt", "set-aside-2/why.txt"):
        disk.put(SIMULATED / name, b"")
    with pytest.raises(StartupError, match="set-aside-2"):
        DataDirectory(SIMULATED, disk)


@pytest.mark.parametrize(("operation", "name"), [("open", "lock"), ("open_to_read", "identity.json")])
def test_a_refusal_names_the_file_that_cannot_be_opened(disk, operation, name):
    disk.fail(operation, errno.EACCES)
    with pytest.raises(StartupError, match=f"/n1/{name}"):
        DataDirectory(SIMULATED, disk)


def test_a_recreated_lock_file_keeps_other_processes_out_and_leaks_no_handles(tmp_path):
    with closing(DataDirectory(tmp_path, disk := QuickDisk())) as data:
        (tmp_path / "lock").unlink()
        data.lock_again()
        assert set(data.open_files().values()) == disk.handles
        with pytest.raises(StartupError):
            DataDirectory(tmp_path)
    assert not disk.handles and not data.open_files()


# -- changes of the identity


def test_a_change_that_changes_nothing_writes_nothing(disk, data):
    disk.calls.clear()
    data.change(cluster=data.identity.cluster)
    assert not disk.calls


def test_saving_the_identity_on_a_full_disk_uses_the_ballast_until_it_runs_out(disk, data):
    disk.room_bytes = 0
    data.change(cluster="c")
    disk.fail("pwrite", errno.ENOSPC)
    with pytest.raises(StartupError):
        data.change(cluster="d")
    assert data.identity.cluster == saved_identity(disk).cluster == "c"


def test_peer_start_ids_that_failed_to_save_are_written_with_the_next_identity_change(disk, data, caplog):
    disk.fail("pwrite", errno.EIO, times=1)
    data.note(SEEN)
    assert not saved_identity(disk).seen and alerts(caplog) == ["WARNING"]
    data.change(cluster="c")
    assert saved_identity(disk).seen == SEEN


def test_each_start_gets_the_next_number_and_only_the_latest_are_listed(disk):
    starts = tuple(f"{number}-a" for number in range(STARTS_MAX))
    disk.put(SIMULATED / "identity.json", encode_identity(Identity("n1", starts=starts)))
    DataDirectory(SIMULATED, disk, new_id=lambda: "b")
    assert saved_identity(disk).starts == (*starts[1:], f"{STARTS_MAX}-b")


def test_a_valid_start_id_is_a_number_with_a_suffix():
    assert list(filter(is_start, ["7-3fa85f64", "7", "x-1", '7-"', 7, None])) == ["7-3fa85f64"]


def test_an_unlisted_start_id_counts_as_missing_unless_it_predates_the_list():
    starts = ["9-a", "10-b"]
    assert [seen for seen in ["8-x", *starts, "9-x", "11-x"] if lacks(starts, seen)] == ["9-x", "11-x"]
    assert lacks([], "1-a")


def test_accepting_a_missing_start_id_adds_it_to_the_identity(disk, data):
    (present,) = data.identity.starts
    data.change(missing="5-x")
    data.accept("5-x")
    assert (saved_identity(disk).starts, saved_identity(disk).missing) == (("5-x", present), None)


# -- setting data aside, and undoing a restore


def watch_durable_data(disk):
    """Returns a list that gets the durable places of b"data" each time that the node's identity is replaced."""
    places = []

    def look(operation, path):
        if (operation, path) == ("rename", SIMULATED / "identity.json"):
            places.append({path for path, content in durable_files(disk).items() if content == b"data"})

    disk.on_change = look
    return places


@pytest.mark.parametrize("id", ["n1", "new"])
def test_setting_data_aside_leaves_an_empty_node_of_the_same_cluster(disk, data, id):
    data.change(cluster="c", born=True, seen=SEEN)
    old = data.identity
    folder = data.set_aside("why", 0, id)
    assert saved_identity(disk) == Identity(id, "c", starts=old.starts if id == old.id else (), seen=SEEN)
    assert read_identity(folder, disk, str) == old


def test_data_moved_aside_is_durable_before_the_identity_file_is_updated(disk, data):
    for name in ("state.db", "log/00000001.log"):
        disk.put(SIMULATED / name, b"data")
    places = watch_durable_data(disk)
    folder = data.set_aside("why", 0, "new")
    assert places[-1] == {folder / "state.db", folder / "log/00000001.log"}


def test_the_next_start_finishes_setting_the_data_aside(disk, data):
    disk.put(data.store_path, b"data")
    disk.fail("rename", errno.EIO, path="*/state.db", times=1)
    with pytest.raises(OSError):
        data.set_aside("why", 0, "new")
    disk.crash(random.Random(1))
    (folder,) = DataDirectory(SIMULATED, disk).reasons_set_aside()
    assert disk.content(folder / "state.db") == b"data" and not disk.exists(data.store_path)


def test_set_aside_folders_are_listed_oldest_first_with_their_reasons(tmp_path):
    with closing(DataDirectory(tmp_path, QuickDisk())) as data:
        for why in ('"first" \\', "second 😀"):
            data.set_aside(why, 0, "new")
        (tmp_path / "set-aside-emptied").mkdir()
        assert [(folder.name, why) for folder, why in data.reasons_set_aside().items()] == [
            ("set-aside-1970-01-01T00-00-00", '"first" \\'),
            ("set-aside-1970-01-01T00-00-00-1", "second 😀"),
        ]


def test_startup_durably_deletes_a_half_restored_snapshot_and_keeps_the_mark(disk, data):
    data.change(founding=RESTORING)
    disk.put(data.store_path, b"data")
    data.close()
    places = watch_durable_data(disk)
    DataDirectory(SIMULATED, disk)
    assert saved_identity(disk).founding == RESTORING and not any(places)
