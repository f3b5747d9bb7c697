"""The mutants imitate a student's slips, and a seeded sample of them fails in the right place."""

import ast

import pytest

from course.guide.lessons import LESSONS
from tests.course.mutation.__main__ import failure_of, main
from tests.course.mutation.mistakes import known_survivors, mistakes, shuffled
from tests.mutation import operators, slips

SOURCE = """
def f(self):
    with self.lock:
        self.data = dict(self.old)
        part = self.log[start:start + LIMIT]
    return len(NAMES) // 2
"""


def test_the_mutation_operators_generate_each_kind_of_student_mistake():
    [function] = ast.parse(SOURCE).body
    changes = [*slips.in_expressions(function), *(change[2:] for change in slips.in_blocks(function))]
    made = "\n".join(operators.replaced(function, *change) for change in changes)
    for slip in ("= self.old", "[start:LIMIT]", "[start:]", "return 1", "\n    part =", "\n        return len"):
        assert slip in made
    assert "// 2\n    with self.lock" in made


@pytest.mark.slow
def test_each_lesson_has_mutants_and_each_known_survivor_exists():
    assert all(map(mistakes, LESSONS))
    assert known_survivors() - set(map(str, shuffled(1))) == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "places"),
    [
        ("voting ask_for_vote: len(NAMES) // 2 -> 1", ["ask_for_vote", "hold_election", "lead"]),
        ("saving load: lines[:-1] -> lines[:-1 - 1]", ["load"]),
    ],
)
def test_a_mutant_fails_its_lesson_and_the_likely_methods_are_reported(name, places):
    [mistake] = [one for one in mistakes(name.split()[0]) if str(one) == name]
    assert failure_of(mistake).places == places


@pytest.mark.release
def test_a_random_sample_of_mutants_is_caught_by_the_checker(capsys):
    assert main(["--sample", "20", "--seed", "2"]) == 0
    assert "20 mutants: 20 caught" in capsys.readouterr().out
