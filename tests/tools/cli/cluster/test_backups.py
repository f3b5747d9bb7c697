"""The errors of `ddb backup`, `ddb restore` and `ddb recover`."""

from __future__ import annotations

import fcntl
import os
import shutil
import sqlite3
import struct
import subprocess
from contextlib import closing
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from ddb import connect
from ddb.config import NodeSettings
from ddb.errors import StartupError
from ddb.node import Node
from ddb.protocol.messages import Configuration
from ddb.tools.admin import recovery
from ddb.tools.cli import main
from ddb.tools.cli.cluster.backups import back_up
from tests.support.alone import node_alone
from tests.support.harness import Cluster


def test_recover_says_when_the_last_write_was_made_if_that_is_known(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    found = MagicMock(last=7, term=2, configuration=Configuration(""), others=list)
    found.__enter__.return_value = found
    monkeypatch.setattr(recovery, "Recovery", lambda directory: found)
    for found.at_ms, end in (0, "2."), (86_400_000, "2. The last write was made at 1970-01-02 00:00:00 UTC."):
        assert main.main(["recover", "--data-dir", "n1", "--yes"]) == 0
        assert capsys.readouterr().out.startswith(f"The data goes up to revision 7 of term {end}\n")


@pytest.mark.slow
def test_invalid_backup_restore_and_recover_commands_print_an_error_and_change_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("empty").mkdir()
    Path("notes.txt").write_text("buy milk")
    with node_alone(tmp_path) as node:
        monkeypatch.setenv("DDB_SERVER", node.address)
        assert main.main(["put", "buy", "milk"]) == main.main(["backup", "good.db"]) == 0
        node.kill()
        Path("link.db").symlink_to("n1/state.db")
        good = Path("good.db").read_bytes()
        Path("damaged.db").write_bytes(good.replace(b"milk", b"silk"))
        for words, code, sentence in (
            ("backup notes.txt", 2, "notes.txt already exists. Choose another name, or replace it with --force."),
            ("backup empty", 2, "empty is a directory; name a file."),
            ("backup nowhere/b.db", 2, "nowhere"),
            ("backup new.db --timeout 1", 5, node.address),
            ("restore good.db", 2, "--data-dir is missing"),
            ("restore nothing.db --data-dir empty", 2, "nothing.db"),
            ("restore notes.txt --data-dir empty", 1, "notes.txt"),
            ("restore damaged.db --data-dir empty", 1, "damaged.db"),
            ("restore good.db --data-dir n1", 1, "n1 already holds a node's data; give an empty directory."),
            ("restore n1/state.db --data-dir empty", 1, "lacks the newer writes in"),
            ("restore link.db --data-dir empty", 1, "lacks the newer writes in"),
            ("recover --data-dir empty", 1, "empty holds no cluster data."),
            ("recover --data-dir nowhere", 1, "nowhere holds no cluster data."),
            ("recover --data-dir n1", 1, "The node in n1 is a majority by itself. Just start it."),
        ):
            capsys.readouterr()
            assert main.main(words.split()) == code, words
            said = capsys.readouterr().err
            assert sentence in said and "Traceback" not in said, (words, said)
        assert Path("notes.txt").read_text() == "buy milk"
        with pytest.raises(StartupError, match="A restore into empty did not finish"):
            Node(NodeSettings(Path("empty"), port=0))
        assert main.main(["restore", "good.db", "--data-dir", "empty"]) == 0


@pytest.mark.skipif(not hasattr(fcntl, "F_OFD_SETLK"), reason="needs Linux to imitate the flock of other systems")
@pytest.mark.usefixtures("capsys")
def test_backups_work_where_flock_conflicts_with_the_locks_of_sqlite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on macOS, NFS and SMB."""
    whole_file = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    monkeypatch.chdir(tmp_path)
    with node_alone(tmp_path) as node:
        monkeypatch.setenv("DDB_SERVER", node.address)
        monkeypatch.setattr(fcntl, "flock", lambda file, _: fcntl.fcntl(file, fcntl.F_OFD_SETLK, whole_file))
        for words in "put buy milk", "backup b.db", "del buy", "import b.db --all", "restore b.db --data-dir new":
            assert main.main(words.split()) == 0, words
    assert [path.name for path in tmp_path.glob("b.db*")] == ["b.db"]


def test_a_second_backup_to_a_file_is_refused_until_the_first_has_ended(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "b.db"
    with node_alone(tmp_path) as node, connect(node.address) as client:
        second = ["backup", str(file), "--force", "--server", node.address]
        exit_codes = set()
        back_up(client, file, 30.0, lambda step: exit_codes.add(main.main(second)))
        assert exit_codes == {2} and "Another backup is writing" in capsys.readouterr().err
        assert main.main(second) == 0


@pytest.mark.parametrize(("term", "last", "code"), [(2, 7, 0), (1, 9, 0), (2, 8, 1), (3, 6, 1)])
def test_recover_refuses_beside_a_running_survivor_that_may_have_newer_data(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], term: int, last: int, code: int
) -> None:
    other = {"node": "n2", "address": "n2:1", "term": term, "log": {"last": last}}
    found = MagicMock(last=7, term=2, at_ms=0, configuration=Configuration(""), others=lambda: [other])
    found.__enter__.return_value = found
    monkeypatch.setattr(recovery, "Recovery", lambda directory: found)
    assert main.main(["recover", "--data-dir", "n1", "--yes"]) == code
    assert found.begin_cluster.called == (not code) == ("may have writes" not in capsys.readouterr().err)


@pytest.mark.slow
def test_recover_names_a_real_survivor_with_newer_data(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(tmp_path, 3) as cluster:
        leader, (older, newer) = cluster.leader(), cluster.followers()
        older.kill()
        assert leader.ask(op="put", key="k", value=1)["ok"]
        leader.kill()
        assert main.main(["recover", "--data-dir", str(older.directory), "--yes"]) == 1
        assert f"{newer.name} at {newer.address} is still running" in capsys.readouterr().err
        older.start()
        assert cluster.client().get("k").value == 1


@pytest.mark.slow
def test_a_rescued_snapshot_is_restored_once_it_includes_its_write_ahead_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("rescued").mkdir()
    with node_alone(tmp_path) as node, closing(sqlite3.connect("n1/state.db", isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM meta").fetchall()  # this keeps the checkpoint in the write-ahead log
        assert node.ask(op="put", key="k", value=1)["ok"] and node.ask(op="snapshot")["ok"]
        for name in ("state.db", "state.db-wal"):
            shutil.copy(f"n1/{name}", "rescued")
    command = ["restore", "rescued/state.db", "--data-dir", "new"]
    assert main.main(command) == 1
    subprocess.run(capsys.readouterr().err.partition("run: ")[2], shell=True, check=True)
    assert main.main(command) == 0 and "Restored 1 key" in capsys.readouterr().out
