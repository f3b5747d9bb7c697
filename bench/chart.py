"""Draws ddb's throughput as a multiple of other databases', as an SVG.

The axis is logarithmic, and each bar begins at 1×. So half as fast is as long to the left as twice as fast is to the
right. The chart has a background of its own, because an image can't know the colour of the page around it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from html import escape

Ratios = Mapping[str, Mapping[str, float]]
"""By row, and then by the other database."""

TITLE = "ddb's throughput as a multiple of the others'"
WIDTH = 760
MARGIN = 20
PLOT_LEFT, PLOT_RIGHT = 310, 700  # beyond them is room for the number at the end of a bar
PLOT_TOP = 84
BAR = 14
GAP = 9
HEADING = 26
TICKS_MAX = 8
STYLE = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.title { font-size: 16px } .title, .heading { font-weight: 600 } .number { font-size: 11px }
.paper { fill: #fff; stroke: #d1d9e0 } .grid { stroke: #d1d9e0 } .level { stroke: #1f2328; stroke-width: 1.5 }
.peer0 { fill: #0b6fc2 } .peer1 { fill: #e08a00 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .paper { fill: #0d1117; stroke: #3d444d } .grid { stroke: #3d444d } .level { stroke: #e6edf3 }
  .peer0 { fill: #4493f8 } .peer1 { fill: #f0b040 }
}
"""


@dataclass(frozen=True, slots=True)
class Axis:
    """From 2 to the power of `low` to 2 to the power of `high`."""

    low: int
    high: int

    def x(self, ratio: float) -> float:
        """The place of `ratio`."""
        return round(PLOT_LEFT + (PLOT_RIGHT - PLOT_LEFT) * (math.log2(ratio) - self.low) / (self.high - self.low), 1)

    def ticks(self) -> list[float]:
        """The ratios that get a line, 1 among them."""
        step = math.ceil((self.high - self.low) / TICKS_MAX)
        return [2.0**power for power in range(self.low, self.high + 1) if power % step == 0]


def draw(tables: Mapping[str, Ratios]) -> str:
    """One group of rows for each table, under its title. Raises RuntimeError if there is no ratio."""
    bars = [bar for rows in tables.values() for by_peer in rows.values() for bar in by_peer.items()]
    if not bars:
        raise RuntimeError("there is nothing to draw")
    peers = list(dict.fromkeys(peer for peer, _ in bars))
    powers = [math.log2(ratio) for _, ratio in bars]
    axis = Axis(min(-1, math.floor(min(powers))), max(1, math.ceil(max(powers))))
    shapes: list[str] = []
    y = PLOT_TOP
    for title, rows in tables.items():
        shapes.append(_text(MARGIN, y + HEADING - 10, title, "heading"))
        y += HEADING
        for row, by_peer in rows.items():
            shapes.append(_text(MARGIN + 12, y + len(by_peer) * BAR / 2 + 4, row))
            for peer, ratio in by_peer.items():
                shapes += _bar(axis, y, ratio, f"peer{peers.index(peer)}")
                y += BAR
            y += GAP
    height = y + 34
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{escape(TITLE)}</title>",
        f"<style>{STYLE}</style>",
        f'<rect class="paper" x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6"/>',
        *_legend(axis, peers),
        *(_line(axis.x(tick), y, "grid") for tick in axis.ticks()),
        *(_text(axis.x(tick), y + 18, f"{tick:g}×", anchor="middle") for tick in axis.ticks()),
        *shapes,
        _line(axis.x(1), y, "level"),
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def _legend(axis: Axis, peers: list[str]) -> Iterator[str]:
    yield _text(MARGIN, 32, TITLE, "title")
    for number, peer in enumerate(peers):
        x = MARGIN + 110 * number
        yield f'<rect class="peer{number}" x="{x}" y="46" width="12" height="12"/>'
        yield _text(x + 18, 57, f"of {peer}")
    yield _text(axis.x(1) - 8, PLOT_TOP - 6, "← ddb is slower", anchor="end")
    yield _text(axis.x(1) + 8, PLOT_TOP - 6, "ddb is faster →")


def _bar(axis: Axis, y: int, ratio: float, colour: str) -> Iterator[str]:
    left, right = sorted((axis.x(1), axis.x(ratio)))
    yield f'<rect class="bar {colour}" x="{left}" y="{y + 1}" width="{right - left:.1f}" height="{BAR - 2}"/>'
    x, anchor = (right + 5, "start") if ratio >= 1 else (left - 5, "end")
    yield _text(x, y + BAR - 3, f"{ratio:.2f}×", "number", anchor)


def _line(x: float, bottom: int, kind: str) -> str:
    return f'<line class="{kind}" x1="{x}" y1="{PLOT_TOP}" x2="{x}" y2="{bottom}"/>'


def _text(x: float, y: float, text: str, kind: str = "label", anchor: str = "start") -> str:
    return f'<text class="{kind}" x="{x:g}" y="{y:g}" text-anchor="{anchor}">{escape(text)}</text>'
