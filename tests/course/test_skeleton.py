"""The skeleton is the real program without Raft, its stages pass one after the other, and its hints are true."""

from __future__ import annotations

import ast
import re
import textwrap
from pathlib import Path

import pytest

from course import check, hint, skeleton
from course.interpreter import python
from course.skeleton import LEFT_OUT, STAGES, methods
from course.solutions.exercises import SOLUTIONS
from tests.support.manual import blocks
from tests.support.processes import REPOSITORY
from tests.support.proving import few

PROGRAM = skeleton.PROGRAM.read_text(encoding="utf-8")
CHAPTER = (REPOSITORY / "docs" / "course" / "write.md").read_text(encoding="utf-8")
LAST_CHAPTER = (REPOSITORY / "docs" / "course" / "finish.md").read_text(encoding="utf-8")

ADDED_BY = {
    "appending": [
        (' and (request["last_term"], request["length"]) >= own_log', ""),
        ("self.next = dict.fromkeys(self.others, len(self.log))", "pass"),
        ("self.match = dict.fromkeys(self.others, 0)", "pass"),
    ],
    "committing": [
        ('self.committed = max(self.committed, min(request["committed"], start + len(entries)))', "pass"),
        ('self.store(len(self.log), [{"term": self.term, "command": {"op": "noop"}}])', "pass"),
        ("self.changed.wait_for(lambda: len(self.replies) >= index, WRITE_TIMEOUT_S)", "False"),
    ],
}
"""By stage: what it adds to the methods of earlier stages, and what stands there until then."""


def sections_of(chapter: str) -> dict[str, str]:
    return dict(re.findall(r"^## Stage \d: (\w+)\n(.*?)(?=^## )", chapter, re.MULTILINE | re.DOTALL))


def real_methods(count: int) -> str:
    """The skeleton, with the real bodies of the methods that the first `count` stages are about."""
    return skeleton.skeleton(LEFT_OUT.difference(*list(STAGES.values())[:count]))


def by_the_chapter(count: int) -> str:
    """The same without the lines that later stages add: the least that the chapter asks for."""
    text = real_methods(count)
    for stage in list(STAGES)[count:]:
        for line, before in ADDED_BY.get(stage, ()):
            assert PROGRAM.count(line) == 1, line
            text = text.replace(line, before)
    return text


# --- the skeleton ---------------------------------------------------------------------------------------------------


def test_the_skeleton_keeps_signatures_and_docstrings_and_stubs_out_the_bodies() -> None:
    real, emptied = methods(PROGRAM), methods(skeleton.skeleton())
    assert list(real) == list(emptied) and set(skeleton.PLACEHOLDERS) <= LEFT_OUT <= set(real)
    for name, method in emptied.items():
        if name in LEFT_OUT:
            assert ast.get_docstring(method), name
            real[name].body[0].value.value = skeleton.DOCSTRINGS.get(name, real[name].body[0].value.value)
            real[name].body[1:] = ast.parse(skeleton.PLACEHOLDERS.get(name, "pass")).body
        assert ast.dump(method) == ast.dump(real[name])


def test_no_comment_of_a_left_out_body_stays_and_each_todo_names_its_stage() -> None:
    text = skeleton.skeleton()
    lines = text.splitlines()
    for name in LEFT_OUT:
        method = methods(text)[name]
        between = "\n".join(lines[method.body[0].end_lineno : method.body[1].lineno - 1])
        assert re.findall(r"# (\w+ \w+)", between) == [f"TODO {stage}" for stage in STAGES if name in STAGES[stage]]
    assert max(map(len, lines)) <= 120


def test_restoring_all_method_bodies_turns_the_skeleton_into_the_real_program() -> None:
    assert real_methods(len(STAGES)).splitlines()[1:] == PROGRAM.splitlines()[1:]


def test_the_command_overwrites_nothing_and_explains_each_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    mine = Path("my 'raft' 🚢.py")
    assert skeleton.main([str(mine)]) == 0
    assert mine.read_text(encoding="utf-8") == skeleton.skeleton()
    mine.write_text("my work", encoding="utf-8")
    Path("link.py").symlink_to("nowhere.py")
    for arguments, said in [
        ([str(mine)], "exists already"),
        (["link.py"], "exists already"),
        (["."], "exists already"),
        (["missing/mine.py"], "Can't write missing/mine.py: No such file or directory."),
        ([], f"{python()} -m course.skeleton mine.py"),
        (["--help"], f"{python()} -m course.skeleton mine.py"),
        (["3.2", "mine.py"], f"{python()} -m course.skeleton mine.py"),
    ]:
        capsys.readouterr()
        assert skeleton.main(arguments) == 2
        assert said in capsys.readouterr().out
    assert mine.read_text(encoding="utf-8") == "my work"
    assert {path.name for path in tmp_path.iterdir()} == {mine.name, "link.py"}


# --- the stages -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("count", few(range(len(STAGES)), 2))
def test_the_stages_pass_one_after_the_other(tmp_path: Path, count: int, capsys: pytest.CaptureFixture[str]) -> None:
    """The check passes the first `count` stages, because it stops at the first that fails."""
    mine = tmp_path / "mine.py"
    mine.write_text(by_the_chapter(count), encoding="utf-8")
    assert check.main(["raft", str(mine)]) == 1
    assert f"{python()} -m course.hint {list(STAGES)[count]}\n" in capsys.readouterr().out


@pytest.mark.release
def test_solution_code_from_the_hints_passes_despite_including_parts_of_later_stages(tmp_path: Path) -> None:
    mine = tmp_path / "mine.py"
    mine.write_text(real_methods(2), encoding="utf-8")
    assert check.main(["raft", str(mine), "appending"]) == 0


@pytest.mark.parametrize(
    ("named", "later"), [([], []), (["reading"], ["reading"]), (["members"], ["sessions", "snapshots", "members"])]
)
def test_advanced_stages_are_checked_only_when_requested_by_name(named: list[str], later: list[str]) -> None:
    groups = check.choose(check.parse(["raft", str(skeleton.PROGRAM), *named]), str(skeleton.PROGRAM))
    assert [heading.split()[-1] for heading in groups] == ["voting", "appending", "committing", "saving", *later]


@pytest.mark.release
@pytest.mark.parametrize("stage", hint.VERSIONS)
def test_each_advanced_stage_fails_on_the_previous_version_and_passes_on_the_next(stage: str) -> None:
    files = [str(skeleton.PROGRAM.with_name(file)) for file in hint.VERSIONS[stage]]
    before, after = (check.check(file, "3.2", {stage: check.STAGES[stage]}, [1, 2]) for file in files)
    assert before.scenario is check.STAGES[stage][0] and after.failure is None


def test_the_provided_methods_access_state_only_while_holding_the_lock() -> None:
    state = set(re.findall(r"self\.(\w+) = ", PROGRAM.partition("must hold it")[2].partition("def start")[0]))

    def unguarded(part: ast.AST) -> set[str]:
        if isinstance(part, ast.With):
            return set()
        return ({getattr(part, "attr", "")} & state).union(*map(unguarded, ast.iter_child_nodes(part)))

    assert {"leader", "heard_at", "term", "log"} < state
    for name in ("answer", "read", "write", "stay_registered", "ask", "watch_leader"):
        assert unguarded(methods(PROGRAM)[name]) == set(), name


# --- the hints and the chapter --------------------------------------------------------------------------------------


@pytest.mark.parametrize("stage", few(check.STAGES, 2))
def test_each_hint_leads_to_the_next_and_only_the_last_shows_code(
    stage: str, capsys: pytest.CaptureFixture[str]
) -> None:
    shown, arguments = [], [stage]
    while arguments:
        assert hint.main(arguments) == 0
        shown.append(capsys.readouterr().out)
        arguments = " ".join(re.findall(r" -m course\.hint (.*)", shown[-1])).split()
    assert len(shown) == len(hint.hints(stage)) >= 4
    assert [" return {" in text or "    def " in text for text in shown] == [False] * (len(shown) - 1) + [True]
    solved = re.findall(r"def (\w+)", shown[-1])
    if stage in hint.VERSIONS:
        assert set(solved) >= set(re.findall(r"\*\*`(\w+)", sections_of(LAST_CHAPTER)[stage])) != set()
    elif stage == "speed":
        page = (skeleton.PROGRAM.parents[1] / "docs/course/speed.md").read_text(encoding="utf-8")
        assert set(solved) == set(re.findall(r"\*\*`(\w+)", page))
    else:
        assert solved == list(STAGES.get(stage, ()))


@pytest.mark.parametrize("number", ["0", "6", "-1", "two", "²", "", "9" * 5000], ids=lambda number: number[:3])
def test_an_invalid_hint_number_prints_the_valid_range(number: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert hint.main(["voting", number]) == 2
    assert capsys.readouterr().out == "The voting stage has hints 1 to 5.\n"


@pytest.mark.parametrize("arguments", [[], ["vote"], ["voting", "1", "2"]])
def test_invalid_hint_arguments_print_the_list_of_stages(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert hint.main(arguments) == 2
    said = capsys.readouterr().out
    assert all(stage in said for stage in hint.HINTS)


def test_the_hints_the_todos_and_the_chapter_name_only_things_that_exist() -> None:
    prose = re.sub(r"^```.*?^```$", "", CHAPTER, flags=re.MULTILINE | re.DOTALL)
    texts = [prose, *(text for stage in (*STAGES, "reading") for text in hint.HINTS[stage]), str(STAGES)]
    for text in texts:
        for name in re.findall(r"`((?:self\.|os\.)?\w{2,})[`(\[.]", text):
            assert name in ("mine", "TODO", "reading") or re.search(rf"\b{re.escape(name)}\b", PROGRAM), name
    for _, block in blocks(CHAPTER, "python"):
        assert block in PROGRAM


def test_the_boilerplate_in_the_last_chapter_matches_the_final_program():
    program = skeleton.PROGRAM.with_name("v3_5.py").read_text(encoding="utf-8")
    code = re.sub(r'  # .*| +""".*"""\n', "", program)
    plumbing = [block for _, block in blocks(LAST_CHAPTER, "python")]
    assert [block for block in plumbing if f"\n{block.rstrip()}\n" not in code] == []
    assert all(part in "".join(plumbing) for part in ('.joined"', '"to"', '.lock"'))


def test_the_check_and_the_hints_know_the_same_stages() -> None:
    assert list(check.STAGES) == list(hint.HINTS) == [*STAGES, "reading", *sections_of(LAST_CHAPTER), "speed"]


@pytest.mark.parametrize("stage", hint.VERSIONS)
def test_a_later_stage_names_only_things_that_exist(stage: str) -> None:
    code = "".join(skeleton.PROGRAM.with_name(file).read_text(encoding="utf-8") for file in hint.VERSIONS[stage])
    for text in (sections_of(LAST_CHAPTER)[stage], *hint.HINTS[stage]):
        for name in re.findall(r"`((?:self\.|os\.)?\w{2,})[`(\[.]", text):
            assert re.search(rf"\b{re.escape(name)}\b", code, re.IGNORECASE), name


def test_the_last_hint_for_the_reading_stage_matches_the_extension_solution() -> None:
    code = hint.hints("reading")[-1].split("\n\n")[-1]
    assert any(textwrap.indent(code, "    ") in new for _, new in SOLUTIONS["3.1"])


def test_the_chapter_and_hints_cover_each_method_in_the_right_stage() -> None:
    sections = sections_of(CHAPTER)
    assert list(sections) == list(STAGES)
    for stage, tasks in STAGES.items():
        assert set(re.findall(r"\*\*`(\w+)", sections[stage])) == set(tasks)
        assert re.findall(r"^\w+", hint.hints(stage)[-2], re.MULTILINE) == list(tasks)
