"""Runs the real client from an earlier release in a subprocess, which evaluates expressions sent by the test."""

from __future__ import annotations

import ast
import contextlib
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from tests.support import releases

PROGRAM = """
import sys, ddb
globals().update(eval(sys.argv[1]))
for line in sys.stdin:
    try:
        print(ascii(eval(line)), flush=True)
    except ddb.DdbError as error:
        print(ascii(type(error).__name__), flush=True)
"""


class Old:
    """A process that evaluates Python expressions, in which `db` is a client of another release."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def begin(self, expression: str) -> None:
        print(expression, file=self._process.stdin, flush=True)

    def result(self) -> Any:
        """Return the value of the pending expression, or the name of the error that it raised."""
        assert self._process.stdout is not None
        return ast.literal_eval(self._process.stdout.readline())

    def __call__(self, expression: str) -> Any:
        self.begin(expression)
        return self.result()


@contextlib.contextmanager
def old_client(release: str, **names: Any) -> Iterator[Old]:
    """Run an `Old` process for the duration of the block. Its expressions can use `names`, which must be literals."""
    command = [sys.executable, "-c", PROGRAM, ascii(names)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=releases.environment(release), **pipes) as process:
        try:
            yield Old(process)
        finally:
            process.kill()
