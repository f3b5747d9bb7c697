"""A reset never loses work, and never undoes another stage."""

import json
import resource
import subprocess
from pathlib import Path

import pytest

from course.checker.tasks import Task
from course.guide import checkpoints, reset
from course.guide.checking import Verdict
from course.guide.lessons import LESSONS
from course.guide.workspace import DIRECTORY, PROGRESS, Workspace

ODD = b"# coding: latin-1\r\n# Bod\xf8\r\ndef broken(:\r\n"
TEMPLATE = LESSONS["1.0-build"].template().encode()


@pytest.fixture
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    workspace = Workspace()
    workspace.enter(LESSONS["1.0-build"])
    return workspace


def do_reset(workspace):
    return reset.carry_out(workspace, reset.plan(workspace))


def begin(workspace, stage, method, content):
    """Save a file for which the guide shows this step."""
    workspace.file.write_bytes(content)
    checkpoints.note(workspace, Verdict(stage=stage, task=Task(stage, method)), content)


def test_each_reset_keeps_its_own_exact_copy(workspace):
    for content in (ODD, b"", ODD + b"again"):
        workspace.file.write_bytes(content)
        do_reset(workspace)
        assert workspace.file.read_bytes() == TEMPLATE
    assert [copy.read_bytes() for copy in sorted(reset.BACKUPS.iterdir())] == [ODD, b"", ODD + b"again"]
    workspace.file.unlink()
    assert "Your work" not in do_reset(workspace) and workspace.file.read_bytes() == TEMPLATE
    with pytest.raises(reset.Refused, match="nothing to reset"):
        do_reset(workspace)


def test_a_reset_preserves_a_symlink_and_prints_a_working_undo_command(workspace):
    real, link = Path("elsewhere/real.py"), Path("-Ann's server.py")
    real.parent.mkdir()
    real.write_bytes(TEMPLATE + ODD)
    real.chmod(0o750)
    link.symlink_to(real)
    workspace.enter(workspace.adopt(link))
    command = do_reset(workspace).splitlines()[-1]
    assert link.is_symlink() and real.read_bytes() == TEMPLATE and real.stat().st_mode & 0o777 == 0o750
    subprocess.run(command, shell=True, check=True)
    assert real.read_bytes() == TEMPLATE + ODD and list(real.parent.iterdir()) == [real]


@pytest.mark.parametrize("work", [ODD, ODD * 100], ids=["the copy fits", "nothing fits"])
def test_a_full_disk_leaves_the_file_alone(workspace, work):
    workspace.file.write_bytes(work)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    try:
        with pytest.raises(reset.Refused, match="unchanged"):
            do_reset(workspace)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert {file.read_bytes() for file in DIRECTORY.rglob("*") if file.is_file() and file != PROGRESS} == {work}


def test_a_reset_restores_only_checkpoints_from_the_current_stage(workspace):
    workspace.enter(LESSONS["voting"])
    begin(workspace, "voting", "lead", b"most of voting")
    workspace.enter(LESSONS["appending"])
    begin(workspace, "appending", "append", ODD)
    begin(workspace, "appending", "replicate", b"half of appending")
    begin(workspace, "appending", "append", b"deleted `append` by mistake")
    begin(workspace, "voting", "give_vote", b"and `give_vote`")
    for content in (b"half of appending", ODD):
        do_reset(Workspace())
        assert workspace.file.read_bytes() == content
    with pytest.raises(reset.Refused, match="no older copy"):
        do_reset(workspace)
    workspace.enter(LESSONS["voting"])
    with pytest.raises(reset.Refused, match="no copy"):
        do_reset(workspace)


@pytest.mark.parametrize("since", ["another stage", "another file", "damage"])
def test_outdated_or_corrupt_checkpoints_are_not_restored(workspace, since):
    workspace.enter(LESSONS["reading"])
    checkpoints.note(workspace, Verdict(problem="Stale.", stage="reading", is_final=True), b"before reading")
    workspace.record(has_passed=True)
    assert reset.plan(workspace).content == b"before reading"
    if since == "another stage":
        workspace.finished.add("sessions")
    elif since == "another file":
        workspace.adopt(workspace.file.rename("other.py"))
    else:
        checkpoints.CHECKPOINTS.write_bytes(checkpoints.CHECKPOINTS.read_bytes()[:-9])
    with pytest.raises(reset.Refused, match="no copy"):
        do_reset(workspace)


def test_a_progress_file_without_checkpoints_loads_but_cannot_be_reset(workspace):
    PROGRESS.write_text(json.dumps({"lesson": "appending", "finished": ["voting"], "raft_only": True, "files": {}}))
    resumed = Workspace()
    assert (resumed.lesson.name, resumed.notice, resumed.port) == ("appending", "", 0)
    with pytest.raises(reset.Refused, match="no copy"):
        do_reset(resumed)
