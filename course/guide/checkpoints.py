"""Copies of the student's Raft from the start of each step, to which a reset can return.

All stages share one file, so an old copy would undo other stages. Therefore only one stage has checkpoints at a time,
and they expire when another stage is finished.
"""

import json
from contextlib import suppress
from typing import NamedTuple

from course.checker.tasks import TASKS
from course.guide.checking import Verdict
from course.guide.files import replace_file
from course.guide.workspace import DIRECTORY, Workspace
from course.runners.stages import STAGES, stages_before

CHECKPOINTS = DIRECTORY / "checkpoints.json"
ENCODING = "latin-1"  # maps each byte to one character, so that JSON can hold a file in any encoding


class Checkpoint(NamedTuple):
    """The file when the guide first showed a step."""

    step: int  # counted from 1 within the stage. 0 if the stage has no steps, or began with a failure
    content: bytes


def load(workspace: Workspace) -> list[Checkpoint]:
    """Those of the current stage and file, the oldest first."""
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        saved = json.loads(CHECKPOINTS.read_bytes())
        if saved["of"] == _owner(workspace) and _other_stages(workspace) <= set(saved["finished"]):
            return [Checkpoint(int(step), text.encode(ENCODING)) for step, text in saved["steps"]]
    return []


def note(workspace: Workspace, verdict: Verdict, content: bytes) -> None:
    """Keep the content that `verdict` is about, if it begins a new step."""
    if verdict.stage != workspace.lesson.name or (verdict.problem and not verdict.is_final):
        return  # an earlier stage needs work, or may turn out to
    tasks = [task for task in TASKS if task.stage == verdict.stage]
    step = tasks.index(verdict.task) + 1 if verdict.task and not verdict.problem else 0
    known = load(workspace)
    if not known or step > known[-1].step:
        save(workspace, [*known, Checkpoint(step, content)])


def save(workspace: Workspace, checkpoints: list[Checkpoint]) -> None:
    """Replace all checkpoints. If that fails, set the workspace's `notice`."""
    saved = {
        "of": _owner(workspace),
        "finished": sorted(_other_stages(workspace)),
        "steps": [(step, content.decode(ENCODING)) for step, content in checkpoints],
    }
    try:
        replace_file(CHECKPOINTS, json.dumps(saved).encode())
    except OSError as error:
        workspace.notice = f"Can't save {CHECKPOINTS}: {error.strerror}."


def _owner(workspace: Workspace) -> list[str]:
    return [workspace.lesson.name, str(workspace.file)]


def _other_stages(workspace: Workspace) -> set[str]:
    """The other stages whose work is in the file."""
    stage = workspace.lesson.name
    return (workspace.finished & set(STAGES) | set(stages_before(stage))) - {stage}
