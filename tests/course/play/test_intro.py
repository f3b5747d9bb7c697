"""The introduction says only what the programs did, and works as a file, on a phone, and under course.play."""

import json
import re
import shutil
from dataclasses import replace
from itertools import pairwise

import pytest

from course import handout
from course.interpreter import python
from course.intro.build import build
from course.intro.captions import Caption, Message, State
from course.intro.scene import FalseCaption
from course.intro.story import CHAPTERS
from course.player.game import Setup
from course.player.server import INTRO
from course.player.sources import INTRO_TOWNS, Source, intro_sources
from tests.course.play.playing import Player, serving
from tests.course.programs import changed, program
from tests.support.browser import needs_chromium
from tests.support.processes import REPOSITORY

CAPTIONS = [caption for captions in CHAPTERS.values() for caption in captions]
PAGE = INTRO.read_text(encoding="utf-8")
DATA = json.loads(re.search(r'<script id="data".*?>(.*?)</script>', PAGE)[1])

VISIBLE_TEXT = """[...document.querySelectorAll("#picture :is(text, .entry, .legend)")]
  .filter((one) => one.checkVisibility({ visibilityProperty: true }))
  .map((one) => one.innerText ?? one.textContent).join(" ")"""
MISFITS = """[...document.querySelectorAll("#caption span, #picture text, .place .entry, .ending *, button, a")
].filter((one) => {
  const box = one.getBoundingClientRect();
  const frame = one.closest("body > *").getBoundingClientRect();
  return one.checkVisibility({ visibilityProperty: true }) && one.textContent && (
    box.left < 0 || box.right > WIDTH || box.top < frame.top - 1 || box.bottom > Math.min(frame.bottom + 1, HEIGHT)
    || box.height < 11 || (one.matches(".entry") && one.scrollWidth > one.clientWidth));
}).map((one) => one.textContent)"""
TRACK = """(() => {
  let [waiting, time] = [null, performance.now()];
  window.requestAnimationFrame = (callback) => { waiting = callback; };
  document.querySelector("[data-do=next]").click();
  const places = [];
  while (waiting) {
    const callback = waiting;
    waiting = null;
    callback(time += 50);
    places.push(...[...document.querySelectorAll(".message")].map((one) => one.getBoundingClientRect().x));
  }
  return places;
})()"""
"""Presses Next, and follows the messages through frames on a simulated clock."""


def number_of(words):
    [number] = [number for number, one in enumerate(CAPTIONS, 1) if words in f"{one.text} {one.question}"]
    return number


def arrive_at_player(player):
    player.page.wait_navigated("/play")
    player.wait()


@pytest.mark.slow
def test_the_intro_html_is_up_to_date_with_the_course_programs():
    is_current = build(CHAPTERS, intro_sources()) == PAGE
    assert is_current, "Run python3 -m course.intro"
    assert INTRO.stat().st_size < 500_000


@pytest.mark.release
@pytest.mark.parametrize(
    "fact", [State("n1", town="Lima"), Message("n1", "ok", "client", "lost"), Message("n1", "ok", "client n2")]
)
def test_a_false_caption_stops_the_build(fact):
    with pytest.raises(FalseCaption, match=re.escape(str(fact))):
        build({"": [replace(CAPTIONS[1], facts=[fact])]}, intro_sources())


@pytest.mark.release
def test_a_caption_that_cites_a_message_from_an_earlier_step_fails_the_build():
    again = Caption("Again.", [Message("n1", "ok", "client")], scene=CAPTIONS[1].scene)
    with pytest.raises(FalseCaption, match="Again"):
        build({"": [CAPTIONS[1], again]}, intro_sources())


@pytest.mark.release
def test_a_program_that_contradicts_a_caption_stops_the_build(tmp_path):
    wrong = changed(program("3.2"), [("self.patience_s\n", "self.patience_s and self.name != 'n2'\n")], tmp_path)
    with pytest.raises(FalseCaption, match="candidate in term 2"):
        build(CHAPTERS, intro_sources() | {"intro-raft": Source(wrong, Setup(towns=INTRO_TOWNS))})


def test_every_name_and_term_number_in_a_caption_is_backed_by_a_checked_fact():
    for caption in CAPTIONS:
        named = re.findall(rf"\bn\d|term \d|{'|'.join(INTRO_TOWNS)}", caption.text)
        assert [word for word in named if word.replace(" ", "=") not in str(caption.facts)] == [], caption.text


def test_each_question_is_answered_by_the_next_caption():
    pairs = [(one, other) for one, other in pairwise(CAPTIONS) if one.question or other.answer]
    assert len(pairs) == 4 and all(one.question and other.answer in one.choices for one, other in pairs)


def test_the_intro_contains_no_solution_code_and_is_included_in_the_handout():
    assert "self." not in json.dumps(DATA["scenes"]) and "give_vote" not in PAGE
    assert handout.handout()["docs/course/intro.html"] == PAGE


@needs_chromium
@pytest.mark.parametrize(("width", "height"), [(1280, 720), (390, 844), (360, 640)])
@pytest.mark.release
def test_each_caption_fits_the_screen_and_uses_no_jargon_before_defining_it(browser, tmp_path, width, height):
    unexplained = {term for caption in CAPTIONS for term in re.findall(r"\*(?:election )?(.*?)s?\*", caption.text)}
    assert unexplained > {"leader", "term", "log", "committed", "timer"}
    with Player(browser, shutil.copyfile(INTRO, tmp_path / "alone.html").as_uri()) as player:
        player.page.resize(width, height)
        player.page.wait(f"innerWidth === {width}")
        player.page.wait_drawn()
        for caption in CAPTIONS:
            assert caption.text.replace("*", "") in player.text("#caption").replace("\xa0", " ")
            unexplained -= {term for term in unexplained if re.search(rf"{term}s?\*", caption.text)}
            seen = f"{player.text('#caption')} {player.page.run(VISIBLE_TEXT)}"
            assert [term for term in unexplained if re.search(rf"\b{term}", seen, re.IGNORECASE)] == [], seen
            assert all(fact.label in seen for fact in caption.facts if isinstance(fact, Message)), seen
            assert player.page.run(MISFITS.replace("WIDTH", str(width)).replace("HEIGHT", str(height))) == [], seen
            assert player.page.run("document.querySelectorAll('[data-focus]').length") == len(caption.focus.split())
            player.press("ArrowRight")
        assert f"{len(CAPTIONS)} / " in player.text("#buttons") and "Take over" not in player.text()


@needs_chromium
@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("is_handout", [False, True])
def test_the_last_screen_fits_a_phone_and_links_to_the_guide_and_first_chapter(browser, tmp_path, is_handout):
    root = tmp_path / "class" if is_handout else REPOSITORY
    if is_handout:
        assert handout.main([str(root)]) == 0
    with serving(cwd=root) as served:
        for url in (served, (root / "docs/course/intro.html").as_uri()):
            with Player(browser, f"{url}#{len(CAPTIONS)}") as player:
                player.page.resize(360, 640)
                player.page.wait("innerWidth === 360")
                assert player.page.run(MISFITS.replace("WIDTH", "360").replace("HEIGHT", "640")) == []
                word = python() if url == served else "python3"
                assert {f"{word} -m course", f"{word} -m course raft"} < set(player.text(".ending").splitlines())
                player.point_at(".ending [rel=next]")
                player.page.wait_navigated("v1_0.md")
                chapter = (root / "docs/course/v1_0.md").read_text(encoding="utf-8")
                assert player.text().strip() == chapter.replace("python3", word).strip()


@needs_chromium
@pytest.mark.slow
def test_messages_travel_unless_the_reader_prefers_reduced_motion(browser):
    url = f"{INTRO.as_uri()}#{number_of('The client writes Oslo') - 1}"
    with Player(browser, url) as player:
        assert player.page.run(TRACK) == [] and "Oslo" in player.text("#logs")
    with Player(browser, url, prefers_reduced_motion="no-preference") as player:
        places = player.page.run(TRACK)
        assert len(set(places)) > 10 and places == sorted(places) and "Oslo" in player.text("#logs")


@needs_chromium
@pytest.mark.slow
def test_each_key_turns_one_page_even_during_an_animation(browser):
    with Player(browser, f"{INTRO.as_uri()}#nonsense", prefers_reduced_motion="no-preference") as player:
        visited = player.page.run("history.length")
        player.press("ArrowLeft", *["ArrowRight"] * 8)
        player.click("back")
        player.press(" ", "ArrowLeft")
        assert player.page.run("[location.hash, history.length]") == ["#8", visited]
        assert "leader" in player.node("n3")
        player.page.run("location.hash = 2")
        player.page.wait_text("#caption", "Start with one server")


@pytest.mark.slow
@needs_chromium
def test_a_prediction_question_gives_feedback_and_reveals_the_answer(browser):
    with Player(browser, f"{INTRO.as_uri()}#{number_of('Should n1 vote')}") as player:
        for command, reaction in [("next", "No. "), ("guess 0", "No, actually."), ("guess 1", "✓ “No” is right.")]:
            assert "denied" not in player.text("#stage")
            player.click(command)
            assert player.text("#caption").startswith(reaction) and "denied" in player.text("#stage")
            player.click("back")


@needs_chromium
@pytest.mark.release
def test_the_take_over_button_opens_the_player_at_the_current_intro_step(browser):
    with serving("--seed", 7) as url:
        with Player(browser, f"{url}#{number_of('It writes Lima')}") as player:
            before = list(map(player.node, ("n1", "n2", "n3")))
            player.point_at("[data-do=takeOver]")
            arrive_at_player(player)
            assert list(map(player.node, ("n1", "n2", "n3"))) == before and "Lima" in player.text("#logs")
            player.click("move heal")
            player.step_until("n1 truncates its log from entry 5")
        with Player(browser, url) as player:
            player.page.run("location.hash = 'lost-write'")  # as in a bookmark of the player
            arrive_at_player(player)
            assert "Version 2.2" in player.text("#banner")


@needs_chromium
@pytest.mark.slow
def test_the_handout_intro_links_only_to_puzzles_and_programs_that_are_included(browser, tmp_path):
    assert handout.main([str(tmp_path / "class")]) == 0
    with serving(cwd=tmp_path / "class") as url:
        with Player(browser, url) as player:
            assert "Take over" not in player.text()
            player.point_at("#top a")
            arrive_at_player(player)
            assert "two leaders at the same time" in player.text("#banner")
        with Player(browser, f"{url}intro#3") as player:
            player.point_at("[data-do=takeOver]")
            arrive_at_player(player)
            player.at_node("n1", "start", "read")
            player.step_until("not found")
            assert player.node("n2") == "" and player.variable("data") == "{}"
