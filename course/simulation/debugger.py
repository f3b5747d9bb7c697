"""Runs pdb inside the simulation.

The thread at the prompt never yields to the scheduler, so no other thread runs and the clocks stand still. A run has no
terminal. Instead, it suspends itself and returns pdb's output as its result, and the caller resumes it with the line
that the user typed.
"""

import io
import pdb
from collections import deque
from types import FrameType
from typing import Any

from course.simulation import breakpoints
from course.simulation.process import Process
from course.simulation.program import is_of_program, program
from course.simulation.scheduler import scheduler

NEWS_LINES_MAX = 20


class Console(io.StringIO):
    """Serves as pdb's input and output, and also shows what happened between two prompts."""

    def __init__(self) -> None:
        super().__init__()
        self._news: deque[str] = deque(maxlen=NEWS_LINES_MAX)
        self._unfinished: dict[str, bytes] = {}  # each process's incomplete last line of output

    def add_news(self, text: str) -> None:
        """Queue text to show before pdb's next output."""
        self._news.extend(text.splitlines())

    def take_output(self, name: str, data: bytes) -> None:
        """Queue a process's output, prefixing each line with the name of the process."""
        *lines, self._unfinished[name] = (self._unfinished.get(name, b"") + data).split(b"\n")
        self._news.extend(f"{name}: {line.decode(errors='replace')}" for line in lines)

    def write(self, text: str) -> int:
        while self._news:
            super().write(f"{self._news.popleft()}\n")
        return super().write(text)

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]
        prompt = self.getvalue()
        self.truncate(self.seek(0))
        return f"{scheduler.suspend(prompt)}\n"


class _Debugger(pdb.Pdb):
    """Steps through only the program's own lines, in the thread that hit the breakpoint."""

    def __init__(self, console: Console) -> None:
        super().__init__(stdin=console, stdout=console, nosigint=True)
        self._task = scheduler.current

    def stop_here(self, frame: FrameType) -> bool:
        return scheduler.current is self._task and is_of_program(frame) and super().stop_here(frame)

    def get_stack(self, *arguments: Any) -> tuple[list[tuple[FrameType, int]], int]:
        stack, index = super().get_stack(*arguments)
        hidden = [entry for entry in stack[:index] if not is_of_program(entry[0])]
        return [entry for entry in stack if entry not in hidden], index - len(hidden)

    def interaction(self, *arguments: Any) -> None:
        self.prompt = f"(Pdb {scheduler.current.owner.name} at {scheduler.now:.3f} s) "
        hook = program.hook
        program.before_each_statement(bool)  # don't let the schedule pause a method that the user calls
        try:
            super().interaction(*arguments)
        finally:
            program.before_each_statement(hook)

    def do_quit(self, arg: str) -> None:
        """Leave the debugger, and see the verdict."""
        scheduler.suspend(None)

    do_q = do_exit = do_EOF = do_run = do_restart = do_quit


def attach() -> Console:
    """Make every later `breakpoint()` in this run open pdb. Return the console."""
    console = Console()
    Process.on_output = console.take_output
    breakpoints.install(lambda frame: _Debugger(console).set_trace(frame))
    return console
