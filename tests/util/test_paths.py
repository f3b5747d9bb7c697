"""A leading `~` is the home directory, also where no shell expands it."""

from __future__ import annotations

from pathlib import Path

import pytest

import ddb
import ddb.testing
from ddb.util.paths import expanded
from tests.support.processes import run
from tests.support.up import forked_servers


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_leading_tilde_is_expanded_unless_the_literal_path_exists(home: Path) -> None:
    (home / "~" / "old").mkdir(parents=True)
    assert [expanded(path) for path in ("~/old", Path("~/new"), "a/~/b", "")] == ["~/old", f"{home}/new", "a/~/b", ""]


@pytest.mark.slow
def test_data_directory_credentials_and_socket_paths_may_start_with_a_tilde(home: Path) -> None:
    with forked_servers(), ddb.testing.Cluster(secure=True, data_dir="~/d") as cluster:
        assert cluster.data_dir == (home / "d").resolve()
        credentials = f"~/d/{Path(cluster.credentials).relative_to(cluster.data_dir)}"
        with ddb.connect(credentials=credentials) as db:
            db.put("city", "Oslo")
        assert run("ddb.tools.cli.main", "get", "city", DDB_CREDENTIALS=credentials).stdout == b"Oslo\n"
    with ddb.connect("~/d/n1/ddb.sock") as db:
        assert list(db.given) == [f"{home}/d/n1/ddb.sock"]
