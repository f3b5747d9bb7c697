"""A Unix socket can be opened at a path that is longer than the kernel allows for its name."""

from __future__ import annotations

import os
import socket
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from ddb.net import unix_socket
from ddb.net.unix_socket import short_name
from tests.support.processes import HAS_PROC

needs_proc = pytest.mark.skipif(not HAS_PROC, reason="it needs /proc")


@pytest.fixture
def deep(tmp_path: Path) -> Path:
    (directory := tmp_path / ("long" * 30)).mkdir()
    return directory


@pytest.fixture
def links(monkeypatch: pytest.MonkeyPatch):
    """Hide /proc, and yield the directory that stands in for /tmp. Nothing may be left in it."""
    with TemporaryDirectory(dir="/tmp") as directory:
        monkeypatch.setattr(unix_socket, "DESCRIPTORS", f"{directory}/missing")
        monkeypatch.setattr(unix_socket, "TEMPORARY", directory)
        yield Path(directory)
        assert os.listdir(directory) == []


@pytest.fixture(params=["as it is", "without proc"])
def any_system(request: pytest.FixtureRequest) -> None:
    if request.param == "without proc":
        request.getfixturevalue("links")


def forbid_links(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unix_socket, "TEMPORARY", os.devnull)
    monkeypatch.delenv("TMPDIR", raising=False)


def bind_and_connect(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
        with short_name(str(path)) as name:
            listener.bind(name)
        listener.listen()
        with short_name(str(path)) as name:
            client.connect(name)
    assert stat.S_ISSOCK(path.stat().st_mode)


@pytest.mark.usefixtures("any_system")
@pytest.mark.parametrize("start", ["", "🙂ü", '"\\ ', os.fsdecode(b"\xff")], ids=ascii)
@pytest.mark.parametrize("path_bytes", [103, 104, 107, 108, 250])
def test_a_path_of_any_length_works(start: str, path_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("/usr/bin")  # from here, the relative path is no shorter
    with TemporaryDirectory(dir="/tmp") as parent:
        padding = "x" * (path_bytes - len(os.fsencode(f"{parent}/{start}/ddb.sock")))
        path = Path(parent, start + padding, "ddb.sock")
        path.parent.mkdir()
        assert len(os.fsencode(path)) == path_bytes
        bind_and_connect(path)


@needs_proc
def test_the_descriptor_is_closed_after_a_failure(deep: Path) -> None:
    with socket.socket(socket.AF_UNIX) as client:
        with pytest.raises(FileNotFoundError), short_name(str(deep / "ddb.sock")) as name:
            assert deep.samefile(os.path.dirname(name))
            client.connect(name)
        assert os.path.realpath(os.path.dirname(name)) != str(deep.resolve())


@needs_proc
def test_with_proc_no_temporary_directory_is_needed(deep, monkeypatch):
    forbid_links(monkeypatch)
    bind_and_connect(deep / "ddb.sock")


def test_the_link_is_private_and_is_removed_after_a_failure(deep, links):
    with socket.socket(socket.AF_UNIX) as client, pytest.raises(FileNotFoundError), short_name(f"{deep}/s") as name:
        assert [stat.S_IMODE(path.stat().st_mode) for path in links.iterdir()] == [0o700]
        client.connect(name)


def test_tmpdir_is_used_if_tmp_is_not_writable(deep, links, monkeypatch):
    forbid_links(monkeypatch)
    monkeypatch.setenv("TMPDIR", str(links))
    bind_and_connect(deep / "ddb.sock")


def test_threads_can_open_long_relative_paths(deep, any_system, monkeypatch):
    monkeypatch.chdir(deep.parent)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(bind_and_connect, [Path(deep.name, str(number)) for number in range(40)]))


def test_the_working_directory_may_be_deleted(deep, any_system, monkeypatch):
    with TemporaryDirectory() as directory:
        monkeypatch.chdir(directory)
    bind_and_connect(deep / "ddb.sock")


def test_without_any_link_the_relative_path_is_tried(deep, links, monkeypatch):
    forbid_links(monkeypatch)
    with pytest.raises(OSError, match="too long"):
        bind_and_connect(deep / "ddb.sock")
    monkeypatch.chdir(deep)
    bind_and_connect(deep / "ddb.sock")
