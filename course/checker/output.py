"""Collects the output of the program's processes (prints and tracebacks), interleaved with the steps of the story."""

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from course.checker.launch import THREAD_HAS_CRASHED

STEP = "[check] "  # the prefix of each line that the checker adds
LAST_LINES = 10
LOGGED_ERRORS_SHOWN = 3

_HEADING = "Traceback (most recent call last):\n"
_EXCEPTION = rf"{re.escape(_HEADING)}(?:[ \t].*\n)+\w.*\n"
TRACEBACK = re.compile(rf"{_EXCEPTION}(?:\n(?:During handling of the|The) above exception.*\n\n{_EXCEPTION})*")
# A traceback starts at the frame that caught the exception. If that frame is in one of these files, the program itself
# didn't handle it.
_LAST_RESORT = re.compile(
    r'[ |]+File ".*[/ ](?:checker/launch|course/simulation/\w+|runpy|threading|socketserver|asyncio/\w+'
    r'|futures/_base|multiprocessing/process)(?:\.py|>)"'
)
# asyncio tasks and `_thread` catch exceptions in C, which leaves no frame. Recognize those cases by the line that they
# print before the traceback.
_LAST_RESORT_IN_C = re.compile(r"(?:future|task|transport): <|Exception ignored in thread")
_FRAME_OF_THE_LAUNCH = re.compile(
    r'  File ".*(?:launch\.py|runpy>|runpy\.py|threading\.py|/ast\.py|course/simulation/\w+\.py)", .*\n(?:    .*\n)*'
)
_FRAME_OF_A_LIBRARY = re.compile(r'  File ".*/lib/python3[^/]*/.*\n(?:    .*\n)*')
_HANG_UP = re.compile(r"(?:BrokenPipe|Connection\w+)Error")  # a server may log these errors and keep running


@dataclass(frozen=True)
class Crash:
    """An unhandled exception in a process."""

    place: str  # such as "n3, at line 212 of mine.py, in give_vote"
    traceback: str

    def is_timeout(self) -> bool:
        """Return whether the exception is a timeout, which a slow machine could have caused."""
        return self.traceback.splitlines()[-1].startswith("TimeoutError")


class Output:
    """Keeps one file per process, which receives both its standard output and its standard error."""

    def __init__(self, directory: Path, program: str) -> None:
        self._directory = directory
        self._program = program
        self._files: dict[str, BinaryIO] = {}

    def file_of(self, name: str) -> BinaryIO:
        """Return the open output file of a process. A restarted process appends to the same file."""
        if name not in self._files:
            self._files[name] = (self._directory / f"{name}.txt").open("ab", buffering=0)
        return self._files[name]

    def add_step(self, step: str) -> None:
        """Write a step of the story to every file, so that a reader can see what caused each `print`."""
        lines = "".join(f"{STEP}{line}\n" for line in step.splitlines())
        for file in list(self._files.values()):
            with suppress(ValueError):  # the scenario has finished and the file is closed
                file.write(lines.encode(errors="backslashreplace"))

    def close(self) -> None:
        """Close the files. They can still be read."""
        for file in self._files.values():
            file.close()

    def texts(self) -> dict[str, str]:
        """Return the contents of the files by process name."""
        return {name: Path(file.name).read_text("utf-8", "replace") for name, file in list(self._files.items())}

    def printed_by(self, name: str) -> str:
        """Return the output of a process, without the story's steps."""
        return re.sub(rf"{re.escape(STEP)}.*\n", "", self.texts()[name])

    def last_lines_of(self, name: str) -> str:
        """Return the last few lines that a process printed."""
        return "\n".join(self.printed_by(name).strip().splitlines()[-LAST_LINES:])

    def crash(self, of_a_thread: bool = False, exited: Collection[str] = ()) -> Crash | None:
        """Return the first unhandled exception, if any.

        With `of_a_thread`, consider only exceptions that launch.py marked as a thread crash. A process in `exited` also
        counts as crashed if the last thing it did was log an exception.
        """
        for name in list(self._files):
            text = self.printed_by(name)
            for found in _tracebacks(text.partition(THREAD_HAS_CRASHED)[2] if of_a_thread else text):
                if _is_unhandled(found) or (name in exited and not found.string[found.end() :].strip()):
                    return Crash(self._place(name, found[0]), _tidy(found[0]))
        return None

    def logged_errors(self, crash: Crash | None) -> str:
        """Return the exceptions that the program caught and printed, excluding duplicates and `crash`."""
        errors: dict[str, str] = {}
        for name in list(self._files):
            for found in _tracebacks(self.printed_by(name)):
                traceback = _tidy(found[0])
                # Timeouts are expected, because the checker drops messages.
                is_routine = traceback.splitlines()[-1].startswith("TimeoutError")
                if not (_is_unhandled(found) or is_routine or (crash and crash.traceback == traceback)):
                    frames = traceback.rpartition("\n")[0]
                    own_part = _FRAME_OF_A_LIBRARY.sub("", traceback)
                    errors.setdefault(frames, f"{self._place(name, traceback)}\n\n{own_part}")
        return "\n\n".join(list(errors.values())[-LOGGED_ERRORS_SHOWN:])

    def _place(self, name: str, traceback: str) -> str:
        """Describe the innermost frame of the traceback that belongs to the program."""
        frames = re.findall(rf'File "{re.escape(self._program)}", line (\d+)(.*)', traceback)
        return f"{name}, at line {frames[-1][0]} of {Path(self._program).name}{frames[-1][1]}" if frames else name


def _tracebacks(text: str) -> list[re.Match[str]]:
    return [found for found in TRACEBACK.finditer(text) if not _HANG_UP.match(found[0].splitlines()[-1])]


def _is_unhandled(found: re.Match[str]) -> bool:
    text, start = found.string, found.start()
    line_before = text[text.rfind("\n", 0, max(start - 1, 0)) + 1 : start]
    last_of_chain = found[0].rpartition(_HEADING)[2]
    return bool(_LAST_RESORT.match(last_of_chain) or _LAST_RESORT_IN_C.match(line_before))


def _tidy(traceback: str) -> str:
    return _FRAME_OF_THE_LAUNCH.sub("", traceback).rstrip()
