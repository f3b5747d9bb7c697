"""The chart shows wins and losses alike."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest

from bench import chart
from bench.rounds import Rounds


def bars(svg: ElementTree.Element) -> list[tuple[float, float]]:
    """The left and right end of each bar."""
    found = [one for one in svg if one.get("class", "").startswith("bar")]
    return [(float(one.attrib["x"]), float(one.attrib["x"]) + float(one.attrib["width"])) for one in found]


def test_bars_start_at_the_1x_line_and_use_a_log_scale() -> None:
    svg = ElementTree.fromstring(chart.draw({"keys": {"put": {"a": 2.0, "b": 0.5}, "get": {"a": 4.0}}}))
    [level] = [float(one.attrib["x1"]) for one in svg if one.get("class") == "level"]
    step = bars(svg)[0][1] - level
    assert step > 0 and bars(svg) == [(level, level + step), (level - step, level), (level, level + 2 * step)]
    assert {"2.00×", "0.50×", "4.00×", "1×", "of a", "of b"} <= {one.text for one in svg}


@pytest.mark.parametrize("ratio", [0.001, 1.0, 5000.0])
def test_bars_for_extreme_ratios_fit_inside_the_plot(ratio: float) -> None:
    [(left, right)] = bars(ElementTree.fromstring(chart.draw({"keys": {"put": {"a": ratio}}})))
    assert chart.PLOT_LEFT <= left <= right <= chart.PLOT_RIGHT


def test_text_is_escaped() -> None:
    svg = ElementTree.fromstring(chart.draw({"<keys>": {'put & "get" 🐢': {"</text>": 1.5}}}))
    assert {"<keys>", 'put & "get" 🐢', "of </text>"} <= {one.text for one in svg}


def test_ratios_use_medians_and_omit_a_database_with_zero_throughput() -> None:
    rounds = Rounds()
    for title, rates in {"ddb": (900, 300, 200), "a": (100, 400, 600), "b": (0, 0, 0), "no peer": (1, 1, 1)}.items():
        for rate in rates:
            rounds.add("put", title, {"ops_per_s": rate})
    assert rounds.ratios("ddb", ["a", "b", "absent"]) == {"put": {"a": 0.75}}
    with pytest.raises(RuntimeError, match="nothing to draw"):
        chart.draw({"keys": rounds.ratios("b", ["a"])})
