"""`ddb history --diff`: the diff is correct, small and fast, and hides no change."""

from __future__ import annotations

import difflib
import json
import random
import re
import time
from typing import Any

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli import main
from ddb.tools.cli.keys import changes, line_diff

ODD = ["", " ", "-", "+", "@@ -1 +1 @@", '"\\', "🌊", "}", "0"]


def edits(old: list[str], new: list[str]) -> int:
    """Check that the diff turns `old` into `new`, and return how many lines it adds and removes."""
    diff = list(line_diff.hunks(old, new))
    made: list[str] = []
    at, ends = 0, (0, 0)
    for line in diff:
        if head := re.fullmatch(r"@@ -(\d+)(?:,(\d+))? \+(\d+)(?:,(\d+))? @@", line):
            assert (at, len(made)) == ends
            i, removed, j, added = map(int, head.groups("1"))
            i, j = i - bool(removed), j - bool(added)
            assert i >= at
            made += old[at:i]
            assert len(made) == j
            at, ends = i, (i + removed, j + added)
            continue
        if line[0] != "+":
            assert old[at] == line[1:]
            at += 1
        if line[0] != "-":
            made.append(line[1:])
    assert (at, len(made)) == ends and made + old[at:] == new
    return sum(line[0] in "+-" for line in diff)


def fewest_edits(old: list[str], new: list[str]) -> int:
    row = list(range(len(new) + 1))
    for i, line in enumerate(old, 1):
        above, row = row, [i]
        for j, other in enumerate(new):
            row.append(above[j] if line == other else 1 + min(row[j], above[j + 1]))
    return row[-1]


@pytest.mark.parametrize("window", [2, 8, 100])
def test_a_diff_gives_the_new_lines_and_is_minimal_within_a_window(
    window: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_diff, "WINDOW", window)
    monkeypatch.setattr(line_diff, "RUN", 2)
    for seed in range(500):
        rng = random.Random(seed)
        old = rng.choices(ODD[: rng.randint(1, len(ODD))], k=rng.randrange(50))
        new = list(old)
        for _ in range(rng.randrange(8)):
            at = rng.randint(0, len(new))
            new[at : at + rng.randrange(6)] = rng.choices(ODD, k=rng.randrange(6))
        count = edits(old, new)
        assert window < 100 or count == fewest_edits(old, new), seed


def test_the_format_is_that_of_difflib() -> None:
    lines = list(map(str, range(30)))
    for old, new in (([], ["a"]), (["a", "b"], []), (lines, lines), (lines, ["a", *lines[:9], *lines[10:16], "b"])):
        assert list(line_diff.hunks(old, new)) == list(difflib.unified_diff(old, new, lineterm=""))[2:]


def shapes(count: int) -> dict[str, tuple[Any, Any, int]]:
    """Pairs of values, each with a number of added and removed lines that is enough."""
    rng = random.Random(1)
    prices = [rng.randrange(100) for _ in range(count)]
    items = [{"id": at, "price": price} for at, price in enumerate(prices[: count // 4])]
    half, ids = count // 2, list(range(count))
    return {
        "one": (prices, [*prices[:half], 7, *prices[half + 1 :]], 2),
        "every": (prices, [price + 1 for price in prices], 2 * count),
        "every other": (prices, [price + at % 2 for at, price in enumerate(prices)], count),
        "objects": (items, [{**item, "price": item["price"] + 1} for item in items], half),
        "insertion": (prices, [1, *prices[:99], *rng.choices(prices, k=half), *prices[99:], 1], half + 4),
        "move": (ids, [*ids[half // 2 : -1], *ids[: half // 2], ids[-1]], half),
        "shuffle": (ids, rng.sample(ids, count), 2 * count),
        "zeros": ([0] * count + [1, 1], [int(at % 1000 == 0) for at in ids] + [1, 1], count // 500),
    }


@pytest.mark.parametrize("shape", shapes(0x100))
def test_long_values_get_a_small_diff_quickly(shape: str) -> None:
    old, new, enough = shapes(40_000)[shape]
    began_at = time.process_time()
    assert edits(changes._lines({"value": old}), changes._lines({"value": new})) <= enough
    assert time.process_time() - began_at < 20  # a quadratic search takes many minutes


def test_only_equal_values_have_no_difference(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    value = {"a": [10**30, "🌊"]}
    text = json.dumps(value, indent=2, ensure_ascii=False)
    for one in (value, text, text, "a\n\x1b", 'a\n"\\u001b"', 1, 1.0, True, "true"):
        client.put("retyped", one)
    assert main.main(["--server", client.servers[0], "history", "retyped", "--diff"]) == 0
    shown = [one.splitlines()[1:] for one in capsys.readouterr().out.split("\nrevision ")]
    assert [at for at, lines in enumerate(shown) if "(no difference)" in lines] == [2]
    assert [at for at, lines in enumerate(shown) if lines[0].startswith("(type changed from ")] == [1, 5, 7, 8]
    assert shown[4] == ["@@ -1 +1 @@", r'-"a\n\u001b"', r'+"a\n\"\\u001b\""']
    assert changes._difference({}, {"event": "delete"}) == ["(the deleted value is not kept)"]
