"""Each task and exercise has a sample solution, and no sample gives away a later task."""

import ast
import re
from functools import cache
from textwrap import dedent

import pytest

from course import bug, hint, skeleton
from course.checker.tasks import TASKS, number_of
from course.guide.lessons import LESSONS
from course.solutions import reasons, samples
from course.solutions.exercises import SOLUTIONS
from course.solutions.steps import STEPS, code_of, file_before, file_with

STAGES = list(dict.fromkeys(task.stage for task in TASKS))
EXERCISES = [name for name in LESSONS if name not in STAGES]
sample_of = cache(samples.of_task)


def tasks_of(stage):
    return [task for task in TASKS if task.stage == stage]


def methods_in(sample):
    return {found[1]: found[0] for found in re.finditer(r"^def (\w+).*\n(?: .*\n|\n)*", sample.code + "\n", re.M)}


def words_in(text):
    return set(re.findall(r"\w+", text))


def test_each_task_and_exercise_has_a_short_reason():
    assert list(reasons.TASKS) == STEPS and sorted(reasons.LESSONS) == sorted(EXERCISES)
    for why in (*reasons.TASKS.values(), *reasons.LESSONS.values()):
        assert len(why) <= 240 and why.endswith(".") and why.count(". ") <= 1, why


@pytest.mark.slow
@pytest.mark.parametrize("stage", STAGES)
def test_the_samples_add_up_to_the_finished_program(stage):
    methods = {
        name: dedent(code).strip()
        for name, code in code_of(file_before(*STEPS[TASKS.index(tasks_of(stage)[0])])).items()
    }
    for task in tasks_of(stage):
        shown = methods_in(sample_of(task))
        assert next(iter(shown)) == task.method and "TODO" not in sample_of(task).code
        methods |= {name: code.strip() for name, code in shown.items()}
    finished = {name: dedent(code).strip() for name, code in code_of(file_before(stage)).items()}
    assert {**methods, "__init__": ""} == {**finished, "__init__": ""}
    if stage in hint.VERSIONS:
        assert file_before(stage) == skeleton.PROGRAM.with_name(hint.VERSIONS[stage][1]).read_text("utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("stage", STAGES)
def test_no_sample_solution_mentions_an_identifier_from_a_later_task(stage):
    """This covers comments too. A student has already read the skeleton's docstrings, and "has" is plain English."""
    given = skeleton.skeleton()
    for task in tasks_of(stage):
        sample, later = sample_of(task), TASKS[TASKS.index(task) + 1 :]
        for name, code in methods_in(sample).items():
            own = words_in("\n".join(line for line in code.splitlines() if line.strip() not in given))
            assert not own & {one.word for one in later if one.method == name} - {"has"}, task
        unwritten = {one.method for one in later if not one.word and f"def {one.method}(" not in given} - {task.word}
        named = set(re.findall(r"(?:self\.|`)(\w+)", sample.code + sample.why))
        assert not named & unwritten, task


@pytest.mark.slow
@pytest.mark.parametrize("stage", STAGES)
def test_no_sample_has_a_line_that_only_a_later_task_needs(stage):
    """Such a line would set a variable that nothing reads yet, or use a field that nothing has set."""
    for task in tasks_of(stage):
        program = file_with(stage, STEPS[: number_of(stage, task.method) + 1])
        for name in methods_in(sample_of(task)):
            names = [part for part in ast.walk(skeleton.methods(program)[name]) if isinstance(part, ast.Name)]
            read = {part.id for part in names if isinstance(part.ctx, ast.Load)}
            assert {part.id for part in names} == read, task
        known = {*re.findall(r"self\.(\w+) = ", program), *code_of(program), task.word}
        assert set(re.findall(r"self\.(\w+)", sample_of(task).code)) <= known, task


def test_a_sample_shows_a_method_without_the_lines_that_later_stages_add():
    assert sample_of(TASKS[number_of("voting", "lead")]).code.splitlines()[2:] == ["    self.leader = self.name"]


@pytest.mark.slow
def test_a_sample_includes_the_fields_and_constants_it_introduces():
    code = sample_of(TASKS[number_of("sessions", "apply_once")]).code
    assert '"session_open": {},' in code and "self.sessions = {}" in code and "self.votes" not in code
    assert sample_of(TASKS[number_of("members", "give_vote")]).code.startswith("IGNORED_S = ")


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in EXERCISES if name != "speed"])
def test_the_sample_of_an_exercise_shows_every_new_line(name):
    version, _, kind = name.replace("reading", "3.1").partition("-")
    changes = [bug.BUGS[version][::-1]] if kind == "bug" else SOLUTIONS[version]
    code = samples.of_lesson(name).code
    assert re.search(r"^\+ ", code, re.M) and all(
        line[:2] in ("", "+", "-", "+ ", "- ", "  ") for line in code.split("\n")
    )
    assert [line for old, new in changes for line in new.splitlines() if line not in old and line not in code] == []


def test_a_diff_names_the_function_that_it_changes():
    assert samples.of_lesson("3.5-bug").code.startswith("      def commit(self):\n          ...\n")


def test_the_speed_stage_sample_includes_only_the_changed_methods():
    shown = methods_in(samples.of_lesson("speed"))
    assert {"term_start", "keep_syncing", "save"} <= set(shown) and "give_vote" not in shown


def test_a_sample_omits_methods_with_no_new_lines():
    [task] = [task for task in TASKS if task.method == "members_at"]
    assert "def members_at" in samples.of_task(task).code and "__init__" not in samples.of_task(task).code
