"""The page's one-line summary of a node's data."""

import json
from contextlib import closing

import pytest

from course.checker.story import show
from course.player.game import Setup
from course.player.moves import Order
from course.player.sources import Source
from course.recording.objects import plain
from tests.course.programs import changed, program


@pytest.mark.slow
def test_a_node_shows_deeply_nested_data(tmp_path):
    data = '{"a":[[{"b":[[[{"c":[1]}]]]}]]}'
    copy = changed(program("3.2"), [("self.load()", f"self.load(); self.data = {data}")], tmp_path)
    with closing(Source(copy, Setup())) as source:
        events = source.run(Order((), 0.1))["events"]
    assert data in [event["state"].get("data") for event in events if event["kind"] == "node"]


@pytest.mark.parametrize("depth", [5, 149, 150, 151, 400])
def test_the_depth_limit_is_never_visible(depth):
    value = json.loads("[" * depth + "1" + "]" * depth)
    for data in (value, {"a": value, "b": value}):
        assert show(plain(data)) == show(data)


def test_a_circular_reference_becomes_text():
    cycle = [1]
    cycle += [cycle, {"a": cycle}]
    assert plain(cycle) == [1, "<list>", {"a": "<list>"}]


def test_shared_containers_do_not_grow_exponentially():
    value = []
    for _ in range(5000):
        value = [value, value]
    assert len(json.dumps(plain(value))) < 500_000
