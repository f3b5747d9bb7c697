"""The guide's path, its files, and its verdicts, without a terminal."""

import ast
import os
import re
from pathlib import Path

import pytest

from course import bug, skeleton
from course.check import Misuse
from course.guide import screens
from course.guide.checking import Rerun, Verdict, judge
from course.guide.exercises import BUGS
from course.guide.lessons import LESSONS
from course.guide.terminal import wrap
from course.guide.watching import fingerprint
from course.guide.workspace import DIRECTORY, PROGRESS, Workspace
from course.runners.stages import EXTENSIONS, STAGES
from course.solutions.exercises import SOLUTIONS
from tests.course.mutation.mistakes import with_changes
from tests.course.races import RACES
from tests.course.student import file_before
from tests.support.processes import REPOSITORY, run


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def verdicts(name, text, last=None):
    Path("mine.py").write_text(text, encoding="utf-8")
    messages = []
    judge(LESSONS[name], Path("mine.py"), last, messages.append)
    return [message for message in messages if isinstance(message, Verdict)]


def command(*arguments):
    ran = run("course", *arguments, cwd=Path.cwd(), timeout_s=200)  # it may run two full checks
    assert ran.stderr == b"" and b"\x1b" not in ran.stdout
    return ran.returncode, ran.stdout.decode()


def test_the_lessons_cover_every_stage_and_exercise_without_revealing_solutions_early():
    checked = {one for lesson in LESSONS.values() for group in lesson.groups.values() for one in group}
    assert checked >= {one for group in (*STAGES.values(), *EXTENSIONS.values()) for one in group}
    assert set(bug.BUGS) <= {lesson.version for lesson in LESSONS.values()}
    path = list(LESSONS.values())
    for number, lesson in enumerate(path):
        if lesson.version.startswith("3."):
            assert not [later.name for later in path[number:] if later.is_stage and later.chapter <= lesson.version]


@pytest.mark.parametrize("name", LESSONS)
def test_a_lesson_points_to_pages_and_code_that_exist(name):
    lesson = LESSONS[name]
    for page in lesson.pages:
        file, _, anchor = page.partition("#")
        headings = re.findall(r"^#+ (.*)", (REPOSITORY / "docs/course" / file).read_text("utf-8"), re.MULTILINE)
        assert anchor in ["", *(heading.lower().replace(":", "").replace(" ", "-") for heading in headings)]
    assert f"def {lesson.exercise.function}" in lesson.template()


@pytest.mark.parametrize("version", BUGS)
def test_the_last_hint_names_the_function_with_the_bug(version):
    text = bug.buggy(version)
    line = text[: text.index(bug.BUGS[version][1])].count("\n") + 1
    functions = [part for part in ast.walk(ast.parse(text)) if isinstance(part, ast.FunctionDef)]
    [name] = [one.name for one in functions if one.lineno <= line <= one.end_lineno]
    assert BUGS[version].hints[-1].endswith(f"{name}`.")


def test_a_solution_comes_only_after_a_warning():
    before, last = (screens.hints(LESSONS["voting"], count) for count in (4, 5))
    assert "see the solution" in before and "def " not in before and "def give_vote" in last


@pytest.mark.parametrize("progress", [b"", b"[]", b"\xff", b'{"finished": 3}', b'{"finished": [], "files": []}'])
def test_a_corrupt_progress_file_does_not_cause_saved_work_to_be_overwritten(progress):
    DIRECTORY.mkdir()
    PROGRESS.write_bytes(progress)
    (DIRECTORY / "mine.py").write_text("my work")
    workspace = Workspace()
    assert "Can't read" in workspace.notice
    workspace.enter(workspace.choose("raft"))
    assert Workspace().file.read_text() == "my work"


def test_passing_a_stage_completes_its_prerequisites_and_the_raft_track_skips_exercises():
    workspace = Workspace()
    workspace.choose("raft")
    workspace.enter(LESSONS["sessions"])
    workspace.record(has_passed=True)
    resumed = Workspace()
    assert resumed.finished == {*skeleton.STAGES, "sessions"}
    assert resumed.following().name == "snapshots"
    resumed.enter(resumed.choose("2.0"))
    assert resumed.following().name == "2.0-bug" and not resumed.notice
    resumed.enter(LESSONS["3.4-build"])
    assert "Spoilers" in resumed.notice


@pytest.mark.parametrize(
    ("program", "lesson"),
    [
        (skeleton.skeleton, "voting"),
        (lambda: file_before("committing", "lead"), "committing"),
        (lambda: file_before("saving"), "saving"),
        (lambda: skeleton.skeleton() + "def broken(:", "voting"),
        (LESSONS["increment"].template, "increment"),
        (LESSONS["2.1-build"].template, "2.1-build"),
    ],
)
def test_adopting_an_existing_file_resumes_at_the_matching_lesson(program, lesson):
    file = Path("my 'raft' 🚢.py")
    file.write_text(program(), encoding="utf-8")
    workspace = Workspace()
    workspace.enter(workspace.adopt(file))
    assert (Workspace().lesson.name, Workspace().file) == (lesson, file)
    assert list(DIRECTORY.iterdir()) == [PROGRESS]


@pytest.mark.parametrize(
    "file", [Path("mine.py"), REPOSITORY / "docs/course/write.md", skeleton.PROGRAM], ids=["notes", "page", "original"]
)
def test_a_file_that_is_not_the_students_program_is_refused(file):
    Path("mine.py").write_text('print("my notes")')
    with pytest.raises(Misuse, match=file.name):
        Workspace().adopt(file)


@pytest.mark.parametrize("name", ["deadlock", "2.0-bug", "3.2-build", "appending"])
def test_a_moved_file_keeps_its_lesson_and_its_progress(name):
    workspace = Workspace()
    workspace.enter(LESSONS[name])
    workspace.record(has_passed=True)
    assert workspace.adopt(workspace.file.rename("moved.py")).name == name
    assert name in workspace.finished and workspace.file == Path("moved.py")


@pytest.mark.slow
def test_the_failure_screen_shows_the_diagnosis_before_the_thread_dump():
    verdict = verdicts("voting", file_before("voting").replace("self.leader = self.name", "self.leeder = self.name"))[
        -1
    ]
    assert "Did you mean `self.leader`" in verdict.diagnosis and "threads" not in verdict.problem
    assert re.search("Did you mean.*threads were doing.*`lead`", screens.task(Workspace(), verdict), re.DOTALL)


@pytest.mark.slow
def test_the_delete_exercise_fails_a_solution_that_miscounts_null_values():
    text = LESSONS["1.0-build"].template()
    for change in [*SOLUTIONS["1.0"], ("int(key in self.data)", "int(self.data.get(key) is not None)")]:
        text = text.replace(*change)
    assert "`deleted` should be 1" in verdicts("1.0-build", text)[-1].problem


@pytest.mark.release
@pytest.mark.parametrize("name", [name for name in LESSONS if name.endswith(("-build", "-bug"))])
def test_an_exercise_fails_until_it_is_solved(name):
    lesson = LESSONS[name]
    text = lesson.template()
    assert verdicts(name, text)[-1].problem
    for change in SOLUTIONS[lesson.version] if name.endswith("build") else [bug.BUGS[lesson.version][::-1]]:
        text = text.replace(*change)
    assert verdicts(name, text)[-1].is_finished


def test_only_edits_to_the_program_or_its_imports_count_as_a_save():
    program, module = Path("mine.py"), Path("parts/log.py")
    module.parent.mkdir()
    program.write_text("import os, mine, helper\n")
    Path("helper.py").write_text("from parts.log import Log\n")
    module.write_text("Log = 1")
    before = fingerprint(program)
    Path("other.py").touch()
    assert fingerprint(program) == before
    times = module.stat()
    module.write_text("Log = 2")
    os.utime(module, ns=(times.st_atime_ns, times.st_mtime_ns))  # some file systems count whole seconds
    assert fingerprint(program) != before


def test_wide_characters_count_twice():
    assert [row.count("🚢") for row in wrap("🚢" * 50, 81)] == [40, 10]


@pytest.mark.slow
def test_the_last_failed_scenario_runs_first_but_the_full_check_decides_the_verdict():
    broken = file_before("voting").replace('"granted": granted}', '"granted": True}')
    first, final = verdicts("voting", broken, Rerun("votes_once", 1))
    assert (first.rerun.scenario, final.rerun.scenario) == ("votes_once", "refuses_old_candidates")


@pytest.mark.release
def test_a_race_found_only_by_random_schedules_still_fails_the_stage():
    racy = with_changes(file_before("committing"), RACES["two locks in both orders"])
    first, final = verdicts("committing", racy)
    assert first.praise and not first.is_finished and not final.is_finished
    assert final.rerun.scenario == "survives_random_schedules"


@pytest.mark.slow
def test_without_a_terminal_the_guide_prints_the_task_and_advances_past_a_finished_stage():
    Path("mine.py").write_text(file_before("voting"), encoding="utf-8")
    code, output = command()
    assert code == 0 and re.search(r"voting stage is finished.*appending, step 1.*Edit  mine.py:\d", output, re.DOTALL)
    Path("mine.py").write_text(skeleton.skeleton(), encoding="utf-8")
    assert "voting stage passed before" in command("saving")[1]


@pytest.mark.slow
def test_a_bad_argument_or_unusable_workspace_exits_2_with_an_error_message():
    DIRECTORY.touch()
    for arguments, said in [(["vote"], "voting"), (["check", "raft"], "course.check"), ([], "Can't create")]:
        code, output = command(*arguments)
        assert code == 2 and said in output
