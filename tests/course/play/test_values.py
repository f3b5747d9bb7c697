"""The values of a program's variables on the page, in Chromium."""

from pathlib import Path

import pytest

from course import check
from tests.course.play.playing import Player, serving
from tests.course.programs import VARIANTS, changed, program
from tests.support.browser import needs_chromium
from tests.support.harness import wait

pytestmark = [needs_chromium, pytest.mark.slow]

MAIN = 'if __name__ == "__main__":'
AWKWARD = Path(__file__).with_name("awkward.txt").read_text(encoding="utf-8")


def page_of_failure(directory, version, scenario, change):
    copy, page = changed(program(version), [change], directory), directory / "story.html"
    assert check.main([version, copy, "--only", scenario, "--html", str(page)]) == 1
    return page.as_uri()


def test_a_wrong_median_is_traced_back_to_its_inputs(browser, tmp_path):
    lines = "lengths.sort()\n        n = lengths[len(lengths) // 2]\n        length = n"
    change = "length = sorted(lengths)[-self.majority()]", lines
    with Player(browser, page_of_failure(tmp_path, "3.5", "commits_with_most_members", change)) as player:
        player.press("End", "3")
        clock = player.text("#clock")
        assert "not a member" in player.node("n5") and "not a member" not in player.node("n4")
        player.at_variable("committed")
        assert "self.committed = 4 was 3" in player.text(".marked") and player.text("#clock") != clock
        player.press("Tab", "Enter", "Tab", "Enter")
        assert "n = lengths[len(lengths) // 2]lengths: [0, 3, 4, 4]→ n = 4" in player.text(".marked")
        player.click_on("self.match: ")
        assert "self.match['n1'] = 4 was 3" in player.text(".marked")
        player.press(*"rrrr")
        assert player.text("#clock") == clock and player.page.run("document.activeElement.textContent") == "4"


@pytest.mark.release
def test_a_snapshot_that_aliases_the_live_data_is_flagged(browser, tmp_path):
    change = 'dict(snapshot["data"])', 'snapshot["data"]'
    with Player(browser, page_of_failure(tmp_path, "3.4", "sends_the_state_at_the_base", change)) as player:
        player.press("End", "3")
        assert "n3 installs n1's snapshot up to entry 2." in player.text("#story")
        assert "snapshot 1–2" in player.node("n3") and "snapshot from n1" in player.text('[data-log="n3"]')
        player.at_variable("snapshot")
        assert "also self.snapshot['data']['visits'] = 3 was 2" in player.text(".marked")
        player.click("return")
        player.click_on("same object as snapshot['data']")
        assert 'self.data = snapshot["data"]' in player.text(".marked")


@pytest.mark.release
def test_a_value_loaded_at_restart_shows_the_last_iteration_of_the_load_loop(browser, tmp_path):
    change = 'record["term"], record["vote"]', 'record["term"], self.vote or record["vote"]'
    with Player(browser, page_of_failure(tmp_path, "3.2", "remembers_its_vote", change)) as player:
        player.press("End", "3")
        player.at_variable("vote")
        assert "in its main thread" in player.text("#details h2")
        assert "record['vote']: 'n2'" in player.text("#details")


@pytest.mark.release
def test_timeline_changes_link_to_variables_and_thread_arguments_link_to_their_origin(browser):
    with serving("3.2") as url, Player(browser, url) as player:
        player.click("step")
        player.point_at("#story .change")
        player.wait()
        assert player.variable("term") == "1 was 0"
        player.at_message("vote?, from n3 to n1")
        player.click_on("Lines that sent it")
        player.point_at(".code tr:first-child .set")  # the argument `request` of the thread's function
        player.wait()
        assert "request = {" in player.text(".marked code")


@pytest.mark.release
def test_variable_values_are_tracked_across_restarts_and_included_in_a_saved_run(browser):
    with serving("3.2") as url, Player(browser, url) as player:
        player.click("step", "node n3")
        assert player.text('.changed[data-name="term"] td') == "1 was 0"
        player.at_variable("term")
        assert "in the thread watch_leader" in player.text("#details h2")
        player.click_on("self.term = 1")
        assert "self.term = 0" in player.text(".marked code")
        player.step_until("n1 has committed")
        player.click("node n1")
        player.at_variable("committed")
        player.click_on("“heartbeat” from n3")
        player.click_on("Lines that sent it")
        assert "n3 ran it" in player.text("#details h2")
        player.at_node("n1", "kill")
        assert "This node is dead" in player.text("#details") and player.variable("committed") == "0"
        player.click("move start n1", "close", "step", "save")
        wait((browser.downloads / "run.html").exists)
    with Player(browser, (browser.downloads / "run.html").as_uri()) as player:
        player.press("End", "1")
        player.at_variable("vote")
        assert 'record["vote"]' in player.text(".marked") and "self.vote = 'n3' was None" in player.text(".marked")


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("file", sorted(VARIANTS.glob("*.py")), ids=lambda file: file.stem)
def test_variables_are_shown_for_every_program_architecture(browser, file):
    with serving(file) as url, Player(browser, url) as player:
        player.step_until("is the leader")
        player.click("node n1")
        player.point_at(".changed .value")
        player.wait()
        assert "→" in player.text(".marked") and "unknown" not in player.text("#details h2")


@pytest.mark.release
def test_a_replay_that_diverges_shows_a_warning_instead_of_wrong_values(browser, tmp_path):
    change = "self.load()", 'self.load(); self.patience_s += hasattr(__builtins__, "__tracer__")'
    copy = changed(program("3.2"), [change, (MAIN, f"import builtins as __builtins__\n{MAIN}")], tmp_path)
    with serving(copy) as url, Player(browser, url) as player:
        player.step_until("n3 is the leader")
        player.click("node n3")
        assert "behaved differently" in player.text("#details") and "leader" in player.node("n3")


@pytest.fixture(scope="module")
def lab(browser, tmp_path_factory):
    """A node with awkward values. It dies if anything calls a method of one of its traps."""
    traps = "node.start()", "node.start(); node.members, node.base = trapped(list), trapped(object)"
    copy = changed(program("3.2"), [(MAIN, AWKWARD + MAIN), traps], tmp_path_factory.mktemp("lab"))
    with serving(copy) as url, Player(browser, url) as player:
        player.click("step", "node n1")
        yield player


@pytest.mark.release
def test_a_dictionary_keeps_its_order(lab):
    lab.press("r")
    assert "{'b': 2, 'a': 1}" in lab.variable("recent") and "{'b': 2, 'a': 3}" in lab.variable("order")


def test_a_long_list_shows_its_changed_part(lab):
    lab.press("r")
    assert "latest: [500]['term'] = 9" in lab.variable("entries")
    lab.at_variable("long", "th button")
    assert lab.variable("long[54321]") == "5 was 0"
    lab.at_variable("long", "th button")


@pytest.mark.parametrize(
    ("name", "line", "shown"),
    [
        ("ROUNDS", "ROUNDS = 7", "→ ROUNDS = 7"),
        ("flag", "self.flag = True", "True was 1"),
        ("real", "self.real = 1.0", "1.0 was 1"),
        ("long", "self.long[54321]", "self.long[54321] = 5 was 0"),
        ("entries", 'entry["term"] = 9', "self.entries[500]['term'] = 9 was 1"),
        ("text", '"b"', "→ self.text = 'aaa"),
        ("acks", "add", "self.acks[4] = {'n2'}"),
        ("table", "del ", "self.table['x'] is removed"),
        ("recent", "move_to_end", "self.recent['a'] = 1"),
        ("buffer", "extend", "b'az' was b'a'"),
        ("heap", "heappush", "self.heap[0] = 3"),
        ("mail", "put", "self.mail.queue[0] = 'hi'"),
        ("added", "add(1)", "self.added[0] = 1"),
        ("grown", "+= [1]", "self.grown[0] = 1"),
        ("counts", "number * 2", "number: 49→ self.counts[49] = 98"),
        ("total", "setattr", "total: 4→ self.total = 4"),
        ("closed", "Handle.closed", "self.closed = 1"),
        ("jobs", "pop()", "self.jobs[1] is removed"),
        ("late", "time.sleep", "self.late = 2 was 1"),
        ("peer", "match = 4", "self.peer.match = 4 was 0"),
        ("traps", "trapped", "[Trap(), Trap{'a': 1}, Trap[2], 3, 's']"),
        ("odd", "10**5000", "nan, '\\ud800</script><img src=x>', Role.LEADER"),
        ("numbers", "alarm()", "<generator>"),
        ("cycle", "+=", "[[…], […]]"),
        ("deep", "[self.deep]", "[[[[…]]]]"),
    ],
)
def test_a_value_leads_to_the_line_that_changed_it(lab, name, line, shown):
    lab.press("r")
    lab.at_variable(name)
    assert line in lab.text(".marked code") and shown in lab.text(".marked .values")


def test_a_timed_out_wait_shows_the_last_values_of_its_condition(browser, tmp_path):
    page = page_of_failure(tmp_path, "3.2", "commits_with_a_majority", (">= index, W", "> index, W"))
    with Player(browser, page) as player:
        player.press("End", "3")
        player.click_on("lead_write timed out")
        assert "len(self.replies) was 3, index was 3" in player.text(".threads")
        request = player.page.run("session.run.messages.findLast((one) => one.sender === 'client').id")
        player.point_at(f'#story [data-do="message {request}"]')
        player.wait()
        assert "len(self.replies) was 3, index was 3" in player.text(".check")
        assert "after waiting since" in player.text(".check")
        assert "n3 switches to the thread replicate (for n1)" in player.text(".code")


def test_a_puzzle_shows_its_diagram_and_hides_variables_until_they_are_opened(browser):
    with serving("two-leaders") as url, Player(browser, url) as player:
        player.click("node n1")
        assert player.page.run("byId('diagram').clientWidth") and "NAMES" not in player.text("#details")
        player.click_on("Threads and variables")
        assert "NAMES" in player.text("#details") and "PROCESSES" not in player.text("#details")
