"""The dashboard's picture as a reader sees it: its labels, its logs, and where they are on the screen."""

from __future__ import annotations

import re
from itertools import combinations
from typing import NamedTuple

from tests.support.browser import Page

LAPTOP, PHONE = (1366, 768), (390, 664)


class Box(NamedTuple):
    """An element's text and edges."""

    text: str
    left: float
    top: float
    right: float
    bottom: float

    def holds(self, other: Box) -> bool:
        """Whether `other` is inside, give or take a pixel."""
        gaps = other.left - self.left, other.top - self.top, self.right - other.right, self.bottom - other.bottom
        return min(gaps) > -1

    def overlaps(self, other: Box) -> bool:
        """Whether they share more than a pixel in both directions."""
        width = min(self.right, other.right) - max(self.left, other.left)
        return min(width, min(self.bottom, other.bottom) - max(self.top, other.top)) > 1


def boxes(page: Page, selector: str) -> list[Box]:
    """The boxes of all elements that match."""
    found = page.run(
        f"""[...document.querySelectorAll({selector!r})].map((one) => {{
            const {{ left, top, right, bottom }} = one.getBoundingClientRect();
            return [one.textContent, left, top, right, bottom];
        }})"""
    )
    return [Box(*one) for one in found]


def labels(page: Page, selector: str = "text") -> list[str]:
    """The diagram's labels from top to bottom. Asserts that each is inside it, and that no two overlap."""
    frame, *drawn = boxes(page, "#diagram, #diagram text")
    assert [one for one in drawn if not frame.holds(one)] == []
    assert [(a, b) for a, b in combinations(drawn, 2) if a.overlaps(b)] == []
    return [one.text for one in sorted(boxes(page, f"#diagram {selector}"), key=lambda one: one.top)]


def logs(page: Page) -> dict[str, dict[int, str]]:
    """The entries of each member by index, in the words that a screen reader gets."""
    heads, *rows = page.run(
        """[...document.querySelectorAll("#logs tr")].map((row) => [...row.cells].map(
            (cell, at) => at ? (cell.querySelector(".spoken") ?? cell).textContent : cell.firstChild.textContent))"""
    )
    return {
        name: {int(index): cell for index, cell in zip(heads[1:], cells, strict=False) if cell != "no entry"}
        for name, *cells in rows
    }


def assert_headline_fits_columns(page: Page) -> None:
    """A leader in the headline is one in the columns, and "No leader" means that none is there."""
    headline, columns = page.run("headline.textContent + facts.textContent"), page.text("#members")
    if named := re.search(r"Leader: (n\d)", headline):
        assert re.search(rf"{named[1]}\W+leader", columns), (headline, columns)
    elif headline.startswith("No leader"):
        assert not re.search(r"leader\s+term \d+\b(?!,)", columns), columns


def sign_in(page: Page, credentials: str) -> None:
    """Wait for the sign-in dialog, and submit it."""
    page.wait("document.querySelector('#sign-in').open")
    page.type("#sign-in input", credentials)
    page.click("#sign-in button")


def members(page: Page) -> list[dict[str, str]]:
    """The rows of the Health tab's table, as texts by column."""
    rows = page.run(
        """[...document.querySelectorAll("#overview tbody tr")]
            .map((row) => [...row.cells].map((cell) => [cell.dataset.label, cell.textContent]))"""
    )
    return [dict(row) for row in rows]
