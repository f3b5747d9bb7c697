"""The data commands do without what Windows lacks. A process here has these things taken away."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli import main
from tests.support.processes import environment

WINDOWS = """
import os, signal, sys
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "readline", "pwd", "grp"]))
del signal.SIGQUIT, signal.SIGHUP, signal.SIGKILL, signal.SIGPIPE, os.O_DIRECTORY, os.fork
vars(os).pop("fdatasync", None)
from ddb.tools.cli.main import main
sys.exit(main())
"""


def test_the_data_commands_work(client: Client, tmp_path: Path) -> None:
    lines = [
        "put a 🌊", "get a", "incr n", 'txn {"then":[{"op":"delete","key":"n"}]}', "export out", "del a",
        "import out", "count", "scan -o csv",
    ]  # fmt: skip
    argv = [sys.executable, "-c", WINDOWS, "--server", client.servers[0], "shell"]
    script = "\r\n".join(lines).encode("utf-16")
    ran = subprocess.run(argv, input=script, cwd=tmp_path, env=environment(), capture_output=True, timeout=60)
    assert ran.returncode == 0, ran.stderr
    assert "\n1\nkey,value,rev,created,version,type\r\na,🌊,".encode() in ran.stdout
    assert [path.name for path in tmp_path.iterdir()] == ["out"]


def test_two_exports_do_not_write_the_same_file(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def locking(handle: int, mode: int, size: int) -> None:
        raise PermissionError

    monkeypatch.setitem(sys.modules, "fcntl", None)
    monkeypatch.setitem(sys.modules, "msvcrt", SimpleNamespace(locking=locking, LK_NBLCK=2))
    assert main.main(["--server", client.servers[0], "export", str(tmp_path / "out")]) == 2
    assert "Another export is writing" in capsys.readouterr().err
