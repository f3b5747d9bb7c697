"""The benchmark of `python3 -m course`."""

import pytest

from bench import guide
from tests.course.student import edits


@pytest.mark.slow
def test_file_saves_are_timed_and_each_injected_mistake_applies_to_its_edit(tmp_path):
    figures = guide.measure(tmp_path, count=2)
    assert {kind: len(times) for kind, times in figures.items()} == {"a correct edit": 2, "a mistake": 1}
    texts = {(stage, method): text for stage, method, text in edits("saving")}
    assert [step for step, (old, _) in guide.MISTAKES.items() if old not in texts[step]] == []
