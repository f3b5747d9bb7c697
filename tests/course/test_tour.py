"""The tour of ddb shows the real code, and the simulator finds what its exercises take out."""

from __future__ import annotations

import ast
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.manual import blocks
from tests.support.processes import REPOSITORY

TOUR = (REPOSITORY / "docs" / "course" / "reading.md").read_text(encoding="utf-8")
EXERCISES = re.findall(r"\*\*Exercise (\d).*? In `(.*?)`:\n\n```diff\n-(.*)\n\+(.*)\n```", TOUR)
SEEDS = int(re.search(r"ddb sim --seeds (\d+)", TOUR)[1])


def without_comments(code: str) -> str:
    lines = [re.sub(r"(^|  )# .*|^#$", "", line.strip()) for line in code.splitlines()]
    return "".join(f"\n{line}" for line in lines if line) + "\n"


@pytest.mark.parametrize(
    "block", [block for _, block in blocks(TOUR, "python")], ids=lambda block: block.split("\n")[0]
)
def test_each_code_excerpt_matches_the_function_it_cites(block: str) -> None:
    file, _, function = block.splitlines()[0].removeprefix("# ").partition(": ")
    code = (REPOSITORY / file).read_text(encoding="utf-8")
    if function:
        found = [node for node in ast.walk(ast.parse(code)) if getattr(node, "name", "") == function]
        code = "\n".join(ast.get_source_segment(code, node) for node in found)
    pieces = without_comments(block).split("\n...\n")
    assert re.search(r"\n.*\n".join(map(re.escape, pieces)), without_comments(code), re.DOTALL)


def test_the_component_table_covers_every_program_and_lists_only_real_identifiers() -> None:
    table = TOUR.partition("## Where each part lives")[2].partition("\n## ")[0]
    chapters = re.findall(r"\((v\d_\d)\.md\)(.*\n(?:\| \|.*\n)*)", table)
    programs = sorted((REPOSITORY / "course").glob("v?_?.py"))
    assert [chapter for chapter, _ in chapters] == [program.stem for program in programs]
    for program, (_, rows) in zip(programs, chapters, strict=True):
        names = {name for row in rows.splitlines() for name in re.findall(r"`(\w+)`", row.split("|")[-3])}
        assert names and names <= set(re.findall(r"\w+", program.read_text(encoding="utf-8"))), program.name


def test_the_tour_ends_in_three_exercises() -> None:
    assert [number for number, *_ in EXERCISES] == ["1", "2", "3"]


@pytest.mark.release
@pytest.mark.parametrize(("number", "file", "old", "new"), EXERCISES, ids=[number for number, *_ in EXERCISES])
def test_the_simulator_finds_and_reproduces_the_bug_each_exercise_introduces(
    tmp_path: Path, number: str, file: str, old: str, new: str
) -> None:
    def ddb(*arguments: str) -> str:
        command = [sys.executable, "-m", "ddb", *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200).stdout

    shutil.copytree(REPOSITORY / "ddb", tmp_path / "ddb")
    code = (tmp_path / file).read_text(encoding="utf-8")
    assert code.count(f"\n{old}\n") == 1
    (tmp_path / file).write_text(code.replace(old, new), encoding="utf-8")
    outputs = (ddb("sim", "--seed", str(seed)) for seed in range(1, SEEDS + 1))
    found = next(output for output in outputs if "VIOLATION" in output)
    rule = re.search(rf'- Exercise {number}: "(.*?)"', TOUR)[1]
    violation = re.search(rf"VIOLATION: it must be true that {rule} .*\nnoticed on .*", found)
    assert violation, found
    assert violation[0] in ddb(*shlex.split(re.search(r"-m ddb (sim .*)", found)[1]))


@pytest.mark.slow
def test_exercise_3_shows_a_committed_write_that_is_then_overwritten(tmp_path: Path) -> None:
    _, file, old, new = EXERCISES[2]
    shutil.copytree(REPOSITORY / "ddb", tmp_path / "ddb")
    (tmp_path / "tests").symlink_to(REPOSITORY / "tests")
    (tmp_path / file).write_text((tmp_path / file).read_text(encoding="utf-8").replace(old, new), encoding="utf-8")
    command = [sys.executable, *re.search(r"python3 (-m tests.*)", TOUR)[1].split()]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=True).stdout
    lines = re.findall(r"^ +(n\d@\d leader .*)", TOUR, re.MULTILINE)
    assert len(lines) == 2 and re.findall(r"n\d@\d leader .*", output) == lines
