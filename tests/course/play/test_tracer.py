"""The replay that collects values, without a browser."""

import base64
import json
import zlib
from contextlib import closing
from pathlib import Path

import pytest

from course.player.game import Setup
from course.player.moves import Move, Order
from course.player.sources import Source
from course.recording.objects import text_of
from tests.course.programs import VARIANTS, changed, program

MOVES = (Move(2.5, "write", "n1"), Move(2.8, "kill", "n2"), Move(2.9, "start", "n2"))


def turns_in(values):
    lines = zlib.decompress(base64.b64decode(values["turns"])).splitlines()
    return [turn for line in lines for turn in json.loads(line)]


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("file", [program("3.5"), *sorted(VARIANTS.glob("*.py"))], ids=lambda file: file.stem)
def test_tracing_is_deterministic_and_attributes_each_change_to_a_line(file):
    with closing(Source(file, Setup())) as source:
        events = source.run(Order(MOVES, 3.5))["events"]
        whole, first, second = (
            turns_in(source.values(Order(MOVES, until, known_until=after), 3, source.edition))
            for after, until in ((-1, 3.5), (-1, 2), (2, 3.5))
        )
    assert first + second == whole
    ran = {(event["at"], event["id"]) for event in events if event["kind"] == "ran"}
    assert ran and ran <= {(turn["at"], turn["message"]) for turn in whole}
    unexplained = [turn["items"][-1] for turn in whole if ["late", None, None] in turn["items"][:-1]]
    assert {label for _, _, parts in unexplained for label in parts} <= {"._threads"}  # `socketserver` sets this


@pytest.mark.slow
def test_requesting_values_after_the_file_is_edited_returns_an_error(tmp_path):
    copy = changed(program("3.2"), [], tmp_path)
    with closing(Source(copy, Setup())) as source:
        source.run(Order((), 0.1))
        Path(copy).write_text("pass")
        assert "has changed" in source.values(Order((), 0.1), 3, source.edition)["error"]


def test_large_values_are_abbreviated_but_stay_distinguishable():
    values = [10**5000, 10**5000 + 1, "a" * 999, "a" * 499 + "b" + "a" * 499, b"a" * 999, (0,) * 999]
    texts = set(map(text_of, values))
    assert len(texts) == len(values) and max(map(len, texts)) < 200
