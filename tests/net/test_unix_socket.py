"""A Unix socket can be opened at a path that is longer than the kernel allows for its name."""

from __future__ import annotations

import os
import socket
import stat
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from ddb.net import unix_socket
from ddb.net.unix_socket import short_name

on_linux = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="it needs /proc")


def bind_and_connect(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
        with short_name(str(path)) as name:
            listener.bind(name)
        listener.listen()
        with short_name(str(path)) as name:
            client.connect(name)
    assert stat.S_ISSOCK(path.stat().st_mode)


@on_linux
@pytest.mark.parametrize("start", ["", "🙂ü", '"\\ ', os.fsdecode(b"\xff")], ids=ascii)
@pytest.mark.parametrize("path_bytes", [106, 107, 108, 109, 250])
def test_a_path_of_any_length_works(start: str, path_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("/usr/bin")  # from here, the relative path is no shorter
    with TemporaryDirectory(dir="/tmp") as parent:
        padding = "x" * (path_bytes - len(os.fsencode(f"{parent}/{start}/ddb.sock")))
        path = Path(parent, start + padding, "ddb.sock")
        path.parent.mkdir()
        assert len(os.fsencode(path)) == path_bytes
        bind_and_connect(path)


@on_linux
def test_the_descriptor_is_closed_after_a_failure(tmp_path: Path) -> None:
    (deep := tmp_path / ("long" * 30)).mkdir()
    with socket.socket(socket.AF_UNIX) as client:
        with pytest.raises(FileNotFoundError), short_name(str(deep / "ddb.sock")) as name:
            assert deep.samefile(os.path.dirname(name))
            client.connect(name)
        assert os.path.realpath(os.path.dirname(name)) != str(deep.resolve())


def test_without_proc_the_relative_path_is_tried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unix_socket, "DESCRIPTORS", str(tmp_path / "missing"))
    (deep := tmp_path / ("long" * 30)).mkdir()
    with pytest.raises(OSError, match="too long"):
        bind_and_connect(deep / "ddb.sock")
    monkeypatch.chdir(deep)
    bind_and_connect(deep / "ddb.sock")
