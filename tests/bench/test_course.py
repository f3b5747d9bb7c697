"""The benchmark of the course's check."""

import pytest

from bench import course
from course.skeleton import PROGRAM


@pytest.mark.slow
def test_the_course_check_is_timed_and_each_injected_bug_applies_to_the_solution():
    passed, taken_s, used_s = course.measure(course.ROOT, PROGRAM, "--only", "votes_once")
    assert passed == "1 of 1" and taken_s > 0 and used_s > 0
    assert {PROGRAM.read_text(encoding="utf-8").count(old) for old, _ in course.BREAKS.values()} == {1}
