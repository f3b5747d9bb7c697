"""A verdict shows whether a node lost its data before a restart or during startup."""

import pytest

from course.checker.restarts import FileAtRestart, describe
from course.rules import members, saving, snapshots
from course.runners.runner import Runner
from tests.course.programs import changed, program


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("scenario", "saved"),
    [
        (saving.remembers_its_vote, '"vote": "n1"'),
        (saving.remembers_what_was_replaced, '"start": 1'),
        (snapshots.starts_from_its_snapshot, '"base": 1'),
        (members.remembers_the_members, '"entries"'),
    ],
)
def test_a_file_truncated_at_startup_is_shown_with_its_contents_before_the_restart(tmp_path, scenario, saved):
    copy = changed(program("3.5"), [('"a+b"', '"w+b"')], tmp_path)
    said = str(Runner(copy, "3.5").run(scenario))
    assert saved in said and "changed this file during startup. Afterwards, it was empty." in said, said


@pytest.mark.slow
def test_a_loss_that_shows_one_restart_later_is_traced_to_startup(tmp_path):
    copy = changed(
        program("3.2"), [("self.file.readlines()", "self.file.readlines(); self.file.truncate(0)")], tmp_path
    )
    said = str(Runner(copy, "3.2").run(saving.remembers_its_entries))
    assert "Before an earlier restart, n3.log had" in said and "Afterwards, it was empty." in said, said


def test_startup_is_mentioned_only_if_it_changed_a_file():
    data = b"first\n" + b"x\n" * 1000 + b"\xff" * 1000
    said = describe([[FileAtRestart("log", data, data), FileAtRestart("lock", b"", b"")]] * 2)
    assert "startup" not in said and "lock" not in said and "first\\n" in said and len(said) < 1000
    assert "deleted or renamed" in describe([[FileAtRestart("log", data, None)]])
    assert describe([]) == describe([[]]) == ""
