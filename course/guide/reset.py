"""Resets a task: an exercise returns to its template, and a Raft stage to one of its checkpoints.

Invariants:
- The student's file changes only after a complete copy of it is on disk.
- A copy never replaces an earlier one.
"""

import shlex
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from course.checker.tasks import TASKS
from course.guide import checkpoints
from course.guide.checkpoints import Checkpoint
from course.guide.files import create_file, replace_file
from course.guide.workspace import DIRECTORY, Workspace

BACKUPS = DIRECTORY / "backups"


class Refused(Exception):
    """The file stays as it is. The message says why."""


class Reset(NamedTuple):
    """A reset that the student has yet to confirm."""

    content: bytes
    moment: str  # completes "as it was when"
    kept: list[Checkpoint]  # those that it doesn't undo


def plan(workspace: Workspace) -> Reset:
    """The reset to the latest start that differs from the file. So a second reset goes further back. Raises Refused."""
    lesson, current = workspace.lesson, _read(workspace.file)
    if not lesson.is_stage:
        if (template := lesson.template().encode()) == current:
            raise Refused("There's nothing to reset: you haven't changed this file.")
        return Reset(template, "this exercise began", [])
    known = checkpoints.load(workspace)
    if not known:
        raise Refused("Can't reset: the guide has no copy of your file from this stage.")
    while known and known[-1].content == current:
        known.pop()
    if not known:
        raise Refused("There's nothing to reset: the guide has no older copy for this stage.")
    step, content = known[-1]
    if not step:
        return Reset(content, f"the guide first checked the {lesson.name} stage", known)
    method = [task.method for task in TASKS if task.stage == lesson.name][step - 1]
    return Reset(content, f"the guide first showed step {step} of {lesson.name}, `{method}`", known)


def question(workspace: Workspace, reset: Reset) -> str:
    """Describe the reset, so that the student can confirm it."""
    return (
        f"Reset {workspace.file} to how it was when {reset.moment}?\n\n"
        f"This undoes all your changes to the file since then. The guide first copies it into {BACKUPS}/. "
        "Edits that you haven't saved won't be in that copy."
    )


def carry_out(workspace: Workspace, reset: Reset) -> str:
    """Copy the file and replace it. Return what to tell the student. Raises Refused."""
    file, current = workspace.file, _read(workspace.file)
    try:
        copy = None if current is None else _back_up(file, current)
    except OSError as error:
        raise Refused(f"Can't write a copy into {BACKUPS}/: {error.strerror}. Your file is unchanged.") from None
    try:
        replace_file(file, reset.content)
    except OSError as error:
        raise Refused(f"Can't write {file}: {error.strerror}. Your file is unchanged.") from None
    if reset.kept:
        checkpoints.save(workspace, reset.kept)
    done = f"{file} is back to how it was when {reset.moment}. Reload it in your editor."
    if copy is None:
        return done
    target = f"./{file}" if str(file).startswith("-") else str(file)
    return f"{done}\n\nYour work is in {copy}. To get it back, run:\n  {shlex.join(['cp', str(copy), target])}"


def _read(file: Path) -> bytes | None:
    """None if the file is missing. Raises Refused."""
    try:
        return file.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise Refused(f"Can't reset {file}, because it can't be read: {error.strerror}.") from None


def _back_up(file: Path, content: bytes) -> Path:
    BACKUPS.mkdir(parents=True, exist_ok=True)
    numbers = count(1)
    while True:
        copy = BACKUPS / f"{file.stem}-{next(numbers)}{file.suffix}"
        with suppress(FileExistsError):
            create_file(copy, content)
            return copy
