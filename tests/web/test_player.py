"""The player: every part of the page shows the row at its head, also in a saved recording."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.browser import Browser, Page, needs_chromium
from tests.support.harness import wait
from tests.web.picture import LAPTOP, PHONE, assert_headline_fits_columns, labels, logs
from tests.web.simulated_page import SimulatedPage, simulated_page

pytestmark = needs_chromium

SECRET = '<img src=x onerror=alert(1)>"\\🦉'


@pytest.fixture(scope="module")
def recorded(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimulatedPage]:
    """A page that has seen a write, and then the leader's death."""
    with simulated_page(browser, tmp_path_factory.mktemp("page"), 1) as simulated:
        for field in ("key", "value"):
            simulated.page.type(f"#write [name={field}]", SECRET)
        simulated.press("#write button")
        simulated.page.click(f"#members li:nth-child({simulated.sim.leader[1:]}) button")
        simulated.press("#member [value=kill]")
        yield simulated


def rows(page: Page) -> Iterator[int]:
    """Go through the recording with the slider."""
    for row in range(int(page.run("document.querySelector('#scrub').max")) + 1):
        page.type("#scrub", str(row))
        page.run("new Promise(requestAnimationFrame)")
        yield row


def history(page: Page) -> list[dict[str, dict[int, str]]]:
    """The logs in each row."""
    return [logs(page) for _ in rows(page)]


@pytest.mark.release
def test_every_playback_position_has_a_matching_headline_and_no_overlapping_labels(recorded: SimulatedPage) -> None:
    page = recorded.page
    page.resize(*PHONE)
    for _ in rows(page):
        labels(page)
        assert_headline_fits_columns(page)
    assert page.run("document.documentElement.scrollWidth") == PHONE[0]
    page.resize(*LAPTOP)


@pytest.mark.release
def test_logs_match_the_playback_position_both_live_and_in_a_saved_recording(
    browser: Browser, recorded: SimulatedPage
) -> None:
    seen = history(recorded.page)
    for name in seen[0]:
        index = max(seen[0][name]) + 1
        stages = [log[name][index].split(", ", 1)[1] for log in seen if index in log[name]]
        order = ["unsaved, uncommitted", "saved, uncommitted", "saved, committed", "saved, applied"]
        assert list(dict.fromkeys(stages)) == [f"a write, {stage}" for stage in order]

    recorded.page.click("#save")
    file = wait(lambda: list(browser.downloads.glob("*.html")), what="the file")[0]
    assert "onerror" not in file.read_text(encoding="utf-8")
    offline = browser.open(f"file://{file}")
    offline.wait_text("#pause", "Replay")
    assert history(offline) == seen
    assert not offline.complaints
    offline.close()


@pytest.mark.slow
def test_the_arrow_keys_step_and_the_space_bar_replays(recorded: SimulatedPage) -> None:
    page = recorded.page
    page.run("document.activeElement.blur()")
    page.type("#scrub", "5")
    for key, row in [("ArrowLeft", 4), ("ArrowRight", 5), ("ArrowRight", 6)]:
        page.wait_drawn()
        page.press(key)
        page.wait(f"document.querySelector('#scrub').value === '{row}'")
    assert page.text("#facts").startswith("Playback at ")
    page.press(" ")
    page.wait("document.querySelector('#scrub').value > 6")


@pytest.mark.slow
def test_a_new_leaders_first_entry_is_not_called_a_write(recorded: SimulatedPage) -> None:
    page = recorded.page
    page.click("#now")
    page.wait_text("#moment", "live")
    index = recorded.sim.raft(recorded.sim.leader).log.last_index
    assert f"no-op {index}" in labels(page)
    assert f"write {index}" not in page.text("#diagram")
    assert f"appends revision {index} to its log (a new leader's no-op)" in page.text("#story")


@pytest.mark.slow
def test_the_keyboard_sets_the_speed_of_a_replay(recorded: SimulatedPage) -> None:
    page = recorded.page
    second = """Promise.all([import('/web/player.js'), import('/web/recording.js')]).then(([{ Player }, { Recording }]) => {
        const player = new Player(Object.assign(new Recording(), { rows: Array(100) }), false);
        [player.scene, player.head] = [{ first: 0, last: 99 }, 0];
        player.advance(1);
        return player.head;
    })"""
    assert page.run(second) == 3
    page.run("document.querySelector('#speed').focus()")
    page.press("4")
    assert page.run(second) == 12


@pytest.mark.release
def test_writes_omitted_from_the_diagram_are_counted_and_not_labeled_as_heartbeats(
    browser: Browser, tmp_path: Path
) -> None:
    with simulated_page(browser, tmp_path, 1, prefers_reduced_motion="reduce") as simulated:
        page, sim = simulated.page, simulated.sim
        page.resize(1200, 8000)
        page.run("document.querySelector('#diagram').style.height = '7000px'")
        revs = set()
        for _ in range(200):
            revs.add(sim.put(sim.leader)["rev"])
            sim.run(0.01)
        simulated.run(6.0)
        texts = page.run("[...document.querySelectorAll('#diagram text')].map((one) => one.textContent)")
        drawn = [at for at, text in enumerate(texts) if text.startswith("appends write")]
        skipped = re.findall(r"(\d+) revisions? not shown", json.dumps(texts))
        assert skipped and sum(map(int, skipped)) + len(drawn) == len(revs)
        assert "heartbeats" not in str(texts[drawn[0] : drawn[-1]])


@pytest.mark.slow
def test_animation_frames_are_requested_only_while_something_visible_is_moving(
    browser: Browser, tmp_path: Path
) -> None:
    with simulated_page(browser, tmp_path, 1) as simulated:
        page, sim = simulated.page, simulated.sim
        page.run("""const request = requestAnimationFrame;
            requestAnimationFrame = (draw) => (drawn += new Error().stack.includes("main.js"), request(draw));
            window.drawn = 0""")

        def frames_for(writes: int) -> int:
            page.wait_drawn()
            page.run("drawn = 0")
            for _ in range(writes):
                sim.put(sim.leader)
            simulated.run(3.0)
            return int(page.run("drawn"))

        page.click("#now")
        assert frames_for(0) == 0
        assert frames_for(1) > 0
        page.run("Object.defineProperty(document, 'hidden', {value: true, configurable: true}), 0")
        assert frames_for(1) == 0
        page.run("delete document.hidden, location.hash = 'health'")
        page.wait("live.hidden")
        assert frames_for(1) == 0


@pytest.mark.slow
def test_a_busy_cluster_shows_replication_lag_only_when_a_follower_is_really_behind(
    browser: Browser, tmp_path: Path
) -> None:
    with simulated_page(browser, tmp_path, 1, prefers_reduced_motion="reduce") as simulated:
        page, sim = simulated.page, simulated.sim

        def facts_under_load() -> str:
            for n in range(30):
                sim.clock.after(
                    n / 100, None, lambda: sim.cluster.ask({"op": "put", "key": "k", "value": 1}, sim.leader)
                )
            simulated.run(0.3)
            return page.text("#facts")

        assert all("No replication lag" in facts for facts in [facts_under_load() for _ in range(10)][2:])
        slow = sim.followers[0]
        sim.node(slow).engine.replica._apply = lambda batch, now: None
        assert re.search(rf"{slow} is [\d,]+ revisions? behind", [facts_under_load() for _ in range(5)][-1])
