"""One server process of a local cluster: a registry or a node, with its own log.

Invariants:
- A child runs in a session of its own, so Ctrl-C reaches only its parent.
- If the parent is killed, the kernel kills the child (Linux only).
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import sysconfig
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

from ddb.tracing import faults

FAULTS: Final = "faults"
"""The file beside the logs in which nodes write the faults that the live page asks for."""

# Runs a command that is killed when its parent dies. prctl can't be called between fork and exec, because a process
# with threads can do almost nothing safely there.
_DIE_WITH_PARENT: Final = """
import os, sys
parent, *command = sys.argv[1:]
try:
    import ctypes
    ctypes.CDLL(None).prctl(1, 9, 0, 0, 0)  # PR_SET_PDEATHSIG, SIGKILL
except (ImportError, OSError, AttributeError):
    pass
if os.getppid() == int(parent):  # else the parent died before the call
    os.execv(command[0], command)
"""


@dataclass(slots=True)
class Child:
    """One server process."""

    name: str
    command: list[str]
    log: Path
    join: str = ""  # the join code, in a secured cluster
    process: subprocess.Popen[bytes] = field(init=False)
    address: str = ""
    log_start: int = 0  # the size of the log when the process was last started

    def start(self) -> None:
        """Start the process, or restart it with the same data and address. Does not wait until it is ready."""
        launcher = [sys.executable, "-I", "-S", "-c", _DIE_WITH_PARENT, str(os.getpid())]
        join = {"DDB_JOIN": self.join} if self.join else {}
        self.log.touch(0o600)  # the registry's log contains a join code
        with self.log.open("ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen(
                [*(launcher if sys.platform.startswith("linux") else []), *self.command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**_environment(), faults.FILE: str(self.log.parent / FAULTS), **join},
                start_new_session=True,
            )

    def output(self) -> bytes:
        """The output of the process since it was last started."""
        with self.log.open("rb") as log:
            log.seek(self.log_start)
            return log.read()

    def last_message(self) -> str:
        """The last message in the log, including its indented continuation lines."""
        found = re.findall(r"^\S.*(?:\n[ \t].*)*", self.output().decode(errors="replace"), re.MULTILINE)
        return found[-1] if found else "it logged nothing"


def _environment() -> dict[str, str]:
    """The environment of a child. It has this package on the path, so that a checkout works from any directory."""
    # DDB_… variables would override the options of `ddb up`.
    clean = {name: value for name, value in os.environ.items() if not name.startswith("DDB_")}
    package = str(Path(__file__).resolve().parents[2])
    given = filter(None, clean.get("PYTHONPATH", "").split(os.pathsep))
    own = [one for one in given if not PathFinder.find_spec("ddb", [one])]  # another ddb must not replace this one
    standard = sysconfig.get_path("stdlib")  # no file beside the package may shadow a standard module
    path = [*own, standard, os.path.join(standard, "lib-dynload"), package]
    return {**clean, "PYTHONPATH": os.pathsep.join(path), "PYTHONUNBUFFERED": "1"}
