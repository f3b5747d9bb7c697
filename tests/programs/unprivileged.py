"""An account for Patroni and PostgreSQL, which refuses to run as root.

An ordinary user runs them as itself. Root runs them as `nobody`, who often can't read the Python of the tests or its
packages. So `nobody` gets a copy of the packages, and another Python of the same version if necessary.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.programs.running import attempt

PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"


class Account:
    """A user, with a `home` directory. `options` make `subprocess` run a program as this user."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.options: dict[str, Any] = {"env": {"PATH": os.defpath, "HOME": str(home), "LC_ALL": "C"}}
        self.python = sys.executable
        if os.geteuid() == 0:
            self._become_nobody()

    def new_directory(self) -> Path:
        """An empty directory that belongs to this user."""
        return self._own(Path(tempfile.mkdtemp(dir=self.home)))

    def write(self, path: Path, text: str) -> None:
        """Write a file that belongs to this user."""
        path.write_text(text)
        self._own(path)

    def can_run(self, *command: object) -> bool:
        """Whether the command succeeds for this user."""
        try:
            return attempt(*command, cwd=self.home, **self.options).returncode == 0
        except OSError:
            return False

    def _own(self, path: Path) -> Path:
        os.chown(path, self.options.get("user", -1), self.options.get("group", -1), follow_symlinks=False)
        return path

    def _become_nobody(self) -> None:
        nobody = pwd.getpwnam("nobody")
        self.options.update(user=nobody.pw_uid, group=nobody.pw_gid, extra_groups=[])
        packages = shutil.copytree(sysconfig.get_path("platlib"), self.home / "packages")
        for path in [*self.home.rglob("*"), self.home]:
            self._own(path)
        self.options["env"]["PYTHONPATH"] = str(packages)
        for directory in [*os.get_exec_path(), *os.defpath.split(os.pathsep)]:
            self.python = os.path.join(directory, PYTHON)
            if self.can_run(self.python, "-c", "import patroni.dcs.consul, psycopg2"):
                return
        pytest.fail(f"The user nobody can't run Patroni: install {PYTHON} for all users, or don't be root.", False)


@contextlib.contextmanager
def unprivileged() -> Iterator[Account]:
    """An account with a temporary home. That is not among pytest's directories, which only their owner may enter."""
    with tempfile.TemporaryDirectory(prefix="ddb-patroni-") as home:
        yield Account(Path(home))
