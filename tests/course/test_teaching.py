"""The two ways to grade in teaching.md: a loop in the shell, and the example for Gradescope."""

import json
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest

from course import handout
from course.rules.schedules import survives_random_schedules
from examples.gradescope import check_stage, grade
from tests.course.programs import program
from tests.support.manual import blocks, make_place
from tests.support.processes import REPOSITORY

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="both limit memory in ways that need Linux")

CORRECT = program("3.2").read_text(encoding="utf-8")
IMPOSTORS = dict.fromkeys(["json.py", "check_stage.py", "course/__init__.py", "course/check.py"], "raise SystemExit(9)")


def voting_with(line):
    head = "    def give_vote(self, request):\n"
    return CORRECT.replace(head, f"{head}        {line}\n")


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, encoding="utf-8")


@pytest.fixture
def place(tmp_path):
    """A directory with the handout in `source`, and an environment that does not know this repository."""
    directory, environment = make_place(tmp_path)
    (tmp_path / "bin" / "python3.15").symlink_to(tmp_path / "bin" / "python3")
    assert handout.main([str(directory / "source")]) == 0
    return directory, {name: value for name, value in environment.items() if name != "PYTHONPATH"}


@pytest.fixture
def graded(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    monkeypatch.setattr(grade, "POINTS", {"voting": 25})

    def tests_of(files):
        write(tmp_path / "submission", files)
        grade.grade(tmp_path / "submission", tmp_path / "results.json")
        return json.loads((tmp_path / "results.json").read_text())["tests"]

    return tests_of


@pytest.mark.release
def test_the_documented_grading_loop_passes_only_the_correct_submission(place):
    directory, environment = place
    write(directory / "handed-in" / "all correct", {"mine.py": CORRECT, **IMPOSTORS})
    write(directory / "handed-in" / "hog", {"mine.py": voting_with("bytes(3 * 2**30)")})
    write(directory / "handed-in" / "real", {"mine.py": voting_with("subprocess.run('true')")})
    [(_, loop)] = blocks((REPOSITORY / "docs/course/teaching.md").read_text(encoding="utf-8"), "sh")
    loop = loop.replace("--json", "--json --only survives_random_crashes --seeds 4")
    subprocess.run(["sh", "-c", loop], cwd=directory / "source", env=environment, timeout=200)
    results = {path.stem: json.loads(path.read_text())["scenarios"][0] for path in directory.glob("handed-in/*.json")}
    assert [name for name in results if results[name]["passed"]] == ["all correct"]
    assert "MemoryError" in results["hog"]["crash"] and not results["real"]["judged"]


@pytest.mark.slow
def test_the_autograder_runs_from_the_handout_and_submissions_cannot_shadow_its_modules(place):
    directory, environment = place
    shutil.copytree(REPOSITORY / "examples" / "gradescope", directory / "source", dirs_exist_ok=True)
    script = directory / "source" / "grade.py"
    script.write_text(script.read_text().replace(json.dumps(grade.POINTS), '{"voting": 3, "sessions": 2}'))
    write(directory / "submission", {"mine.py": "import extra\n" + CORRECT, "extra.py": "print('{')", **IMPOSTORS})
    (directory / "results").mkdir()
    subprocess.run(["source/run_autograder"], cwd=directory, env=environment, check=True, timeout=200)
    voting, sessions = json.loads((directory / "results" / "results.json").read_text())["tests"]
    assert voting == {"name": "voting", "score": 3, "max_score": 3, "output": ""}
    assert sessions["score"] == 0 and "This happened:" in sessions["output"] and " --only " in sessions["output"]


@pytest.mark.parametrize("names", [["raft (1).py", "__MACOSX/._raft.py"], ["a/mine.py", "a/old/mine.py", "log.py"]])
def test_the_autograder_finds_the_program_among_the_submitted_files(tmp_path, names):
    write(tmp_path, dict.fromkeys(names, ""))
    assert grade.find_program(tmp_path) == tmp_path / names[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "said"),
    [
        ({"mine.py.txt": ""}, "has no Python file."),
        ({"a.py": "", "b.py": ""}, "has a.py, b.py."),
        ({"a/mine.py": "", "b/mine.py": ""}, "has a/mine.py, b/mine.py."),
        ({"mine.py": "def"}, "SyntaxError"),
        pytest.param({"mine.py": voting_with("while True: pass")}, "in give_vote", marks=pytest.mark.slow),
    ],
)
def test_a_broken_submission_scores_zero_with_an_explanation(graded, files, said):
    [test] = graded(files)
    assert test["score"] == 0 and said in test["output"]


@pytest.mark.slow
def test_a_program_that_eats_memory_is_stopped(graded):
    [test] = graded({"mine.py": voting_with("kept = [b'x' * 2**20 for _ in range(600)]; any(iter(bool, 1))")})
    assert test["score"] == 0 and "more than 500 MB" in test["output"]


@pytest.mark.slow
def test_a_passed_stage_is_saved_and_kept_when_time_runs_out(graded, tmp_path, monkeypatch):
    def monotonic():
        results = tmp_path / "results.json"
        return grade.TIME_S_MAX if results.exists() and '"score": 25' in results.read_text() else 0

    monkeypatch.setattr(grade, "time", SimpleNamespace(monotonic=monotonic))
    monkeypatch.setitem(grade.POINTS, "appending", 25)
    voting, appending = graded({"mine.py": CORRECT})
    assert (voting["score"], appending["score"]) == (25, 0) and "Time ran out" in appending["output"]


def test_a_stage_with_a_skipped_schedule_does_not_pass(tmp_path, monkeypatch, capsys):
    write(tmp_path, {"mine.py": voting_with("subprocess.run('true')")})
    monkeypatch.setattr(check_stage, "STAGES", {"committing": [survives_random_schedules]})
    assert check_stage.main("committing", str(tmp_path / "mine.py")) == 1
    assert "uses subprocess" in capsys.readouterr().out
