"""The screen with the sample solutions of the tasks that have passed. A handout has none."""

from course import hint
from course.guide.checking import Verdict
from course.guide.folding import fold
from course.guide.lessons import Lesson


def is_available(verdict: Verdict) -> bool:
    """Whether there is a solution to show."""
    return hint.HAS_SOLUTIONS and bool(verdict.is_finished or verdict.passed)


def text(lesson: Lesson, verdict: Verdict, width: int) -> str:
    """The solutions, with the newest on top. Call this only if `is_available`."""
    from course.solutions import samples  # not at the top, because a handout lacks this package

    found = [samples.of_task(task) for task in reversed(verdict.passed)] or [samples.of_lesson(lesson.name)]
    return "\n\n".join(f"── {one.title} ──\n\n{one.why}\n\n{fold(one.code, width - 1)}" for one in found)
