"""Runs a function in a forked process, to test how a child process uses its parent's client."""

from __future__ import annotations

import json
import os
import traceback
from collections.abc import Callable
from typing import Any
from unittest import mock


def forked() -> Any:
    """Within this block, the program seems to be a forked child."""
    return mock.patch("ddb.client.runtime.owner.os.getpid", lambda: -2)


class Child:
    """A forked process that waits for `let_go`, runs `work`, and sends back the result or traceback as JSON."""

    def __init__(self, work: Callable[[], Any]) -> None:
        told, telling = os.pipe()
        going, go = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            os.close(go)
            try:
                os.read(going, 1)
                answer = work()
            except BaseException:
                answer = traceback.format_exc()
            os.write(telling, json.dumps(answer).encode())
            os._exit(0)
        os.close(going)
        os.close(telling)
        self._told, self._go = told, go

    def let_go(self) -> None:
        os.close(self._go)

    def result(self) -> Any:
        with open(self._told, "rb") as stream:
            answer = stream.read()
        os.waitpid(self._pid, 0)
        return json.loads(answer)


def in_child(work: Callable[[], Any]) -> Any:
    child = Child(work)
    child.let_go()
    return child.result()
