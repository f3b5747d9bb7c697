"""The tour: the picture of each step shows what its text says, on a laptop and on a phone.

A simulated cluster always draws the same picture, so its test can ask for every label. A real one may hold an election
at any time, so its test asks for what must hold even then. To look at that one's pictures, name a directory in
TOUR_PICTURES. TOUR_READING_S makes its reader wait after each step, and a long wait needs
`-o faulthandler_timeout=0`.
"""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

import pytest

from tests.support.browser import Browser, Page, needs_chromium
from tests.support.harness import wait
from tests.support.proving import size
from tests.support.up import Up
from tests.web.picture import LAPTOP, PHONE, Box, assert_headline_fits_columns, boxes, labels, logs, sign_in
from tests.web.simulated_page import simulated_page

pytestmark = needs_chromium

STEPS = [
    ("had saved it on disk", "appends write, write, saved, have, committed"),
    ("The leader told the others", "committed, is committed, applied"),
    ("were rewound too", "committed"),
    ("a no-op", "take over, campaigns, vote for me, you have my vote, leads term, appends no-op"),
    ("connections broke", "goes silent, lost, has no leader"),
    ("won a majority", "may I lead, campaigns, vote for me, you have my vote, leads term"),
    ("its log falls behind", "appends write, have, committed, applied"),
    ("Now there is no leader", "goes silent, steps down"),
    ("The write was rejected", "write rejected"),
    ("elected a leader", "is back, vote for me, you have my vote, leads term"),
    ("the logs match again", "is back, entries, saved"),
    ("its messages were lost", "cut off, appends write, write, saved"),
    ("two logs differ", "vote for me, you have my vote, leads term, appends no-op"),
    ("The majority committed", "appends write, have, committed, applied"),
    ("struck out", "reconnected, entries, replaces, saved"),
]
"""Words of each step's lesson, and the labels that it speaks of, from top to bottom."""


def look(page: Page, wanted: str = "", picture: Path | None = None) -> None:
    """On both screens, all parts are in sight at once, and the scene has the `wanted` labels."""
    for width, height in (PHONE, LAPTOP):
        page.resize(width, height)
        page.wait_drawn()
        if picture:
            page.screenshot(picture.with_name(f"{width}-{picture.name}.png"))
        parts = boxes(page, "#headline, #members, #diagram, #logs, #tour, #player")
        assert [part for part in parts if not Box("", 0, 0, width, height).holds(part)] == []
        assert page.run("document.querySelector('#diagram').clientHeight") >= 200
        scene = "\n".join(labels(page, "text:not(.earlier)"))
        assert re.search(wanted.replace(", ", ".*"), scene, re.DOTALL), f"{width} px lack {wanted}:\n{scene}"


def assert_times_ascend(page: Page) -> None:
    """Between two times of day, the list of events has no time that is earlier than the one above it."""
    for burst in re.split(r"\d\d:\d\d:\d\d", page.text("#story")):
        times = [float(one) for one in re.findall(r"\+([\d.]+) ms", burst)]
        assert times == sorted(times)


@pytest.mark.release
@pytest.mark.proof
@pytest.mark.parametrize("seed", range(1, size(2, 7)))
def test_the_picture_of_each_step_shows_what_its_text_says(browser: Browser, tmp_path: Path, seed: int) -> None:
    with simulated_page(browser, tmp_path, seed, prefers_reduced_motion="reduce") as simulated:
        page, shown = simulated.page, {}
        page.click("#guide")
        for number, (said, wanted) in enumerate(STEPS, 1):
            assert page.text("#tour h2").startswith(f"Step {number} of {len(STEPS)}")
            assert "not ready" not in page.text("#tour")
            look(page)
            simulated.press("#next")  # and three more seconds pass, in which the picture must hold still
            page.wait_text("#tour", said)
            look(page, wanted)
            assert_headline_fits_columns(page)
            assert_times_ascend(page)
            shown[number] = logs(page)
            page.click("#next")
        assert page.run("document.querySelector('#tour').hidden")
        assert not page.text("#write output")

    assert len({max(log) for log in shown[7].values()}) == 2  # the dead member's log is shorter
    assert shown[9] == shown[8]
    assert any(all("uncommitted" in entry for entry in log.values()) for log in shown[10].values())  # it has restarted
    assert shown[11]["n1"] == shown[11]["n2"] == shown[11]["n3"]
    old, index = max(((name, max(log)) for name, log in shown[12].items()), key=lambda pair: pair[1])
    term = int(re.findall(r"\d+", shown[12][old][index])[0])
    for number in (12, 13, 14):
        assert shown[number][old][index] == f"term {term}, a write, saved, uncommitted"
    others = f"term {term + 1}, a new leader's no-op, saved, applied"
    assert [log[index] for name, log in shown[14].items() if name != old] == [others] * 2
    assert shown[15][old][index] == f"{others}, replaced an entry of term {term}"


@pytest.mark.slow
def test_the_tour_writes_to_its_own_key_and_reports_a_failed_write(browser: Browser, tmp_path: Path) -> None:
    with simulated_page(browser, tmp_path, 1) as simulated:
        page = simulated.page
        page.resize(*PHONE)
        page.type("#write [name=key]", "")
        page.click("#guide")
        page.click("#next")
        key = page.run("asked[0].request.key")
        assert re.fullmatch(r"tour/\w+", key)
        assert key in page.text("#tour")
        page.run("asked.shift().answer({ok: false, error: 'read_only', message: 'The disk is full.'})")
        page.wait_text("#tour", "The disk is full.")


@pytest.mark.slow
def test_a_double_click_advances_only_one_step_and_steps_that_need_setup_show_a_prompt(
    browser: Browser, tmp_path: Path
) -> None:
    with simulated_page(browser, tmp_path, 1, prefers_reduced_motion="reduce") as simulated:
        page = simulated.page
        page.click("#guide")
        page.double_click("#skip")
        assert page.text("#tour h2").startswith("Step 4 ")
        simulated.press("#next")
        page.wait_text("#next", "Next")
        page.double_click("#next")
        assert page.text("#next").startswith("Kill ")
        assert not page.run("asked.some(({ request }) => request.do === 'kill')")
        for step in (5, 7, 8, 9, 10, 11, 12, 14, 15):
            assert page.text("#tour h2").startswith(f"Step {step} ")
            assert ("Click the button to prepare it." in page.text("#tour")) == (step not in (5, 8, 12))
            page.click("#skip")


@pytest.mark.slow
def test_the_tour_on_a_single_node_explains_how_to_start_a_three_node_cluster(browser: Browser, tmp_path: Path) -> None:
    with simulated_page(browser, tmp_path, 1, members=1) as simulated:
        simulated.page.click("#guide")
        assert "Step" not in simulated.page.wait_text("#tour", "ddb up --nodes 3")


@pytest.mark.slow
def test_the_column_headers_of_five_members_fit_on_a_phone(browser: Browser, tmp_path: Path) -> None:
    with simulated_page(browser, tmp_path, 1, members=5) as simulated:
        page = simulated.page
        page.resize(*PHONE)
        page.wait_drawn()
        for number in range(1, 6):
            frame, head, *parts = boxes(
                page, f"#columns, #members li:nth-child({number}), li:nth-child({number}) > button > *"
            )
            assert frame.holds(head)
            assert [part for part in parts if not head.holds(part)] == []


@pytest.mark.slow
def test_the_tour_can_be_completed_on_a_real_cluster_using_only_the_next_button(
    browser: Browser, tmp_path: Path
) -> None:
    pictures = os.environ.get("TOUR_PICTURES")
    press = "(next => ['Next', 'Finish'].includes(next.textContent) || next.click())(document.querySelector('#next'))"
    with Up(tmp_path) as up:
        up.wait_ready()
        page = browser.open(re.findall(r"http://\S+", up.said)[0], *LAPTOP, prefers_reduced_motion="reduce")
        page.wait_text("#headline", "can survive 1 more failure.", 60)
        page.click("#guide")
        for number, (said, _) in enumerate(STEPS, 1):
            if pictures:
                Path(pictures).mkdir(parents=True, exist_ok=True)
                look(page, picture=Path(pictures, f"{number:02}-before"))
            wait(lambda: page.run(press), 120, f"step {number}")
            time.sleep(float(os.environ.get("TOUR_READING_S", "0")))
            assert said in page.text("#tour")
            if pictures:
                look(page, picture=Path(pictures, f"{number:02}-done"))
            page.click("#next")
        page.wait_text("#headline", "can survive 1 more failure.", 60)
        assert not page.complaints
        page.close()
        up.stop()


@pytest.mark.slow
def test_the_tour_of_a_secured_cluster_brings_back_a_lost_majority(browser: Browser, tmp_path: Path) -> None:
    with Up(tmp_path, "--secure") as up:
        up.wait_ready()
        page = browser.open(f"https://{up.addresses[0]}/", *LAPTOP, prefers_reduced_motion="reduce")
        sign_in(page, next(tmp_path.rglob("admin.ddb")).read_text())
        page.wait_text("#headline", "can survive 1 more failure.", 60)
        page.click("#guide")
        while not page.text("#tour h2").startswith("Step 10 "):
            page.click("#skip")
        page.wait_text("#next", "Kill")
        page.click("#next")
        page.wait("next.textContent.startsWith('Bring') && next.ariaDisabled === 'false'", 60)
        page.click("#next")
        page.wait("failure.textContent || tour.innerText.includes('That restored the majority')", 60)
        assert not page.text("#failure")
        assert not page.complaints
        page.close()
        up.stop()
