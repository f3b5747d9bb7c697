"""The handout has no solution, and all that it offers works without this repository."""

import json
import os
import re
import subprocess
import sys

import pytest

from course import handout, hint, skeleton
from course.checker.machine import PORTS
from course.interpreter import python
from course.solutions import reasons
from tests.course.play.playing import post, serving
from tests.course.programs import program
from tests.support.manual import blocks

FILES = handout.handout()


@pytest.fixture
def run(tmp_path):
    directory = tmp_path / "week 2" / "it's 🚢"
    assert handout.main([str(directory)]) == 0
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    def run_in_it(module, *arguments):
        command = [sys.executable, "-m", f"course.{module}", *map(str, arguments)]
        ran = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=200)
        assert ran.stderr == ""
        return ran.returncode, ran.stdout

    return run_in_it


def test_no_line_of_a_solution_is_in_it():
    given = skeleton.skeleton() + program("3.0").read_text(encoding="utf-8") + FILES["docs/course/write.md"]
    given += "\n".join(block for _, block in blocks(FILES["docs/course/finish.md"], "python"))  # the plumbing
    lines = {line.partition("  #")[0].strip() for stage in hint.HINTS for line in hint.hints(stage)[-1].splitlines()}
    secrets = {line for line in lines if len(line) > 36 and line not in given}
    assert len(secrets) > 100
    assert [(path, line) for path, text in FILES.items() for line in secrets if line in text] == []


def test_no_sample_solution_is_in_it():
    assert [path for path in FILES if path.startswith("course/solutions/")] == []
    openings = [why[:60] for why in (*reasons.TASKS.values(), *reasons.LESSONS.values())]
    assert [(path, opening) for path, text in FILES.items() for opening in openings if opening in text] == []


def test_handout_pages_mention_only_included_files_and_commands():
    for path, text in FILES.items():
        assert "Not in the handout" not in text, path
        assert not (path.endswith(".py") and "`ddb up`" in text), path
        if path.endswith(".md"):
            links = re.findall(r"\]\(([^)#:]+)[)#]", text)
            named = [os.path.normpath(os.path.join(os.path.dirname(path), link)) for link in links]
            named += re.findall(r"(?<![\w-])(?:course|ddb|tests|bench|examples)/[\w/]+\.py", text)
            named += [f"course/{module}.py" for module in re.findall(r"-m course\.(\w+)", text)]
            assert set(named) <= {*FILES, handout.PICTURE}, path


def test_the_handout_readme_matches_the_included_programs():
    versions = re.findall(r"course/v(\d_\d)\.py", " ".join(FILES))
    assert (len(versions), versions[0], versions[-1]) == (5, "1_0", "3_0")
    assert "five programs, 1.0 to 3.0" in FILES["docs/course/README.md"]


@pytest.mark.parametrize("path", ["README.md", "docs/course/README.md"])
def test_the_handout_readmes_start_with_the_intro_and_the_guide_command(path):
    _title, opening, command, *_ = FILES[path].split("\n\n")
    assert "intro.html" in opening and command == "    python3 -m course"


def test_handout_experiments_run_the_file_that_the_guide_creates():
    for name in handout.EXPERIMENTS:
        assert re.search(r"^\$ python3 .*my-course/mine\.py$", FILES[f"docs/course/{name}"], re.MULTILINE), name


def test_handout_pages_have_no_dangling_previous_or_next_links():
    for path, text in FILES.items():
        assert not (path.endswith(".md") and re.search(r"\b(Previous|Next): [^\[]", text)), path


def test_its_dev_container_does_not_forward_the_ports_of_the_check():
    ports = json.loads(FILES[".devcontainer/devcontainer.json"])["portsAttributes"]
    assert ports[f"{PORTS[0]}-{PORTS[-1]}"]["onAutoForward"] == "ignore"


@pytest.mark.slow
def test_the_skeleton_and_checker_commands_work_in_the_handout(run, tmp_path):
    mine = tmp_path / "mine.py"
    assert run("skeleton", mine)[0] == 0
    assert mine.read_text(encoding="utf-8") == skeleton.skeleton().replace("`ddb up` or ", "")
    code, said = run("check", "raft", mine, "--html", tmp_path / "story.html")
    assert code == 1 and said.endswith("course.hint voting\n") and (tmp_path / "story.html").exists()
    assert run("check", "raft", program("3.5"), "--only", "survives_random_changes", "--seed", 1)[0] == 0
    assert [run("bug", version, tmp_path / f"{version}.py")[0] for version in ("3.0", "3.2")] == [0, 2]


@pytest.mark.release
def test_handout_puzzles_can_be_compared_against_a_student_program(tmp_path):
    assert handout.main([str(tmp_path / "class")]) == 0 and (tmp_path / "class" / handout.PICTURE).exists()
    request = {"moves": [{"at": 0.6, "do": "isolate", "node": "n1"}], "until": 3}
    with serving(program("3.2"), cwd=tmp_path / "class") as url:
        differences = post(f"{url}differences", {"source": "two-leaders/own", **request})["differences"]
        assert [one["text"] for one in differences] == ["n1 becomes the leader.", "n1 becomes a candidate."]
        for source in ("two-leaders/correct", "figure-8", "3.1"):
            assert "unknown" in post(f"{url}run", {"source": source, **request})["error"]


@pytest.mark.slow
def test_the_handout_includes_every_hint_except_the_final_solution(run):
    for stage in hint.HINTS:
        count = len(hint.hints(stage)) - 1
        assert run("hint", stage, count - 1)[1].endswith(f"The next hint: {python()} -m course.hint {stage} {count}\n")
        assert run("hint", stage, count + 1) == (2, f"The {stage} stage has hints 1 to {count}.\n")


def test_the_command_overwrites_nothing_and_explains_each_failure(tmp_path, capsys):
    file = tmp_path / "README.md"
    file.write_text("mine")
    for arguments, said in [([tmp_path], "exists already"), ([file / "x"], "Not a directory"), ([], "DIRECTORY")]:
        assert handout.main(list(map(str, arguments))) == 2
        assert said in capsys.readouterr().out
    assert list(tmp_path.iterdir()) == [file] and file.read_text() == "mine"
