"""The parts of the check: the judge, the disk, the command line, and the network that a student cuts by hand."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from itertools import permutations
from math import inf
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from course import check
from course.checker import disk
from course.checker.history import Operation, judge
from course.checker.machine import LAUNCH
from course.checker.story import Wrong, show_log
from course.interpreter import python
from course.rules import appending, voting
from course.runners.runner import Runner
from tests.course.play.playing import run_in
from tests.course.programs import changed, program
from tests.support.harness import wait
from tests.support.manual import free_ports
from tests.support.processes import REPOSITORY
from tests.support.proving import examples, few

# --- the judge ------------------------------------------------------------------------------------------------------


@st.composite
def operations(draw: st.DrawFn) -> Operation:
    op, began, value = draw(st.sampled_from(["incr", "get"])), draw(st.integers(0, 5)), draw(st.integers(-1, 3))
    if value == -1:
        return Operation(op, "n1", began)
    return Operation(op, "n1", began, began + draw(st.integers(0, 3)), value)


def has_an_order(history: list[Operation]) -> bool:
    """The definition: some order keeps to the times, and gives each answer. An unanswered write may come last."""

    def fits(order: tuple[Operation, ...]) -> bool:
        count = 0
        for place, operation in enumerate(order):
            count += operation.op == "incr"
            if operation.value not in (None, count) or any(o.ended_s < operation.began_s for o in order[place:]):
                return False
        return True

    return any(map(fits, permutations(history)))


def is_accepted(history: list[Operation], stale_reads: bool = False) -> bool:
    try:
        judge(history, stale_reads)
    except Wrong:
        return False
    return True


@pytest.mark.release
@examples(4000)
@given(st.lists(operations(), max_size=5))
def test_the_linearizability_checker_agrees_with_a_brute_force_search(history: list[Operation]) -> None:
    assert is_accepted(history) == has_an_order(history)


def test_allowing_stale_reads_does_not_allow_reads_from_the_future() -> None:
    write = Operation("incr", "n1", 2, 3, 1)
    stale, early = Operation("get", "n2", 4, 5, 0), Operation("get", "n2", 0, 1, 1)
    assert is_accepted([write, stale], stale_reads=True) and not is_accepted([write, stale])
    assert not is_accepted([write, early], stale_reads=True)
    assert not is_accepted([Operation("incr", "n1", 0, inf), Operation("get", "n2", 1, 2, 10**30)], stale_reads=True)


# --- the disk -------------------------------------------------------------------------------------------------------

PRELUDE = """
import os, sqlite3
def write(name, text, sync=os.fsync, mode="ab"):
    with open(name, mode) as file:
        file.write(text.encode()); file.flush(); sync(file)
def sync_names():
    os.fsync(os.open(".", os.O_RDONLY))
def lazily(file):
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "left"),
    [
        ("write('a', '🚢'); sync_names(); write('a', 'x', lazily)", {"a": "🚢"}),
        ("write('a', 'x')", {}),
        ("write('a', 'x', lazily); sync_names()", {"a": ""}),
        ("write('a', 'x', os.fdatasync); sync_names(); write('a', 'yy', lazily, 'wb')", {"a": ""}),
        ("write('a', 'old'); sync_names(); write('b', 'new'); os.replace('b', 'a')", {"a": "old"}),
        ("write('a', 'old'); sync_names(); write('b', 'new'); os.replace('b', 'a'); sync_names()", {"a": "new"}),
        ("f = os.open('a', os.O_CREAT | os.O_WRONLY | os.O_SYNC); sync_names(); os.fsync(f); os.write(f, b'x')", {"a": "x"}),
        ("write('a', 'x', lazily); os.sync()", {"a": "x"}),
    ],
)  # fmt: skip
def test_a_power_cut_keeps_only_synced_data(tmp_path: Path, code: str, left: dict[str, str]) -> None:
    work = tmp_path / "work"
    work.mkdir()
    simulated = disk.Disk(work, tmp_path / "synced")
    (tmp_path / "program.py").write_text(PRELUDE + code, encoding="utf-8")
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY), "COURSE_SYNCED": str(simulated.synced)}
    subprocess.run([sys.executable, LAUNCH, tmp_path / "program.py"], cwd=work, env=environment, check=True)
    for _ in range(2):  # all that has survived one cut is safe
        simulated.lose_power()
        assert {path.name: path.read_text(encoding="utf-8") for path in work.iterdir()} == left


# --- programs that talk nonsense ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("scenario", "old", "new", "said"),
    few([
        (voting.votes_once, '"granted": granted}', '"granted": 1}', "`granted` should be true or false"),
        (voting.votes_once, 'return {"ok": True, "term": self.term, "granted": granted}', "return [1]", "but is a list"),
        (voting.gives_its_vote, '"log": log}', '"log": 3}', "has no valid `last`"),
        (voting.wins_with_a_majority, '"candidate": self.name,', "", "`candidate` is missing"),
        (voting.wins_with_a_majority, "self.votes = {self.name}", "os._exit(1)", "n3 exited."),
        (appending.sends_heartbeats_and_writes, "self.log[start : start + ENTRIES_MAX]", "[7]", "`entries[0]` should be an object"),
    ]),
)  # fmt: skip
def test_a_malformed_message_produces_a_clear_error(tmp_path: Path, scenario, old: str, new: str, said: str) -> None:
    assert said in Runner(changed(program("3.1"), [(old, new)], tmp_path), "3.1").run(scenario).wrong


@pytest.mark.slow
def test_a_deadlock_is_reported_with_its_line_and_not_as_a_rule_violation(tmp_path: Path) -> None:
    twice = ("self.next = dict.fromkeys(self.others, len(self.log))", "with self.lock: pass")
    copy = changed(program("3.1"), [twice], tmp_path)
    line = Path(copy).read_text(encoding="utf-8").split("with self.lock: pass")[0].count("\n") + 1
    said = str(Runner(copy, "3.1").run(voting.wins_with_a_majority))
    assert "n3 stopped responding" in said and f"`lead` (for n1) is blocked at line {line}, called from" in said
    assert "The rule that was being checked:" in said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "old", "new", "method"),
    [
        (voting.gives_its_vote, 'may_vote = request["term"]', 'may_vote = request["trem"]', "give_vote"),
        (voting.wins_with_a_majority, 'if reply["granted"]', 'if reply["trem"]', "ask_for_vote"),
        (appending.follows, 'self.leader = request["leader"]', 'self.leader = request["trem"]', "append"),
    ],
)
def test_a_typo_is_reported_as_a_crash_with_its_line_and_not_as_a_rule_violation(
    tmp_path: Path, scenario, old: str, new: str, method: str
) -> None:
    copy = changed(program("3.1"), [(old, new)], tmp_path)
    line = Path(copy).read_text(encoding="utf-8").split('"trem"')[0].count("\n") + 1
    said = str(Runner(copy, "3.1").run(scenario))
    assert f"The program crashed:\n\n  n3, at line {line} of mine.py, in {method}\n" in said
    assert "KeyError: 'trem'" in said and "The rule that was being checked:" in said and "Why it matters" not in said


@pytest.mark.slow
def test_storing_data_next_to_the_program_is_reported_as_a_likely_cause(tmp_path: Path) -> None:
    copy = changed(program("3.2"), [('DIRECTORY = "course-data"', "DIRECTORY = os.path.dirname(__file__)")], tmp_path)
    first, second = (Runner(copy, "3.2").run(voting.gives_its_vote) for _ in range(2))
    assert first is None and "n3.log, which all scenarios share" in second.suspects[0]


def test_a_log_is_displayed_as_a_compact_list_of_terms() -> None:
    assert [show_log(terms) for terms in ([], [10, 10, 20], [10] * 1200 + [12])] == ["[]", "[10 10 20]", "[1200×10 12]"]


# --- the commands ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "arguments",
    [[], ["3.1"], ["4.0", "x.py"], ["3.1", "x.py", "voting"], ["raft", "x.py", "extension"], ["raft", "x.py", "voting", "x"]],
)  # fmt: skip
def test_invalid_arguments_print_the_usage_text(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert check.main(arguments) == 2
    assert f"{python()} -m course.check raft mine.py" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--only", "vote"], "There is no scenario 'vote'. The available scenarios are:\n  gives_its_vote\n"),
        (["--seeds", "0"], "--seeds must be at least 1"),
        (["voting", "--seed", "1"], "This check has no random schedules"),
        (["--html", "mine.py"], "--html needs a file name ending in .html"),
        (["--html", "missing/story.html"], "in an existing directory"),
    ],
)
def test_an_invalid_option_exits_2_with_an_explanation(
    options: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert check.main(["raft", str(program("3.2")), *options]) == 2
    assert said in capsys.readouterr().out


OBEYS_OLD_LEADERS = ('if request["term"] < self.term:', 'print("🚢 term", request["term"])\n            if False:')


@pytest.mark.slow
def test_a_failure_saves_annotated_node_output_and_an_html_diagram(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    copy, page = changed(program("3.1"), [OBEYS_OLD_LEADERS], tmp_path), tmp_path / "story.html"
    assert check.main(["raft", copy, "--only", "refuses_an_old_leader", "--html", str(page)]) == 1
    kept = Path(copy).with_name("mine-output") / "refuses_an_old_leader"
    said = capsys.readouterr().out
    assert f"{kept}/\n" in said and said.endswith(f"{python()} -m course.hint appending\n")
    assert re.search(r"\[check\] A partition .*\n🚢 term 20\n", (kept / "n3.txt").read_text(encoding="utf-8"))
    events = run_in(page)["events"]
    request, reply = [event for event in events if event["kind"] == "sent"][-2:]
    assert (request["sender"], request["label"], reply["label"]) == ("n1", "entry 2", "accepted")
    *_, change = (event for event in events if event.get("name") == "n3" and "added" in event)
    assert (change["kept"], change["added"]) == (1, [[10, "entry 2 of term 10"]])


@pytest.mark.release
def test_json_reports_each_scenario_also_after_a_failure(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    copy = changed(program("3.2"), [(' and self.vote in (None, request["candidate"])', "")], tmp_path)
    assert check.main(["raft", copy, "voting", "--json"]) == 1
    report = json.loads(capsys.readouterr().out)
    assert [one["name"] for one in report["scenarios"]] == [one.__name__ for one in check.STAGES["voting"]]
    failed = {one["name"]: one for one in report["scenarios"] if not one["passed"]}
    assert report["total"] - report["passed"] == len(failed) and report["scenarios"][-1]["passed"]
    assert failed["votes_once"]["wrong"] == "n3 voted for both n1 and n2 in term 10."


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["cut", "n3"], "The network isn't running."),
        (["cut", "n1,n6"], "The nodes are n1, n2, n3."),
        (["cut", "n1", "n1"], "two different ones"),
        (["drop", "instal"], "vote, append, install."),
        (["mend"], f"{python()} -m course.network heal"),
        (["run", "nothing.py"], "There is no file nothing.py."),
        (["run", "course/v3_1.py"], "Can't listen at"),
    ],
)
def test_the_network_tool_explains_invalid_usage_without_a_traceback(arguments: list[str], said: str) -> None:
    with socket.socket() as taken:  # bound, but it does not listen
        taken.bind(("127.0.0.1", 0))
        environment = {**os.environ, "FIRST_PORT": str(taken.getsockname()[1])}
        command = [sys.executable, "-m", "course.network", *arguments]
        ran = subprocess.run(command, cwd=REPOSITORY, env=environment, capture_output=True, text=True, timeout=60)
    assert ran.returncode != 0 and said in ran.stdout + ran.stderr and "Traceback" not in ran.stderr


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/syscall").exists(), reason="threads and their calls are found in /proc")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_network_tool_exits_cleanly_when_a_background_thread_gets_the_signal(number: int) -> None:
    environment = {**os.environ, "FIRST_PORT": str(free_ports()[0])}
    command = [sys.executable, "-m", "course.network", "run", "course/v3_1.py"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=REPOSITORY, env=environment, **pipes) as process:
        assert any(line.startswith(b"n3") for line in process.stdout)
        proc = Path(f"/proc/{process.pid}")
        wait(lambda: (proc / "syscall").read_text().split()[1] == "0x0", what="it reads from descriptor 0")
        os.kill(int(os.listdir(proc / "task")[1]), number)  # Linux gives it to this thread, unless that blocks it
        assert process.wait(20) == 0
