"""The real client of an earlier release, in a process that evaluates expressions."""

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
    """A process with the client of `release`. It evaluates expressions, in which `db` is that client."""

    def __init__(self, release: str, process: subprocess.Popen[str]) -> None:
        self.release = release
        self._process = process

    def begin(self, expression: str) -> None:
        print(expression, file=self._process.stdin, flush=True)

    def result(self) -> Any:
        """The value of the expression, or the name of its error."""
        assert self._process.stdout is not None
        return ast.literal_eval(self._process.stdout.readline())

    def __call__(self, expression: str) -> Any:
        self.begin(expression)
        return self.result()


@contextlib.contextmanager
def old_client(release: str, **names: Any) -> Iterator[Old]:
    """Run such a process during the block. Its expressions may use `names`, whose values are literals."""
    command = [sys.executable, "-c", PROGRAM, ascii(names)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=releases.environment(release), **pipes) as process:
        try:
            yield Old(release, process)
        finally:
            process.kill()
