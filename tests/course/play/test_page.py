"""The page in Chromium, on a projector."""

import re
import shlex
from pathlib import Path

import pytest

from course import check
from tests.course.play.playing import Player, serving
from tests.course.programs import changed, program
from tests.course.races import RACES
from tests.support.browser import needs_chromium
from tests.support.harness import wait

pytestmark = [needs_chromium, pytest.mark.slow]

HOSTILE = '</script><!--<img src=x>🚢 \\ " $script'
RACE = RACES["a gap before the vote is noted"]


@pytest.fixture(scope="module")
def url():
    with serving("3.2") as address:
        yield address


def edit(file, old, new):
    Path(file).write_text(Path(file).read_text(encoding="utf-8").replace(old, new, 1), encoding="utf-8")


def command_of_failure(capsys, *arguments):
    assert check.main(list(map(str, arguments))) == 1
    return shlex.split(re.search(r" -m course\.play (.*)", capsys.readouterr().out)[1])


@pytest.mark.release
def test_stepping_back_keeps_later_moves_until_a_new_move_is_made(browser, url):
    with Player(browser, url) as player:
        player.step_until("n3 has committed")
        assert [player.node("n3"), player.node("n1")] == [
            "n3 ★ leader term 1 voted for itself",
            "n1 follower term 1 voted for n3",
        ]
        assert player.text('[data-log="n1"]').split() == ["n1", "1", "noop", "match", "1", "next", "1"]
        player.at_node("n3", "kill")
        player.click("back")
        assert "leader" in player.node("n3") and "is dead" not in player.text("#details")
        player.click("step")
        assert player.node("n3") == "n3 ✕ dead"
        player.click("back", "move freeze n3")
        player.step_until("n2 is the leader in term 2")
        assert "killed" not in player.text("#story") and "frozen" in player.node("n3")
        story = player.text("#story")
        player.page.call("Page.navigate", url=f"{url}?again")
        player.page.wait("location.search && document.querySelector('.line')?.isConnected")
        assert player.text("#story") == story
        player.click("reset", "undo")
        assert player.text("#story") == story
        player.click("undo", "step")
        assert player.node("n3") == "n3 ✕ dead"


@pytest.mark.release
def test_executed_lines_of_an_else_branch_are_shown_under_the_else(browser, url):
    with Player(browser, url) as player:
        player.at_node("n1", "isolate")
        player.step_until("n3 has committed")
        player.click("move heal")
        player.at_node("n2", "timeout")
        player.step_until("n1 gets “entry 2” from n2 and replies “rejected”")
        player.at_message("rejected, from n1 to n2", "deliver")
        assert re.search(r'if reply\["matches"\]:.*False\s+\d+\s+else:.*\s+\d+\s+self.next', player.text(".code"))


def test_the_player_can_be_operated_by_keyboard_alone(browser, url):
    with Player(browser, url) as player:
        player.press("ArrowRight", "m", "Tab", "Tab", "Enter")
        assert player.node("n1").endswith("voted for n3") and "give_vote" in player.text("#details")
        player.press("2", "Tab", "Tab", "Enter")
        assert "You write Oslo to n2." in player.text("#story")
        player.press("u", "u", "ArrowLeft")
        assert player.node("n3") == "n3 follower term 0 has not voted"


@pytest.mark.release
@pytest.mark.parametrize(("scheme", "ink"), [("light", "rgb(22, 27, 34)"), ("dark", "rgb(238, 242, 247)")])
def test_five_nodes_fit_and_each_message_can_be_clicked(browser, url, scheme, ink):
    with Player(browser, url, prefers_color_scheme=scheme) as player:
        player.choose("nodes", 5)
        player.at_node("n1", "timeout")
        player.at_node("n2", "timeout")
        for number in (2, 3, 4, 5):
            player.at_message(f"vote?, from n1 to n{number}", "hold")
        player.step_until("n2 is the leader")
        size = "[document.documentElement.scrollWidth, document.documentElement.scrollHeight]"
        assert player.page.run(size) == [1280, 720]
        assert player.page.run("getComputedStyle(document.querySelector('.client text')).fill") == ink


def test_a_paused_page_asks_for_no_frame_and_sends_no_request(browser, url):
    counting = """window.calls = 0;
    for (const name of ["requestAnimationFrame", "fetch", "setInterval"]) {
      const real = window[name];
      window[name] = (...all) => { calls += 1; return real(...all); };
    }"""
    with Player(browser, url, first=counting, prefers_reduced_motion="no-preference") as player:
        player.click("step")
        player.point_at('[data-do="play"]')
        player.page.wait_text("#story", "n1 gets", timeout_s=60)
        player.click("play")
        calls, clock = player.page.run("calls"), player.text("#clock")
        player.page.wait_drawn()  # which asks for two
        assert (player.page.run("calls"), player.text("#clock")) == (calls + 2, clock)
        assert player.page.run("document.getAnimations().length") == 0


def test_a_saved_run_works_offline_and_escapes_html_in_program_output(browser, tmp_path):
    changes = [
        ("may_vote = ", f"print({HOSTILE!r})\n            may_vote = "),
        ('"op": "vote",', '"op": "vote", "<b>": 10**30 + 1,'),
    ]
    with serving(changed(program("3.2"), changes, tmp_path)) as url, Player(browser, url) as player:
        player.step_until("n3 is the leader")
        player.click("save")
        wait((browser.downloads / "run.html").exists)
    with Player(browser, (browser.downloads / "run.html").as_uri()) as player:
        player.click("step")
        player.at_message("vote?, from n3 to n1")
        assert str(10**30 + 1) in player.text("#details") and "Drop" not in player.text()
        player.click("step")
        assert player.text("samp") == HOSTILE and player.page.run("document.images.length") == 0
        assert player.text(".code").count("os.fsync") == 2  # the term, and then the vote
        player.click("close", "enlarge")
        assert "voted for n3" in player.text("#diagram")


@pytest.mark.release
def test_moves_are_preserved_across_a_reload_with_a_syntax_error(browser, tmp_path):
    copy = changed(program("3.2"), [], tmp_path)
    with serving(copy) as url, Player(browser, url) as player:
        player.click("step")
        player.at_message("vote?, from n3 to n1", "drop")
        player.at_node("n2", "kill")
        edit(copy, "ELECTION_TIMEOUT_S = 1.0", "ELECTION_TIMEOUT_S = = 2.0")
        player.click("reload")
        assert "line 31 of mine.py" in player.text("#banner") and "SyntaxError" in player.text("#details")
        edit(copy, "= = ", "= ")
        player.click("reload")
        assert player.node("n2") == "n2 ✕ dead" and "there is no such message from n3 to n1" in player.text("#story")


def test_a_race_can_be_triggered_manually_by_pausing_a_thread(browser, tmp_path):
    with serving(changed(program("3.2"), RACE, tmp_path)) as url, Player(browser, url) as player:
        player.at_node("n1", "timeout")
        player.at_node("n3", "timeout")
        player.at_message("vote?, from n1 to n2", "deliver")
        rows = "[...document.querySelectorAll('.code tr')]"
        player.click(
            player.page.run(
                f"{rows}.findLast((row) => /with self.lock/.test(row.innerText)).querySelector('button').dataset.do"
            )
        )
        assert "paused: line" in player.node("n2")
        player.step_until("n2 voted for both n3 and n1 in term 1.")
        player.click("show verdict")
        assert "A node votes for at most one candidate per term" in player.text("#details")


@pytest.mark.release
def test_a_race_found_by_the_checker_opens_in_the_player_and_reruns_after_each_edit(browser, tmp_path, capsys):
    (tmp_path / "it's 🚢").mkdir()
    copy = changed(program("3.2"), RACE, tmp_path / "it's 🚢")
    arguments = command_of_failure(capsys, "raft", copy, "--only", "survives_random_schedules")
    with serving(*arguments) as url, Player(browser, url) as player:
        banner = player.text("#banner")
        assert re.search("fails in 1 step: n. voted for both", banner) and "paused without a lock" in player.text(
            ".code"
        )
        edit(copy, "may_vote = ", "print('vote:', self.vote)\n            may_vote = ")
        player.click("reload")
        assert player.text("#banner") == banner and player.text("samp") == "vote: None"
        assert "→ may_vote = True" in player.text(".code")
        no_cure = RACE[0][1].replace("self.lock", "self.changed")
        edit(copy, RACE[0][1], no_cure)
        player.click("reload")
        assert player.text("#banner") == banner
        edit(copy, no_cure, RACE[0][0])
        player.click("reload")
        assert "No rule was broken" in player.text("#banner")


@pytest.mark.release
def test_a_failed_scenario_looks_the_same_in_the_saved_html_and_on_the_server(browser, tmp_path, capsys):
    change, file = ('if request["term"] < self.term:', "if False:"), tmp_path / "story.html"
    copy = changed(program("3.2"), [change], tmp_path)
    with serving(*command_of_failure(capsys, "raft", copy, "--only", "refuses_an_old_leader", "--html", file)) as url:
        for address in (file.as_uri(), url):
            with Player(browser, address) as player:
                assert "This run fails" in player.text("#banner") and "20" in player.text(
                    '[data-log="n3"] td:nth-of-type(2)'
                )
                player.click("step")
                assert "if False:" in player.text(".code") and "20" not in player.text('[data-log="n3"]')
                assert "→ self.leader = " in player.text(".code")
        edit(copy, *change[::-1])
        with Player(browser, url) as player:
            player.press("End")
            assert "This rule holds" in player.text("#banner")


@pytest.mark.release
def test_a_crash_message_is_html_escaped_in_the_checker_report(browser, tmp_path):
    copy = changed(
        program("3.1"), [("may_vote = ", f"raise ValueError({HOSTILE!r})\n            may_vote = ")], tmp_path
    )
    assert check.main(["3.1", copy, "--only", "votes_once", "--html", str(tmp_path / "story.html")]) == 1
    with Player(browser, (tmp_path / "story.html").as_uri()) as player:
        player.click("show verdict")
        assert f"ValueError: {HOSTILE}" in player.text("#details")


@pytest.mark.parametrize("more", ["", "; subprocess.run('true')"], ids=["simulated", "real"])
def test_the_timeline_includes_output_printed_before_a_node_starts_listening(browser, tmp_path, more):
    line = f"print('early'); sys.stderr.buffer.write(b'\\xff\\n'); sys.stderr.flush(){more}; self.load()"
    copy, page = changed(program("3.2"), [("self.load()", line)], tmp_path), tmp_path / "story.html"
    assert check.main(["raft", copy, "--only", "votes_once", "--html", str(page)]) == 0
    with Player(browser, page.as_uri()) as player:
        while "n3 prints: early" not in player.text("#story"):
            player.click("step")  # which fails at the end of the run
        assert "\ufffd" in player.text("#story") and " pid " not in player.text("#story")
