"""The status bar and the table of members, for conditions that the test makes up."""

from __future__ import annotations

import json

import pytest

from tests.support.browser import needs_chromium
from tests.web.picture import boxes, members
from tests.web.simulated_page import simulated_page

pytestmark = [needs_chromium, pytest.mark.slow]

DEFAULT_NAMES = [
    [f"ip-172-31-{n}0-117-8050-{n}fa9" for n in range(1, 6)],
    [f"Adas-MacBook-Pro-805{n}-{n}fa9" for n in range(1, 6)],
    [f"{word}-{'x' * 30}-8050-3fa9" for word in ("stockholm", "frankfurt", "amsterdam", "marseille", "barcelona")],
    [f"vm-805{n}-{n}fa9" for n in range(1, 6)],
]
DOWN, FULL, STALLED = {"answers": False}, {"read_only": True}, {"warnings": ["A disk has stalled."]}
CONDITIONS = {
    "Healthy: can survive 2 more failures.": [],
    "Warning: can survive 2 more failures.": [{"warnings": ["Slow disk."]}],
    "Degraded: can survive 1 more failure.": [DOWN],
    "At risk: one more failure stops writes.": [DOWN, DOWN],
    "Outage: only 2 of 5 members up.": [DOWN] * 3,
    "Outage: only 1 of 5 members up.": [DOWN] * 4,
    "Disk full: writes are rejected.": [FULL, FULL, DOWN],
    "Disk stalled: writes are waiting.": [STALLED, STALLED, DOWN],
    "No leader: writes are waiting.": [{}, {}, {}, {}, DOWN],
}


@pytest.fixture(scope="module")
def page(browser, tmp_path_factory):
    with simulated_page(browser, tmp_path_factory.mktemp("bar"), 1) as simulated:
        simulated.page.run("location.hash = 'health'")
        yield simulated.page


def feed(page, names, changes):
    """Show a cluster whose last member leads, with `changes` to the first members."""
    log = {"last": 9, "persisted": 9, "commit": 9, "applied": 9}
    stalled = [{"name": name, "stalled": one is STALLED} for name, one in zip(names, changes, strict=False)]
    listed = []
    for name, change in zip(names, [*changes, *[{}] * len(names)], strict=False):
        role = "leader" if name == names[-1] else "follower"
        status = {"role": role, "term": 1, "leader": {"name": names[-1]}, "leader_age": 1e6, "log": log}
        status["members"] = stalled
        member = {"name": name, "id": name, "address": "10.0.0.1:8050", "voter": True, "answers": change is not DOWN}
        listed.append({**member, "status": status | change, "log": {"entries": [], **(status | change)["log"]}})
    page.run(f"feed([{{ event: 'state', node: '', at: Date.now() + 1000, members: {json.dumps(listed)} }}])")


@pytest.mark.parametrize("width", [390, 360])
@pytest.mark.parametrize("names", DEFAULT_NAMES)
def test_the_bar_fits_a_phone_and_keeps_its_height_with_five_default_names(page, names, width):
    page.resize(width, 664)
    heights = {}
    for headline, changes in CONDITIONS.items():
        feed(page, names, changes)
        assert page.wait_text("#headline", headline) == headline
        bar, *parts = boxes(page, "#top, #headline, #facts")
        assert all(bar.holds(part) for part in parts)
        assert page.run("document.documentElement.scrollWidth") == width
        heights[page.text("#top")] = round(bar.bottom - bar.top)
    assert len(set(heights.values())) == 1 and max(heights.values()) < 70, heights


@pytest.mark.parametrize("disk", [FULL, STALLED])
def test_the_page_says_that_writes_work_only_while_a_majority_can_save_them(page, disk):
    feed(page, list("abcde"), [])  # the page must know a member before it can miss it
    page.wait_text("#facts", "Leader: e, since")
    feed(page, list("abcde"), [disk, DOWN])
    page.wait_text("#facts", "Writes still work.")
    feed(page, list("abcde"), [disk, DOWN, disk])
    page.wait_text("#headline", "Disk ")
    assert "still" not in page.text()


def test_an_unreachable_member_claims_no_lag_of_zero(page):
    feed(page, list("abc"), [])
    page.wait_text("#facts", "Leader: c, since")
    feed(page, list("abc"), [DOWN])
    page.wait_text("#overview", "unreachable")
    assert [row["Lag"] for row in members(page)] == ["–", "0 revisions", "0 revisions"]


def test_a_warning_stands_in_its_members_row_unless_several_report_it(page):
    feed(page, ["a", "b", "c"], [{"warnings": ["<b>Mine.", "Ours."]}, {"warnings": ["Ours."]}])
    page.wait_text("#facts", "2 warnings: see Health.")
    assert [row["Warnings"] for row in members(page)] == ["<b>Mine.", "none", "none"]
    assert page.text("#shared") == "Ours."


def test_a_leader_that_has_just_stepped_down_does_not_count(page):
    recorded = [{"name": "a", "voter": True, "answers": True, "role": "leader", "term": 1}]
    state = {"members": [{"name": "a", "answers": True, "status": {"role": "follower"}}]}
    show = f"showHeadline({json.dumps(recorded)}, {json.dumps(state)})"
    shown = page.run(f"import('./web/headline.js').then(({{ showHeadline }}) => ({show}, headline.textContent))")
    assert shown == "No leader: writes are waiting."
