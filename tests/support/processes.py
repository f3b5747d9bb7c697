"""Servers and commands of ddb as processes that start in a moment.

They are forked from a process that has imported ddb already, because imports take most of a start. What has changed
around the tests since they began, like their limits, that process does not know. It imports this module last, and
freezes what it has, so that no collector of a child looks at that.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import multiprocessing
import os
import sys
import tempfile
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
BYTECODE = REPOSITORY / ".pytest_cache" / "bytecode"
STREAMS = (os.O_RDONLY, *[os.O_WRONLY | os.O_CREAT | os.O_APPEND] * 2)
TIMEOUT_S = 60.0

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["encodings.idna", "ddb.node", "ddb.registry", "ddb.cli.main", __name__])
gc.freeze()


def environment(**extra: str) -> dict[str, str]:
    """The environment for a ddb process: this checkout first on the path, no DDB_… settings from outside.

    The processes share their bytecode, whatever the tests themselves do: compiling it takes half of a node's start.
    """
    clean = {name: value for name, value in os.environ.items() if not name.startswith("DDB_")}
    clean.pop("PYTHONDONTWRITEBYTECODE", None)
    ours = {"PYTHONPATH": str(REPOSITORY), "PYTHONPYCACHEPREFIX": str(BYTECODE), "PYTHONUNBUFFERED": "1"}
    return {**clean, **ours, "DDB_BALLAST": "1", **extra}


class Fork(_context.Process):
    """What `python -m COMMAND` does. `streams` are the files for its standard input, output and errors. It has the
    methods of `subprocess.Popen` that `Child` needs."""

    def __init__(
        self, command: list[str], directory: Path, streams: tuple[Path, Path, Path], variables: dict[str, str]
    ) -> None:
        super().__init__(daemon=True)
        self._work = command, directory, streams, variables
        self.start()

    def run(self) -> None:
        """In the new process."""
        (module, *arguments), directory, streams, variables = self._work
        os.setsid()
        for number, (path, flags) in enumerate(zip(streams, STREAMS)):
            os.dup2(os.open(path, flags, 0o600), number)
        sys.stdin = os.fdopen(0, encoding="utf-8")  # until now, it was nothing
        os.chdir(directory)
        os.environ.clear()
        os.environ.update(variables)
        sys.exit(importlib.import_module(module).main(arguments))

    def poll(self) -> int | None:
        return self.exitcode

    def send_signal(self, number: int) -> None:
        # The fork server reaps the process, so it may be gone before this process hears of that.
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)


def run(*command: object, stdin: bytes = b"", cwd: Path | None = None, **variables: str) -> CompletedProcess[bytes]:
    """Run `python -m COMMAND` to its end."""
    argv = [str(word) for word in command]
    with tempfile.TemporaryDirectory() as directory:
        streams = stdin_path, out, err = Path(directory, "in"), Path(directory, "out"), Path(directory, "err")
        stdin_path.write_bytes(stdin)
        process = Fork(argv, cwd or Path(directory), streams, environment(**variables))
        process.join(TIMEOUT_S)
        if process.exitcode is None:
            process.kill()
            process.join()
            raise AssertionError(f"{argv} does not end: {err.read_text()}")
        return CompletedProcess(argv, process.exitcode, out.read_bytes(), err.read_bytes())


def ddb(server: str, *argv: str, **options: Any) -> CompletedProcess[str]:
    """Run a command line that asks `server`. `options` are those of `run`."""
    done = run("ddb.cli.main", "--server", server, *argv, **options)
    return CompletedProcess(done.args, done.returncode, done.stdout.decode(), done.stderr.decode())
