"""A student debugs with `print`, `breakpoint()`, a log file, or an editor's debugger."""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pexpect
import pytest

from course import check
from course.simulation import watchdog
from tests.course.programs import changed, program
from tests.support.harness import wait
from tests.support.missing_packages import needs
from tests.support.processes import REPOSITORY, ps

VOTE = "            may_vote = "
VOTES_TWICE = (' and self.vote in (None, request["candidate"])', "")
PROMPT = r"\(Pdb (n\d) at ([\d.]+) s\) "


def with_line(line, tmp_path, *more):
    """Version 3.2 with one more line in `give_vote`."""
    return changed(program("3.2"), [(VOTE, f"            {line}\n{VOTE}"), *more], tmp_path)


def run(*arguments, typed="", python=(), **variables):
    command = [sys.executable, *python, "-m", "course.check", "raft", *arguments]
    options = {"cwd": REPOSITORY, "env": os.environ | variables, "timeout": 300}
    return subprocess.run(command, input=typed, capture_output=True, text=True, **options)


def in_terminal(*arguments):
    options = {"cwd": REPOSITORY, "env": os.environ | {"TERM": "xterm"}, "encoding": "utf-8", "timeout": 120}
    return pexpect.spawn(sys.executable, ["-m", "course.check", "raft", *arguments], **options)


def end_of(terminal):
    return terminal.read(), terminal.wait()


@pytest.mark.slow
def test_pdb_opens_in_a_terminal_and_simulated_time_is_paused(tmp_path):
    with in_terminal(with_line("breakpoint()", tmp_path, VOTES_TWICE), "--only", "votes_once") as terminal:
        moments = set()

        def ask(command):
            terminal.sendline(command)
            terminal.expect(PROMPT)
            moments.add(terminal.match.groups())
            return terminal.before

        terminal.expect(PROMPT)
        assert "[check] n3 started." in terminal.before and "give_vote()" in terminal.before
        assert "('n1', 10, '🚢🚢')" in ask('p request["candidate"], self.status()["term"], "🚢" * 2')
        time.sleep(1.5 * watchdog.BLOCKED_LOOKS * watchdog.LOOK_S)  # longer than an election timeout, too
        assert "NameError" in ask("p typo")
        steps = "".join(ask("s") for _ in range(4)) + ask("where")
        assert "term_before()" in steps and "talk()" in steps and "simulation" not in steps
        assert len(moments) == 1
        assert "n3 granted its vote" in ask("c") and "'n2'" in ask('p request["candidate"]')
        terminal.sendline("q")
        said, code = end_of(terminal)
    assert code == 1 and "n3 voted for both n1 and n2" in said and "crashed" not in said


@pytest.mark.slow
def test_ctrl_c_at_the_prompt_leaves_no_process(tmp_path):
    copy = with_line("breakpoint()", tmp_path)
    with in_terminal(copy, "--only", "votes_once") as terminal:
        terminal.expect(PROMPT)
        wait(lambda: ps("-p", terminal.pid, "-o", "stat=").startswith("S"), what="it reads the terminal")
        terminal.sendintr()
        said, code = end_of(terminal)
    assert code == 130 and "Traceback" not in said
    wait(lambda: copy not in ps("-A", "-o", "args="), 30, "all processes have ended")


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("line", ["breakpoint()", "import pdb; pdb.set_trace()"])
@pytest.mark.parametrize("typed", ["", "!self.term = 99\n" + "c\n" * 20])
def test_pdb_commands_do_not_change_the_verdict(tmp_path, line, typed):
    ran = run(with_line(line, tmp_path), "--only", "votes_once", typed=typed)
    assert (ran.returncode, ran.stderr) == (0, "") and re.search(PROMPT, ran.stdout)


@pytest.mark.release
def test_pdb_stops_in_the_same_minimized_schedule_that_the_report_shows(tmp_path):
    plain, stopping = (
        run(with_line(line, tmp_path, VOTES_TWICE), "--only", "survives_random_schedules", typed="c\n" * 500).stdout
        for line in ("", "if self.term > 0: breakpoint()")
    )
    story = plain[plain.index("This happened:") : plain.index("The output of")]
    assert story in stopping
    name, moment = re.findall(PROMPT, stopping)[-1]
    assert f"{name} voted for both" in story and f"{moment} s, its reply" in story


@pytest.mark.release
def test_pdb_opens_before_an_endless_computation(tmp_path):
    ran = run(with_line("breakpoint()\n            sum(iter(int, 1))", tmp_path), "--only", "votes_once")
    assert ran.returncode == 3 and re.search(PROMPT, ran.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(("line", "is_said"), [("if self.term < 0: breakpoint()", True), ("# breakpoint()", False)])
def test_a_breakpoint_that_is_not_reached_is_mentioned(tmp_path, capsys, line, is_said):
    assert check.main(["raft", with_line(line, tmp_path), "--only", "votes_once"]) == 0
    assert ("did not reach" in capsys.readouterr().out) == is_said


@pytest.mark.release
def test_other_runs_skip_a_breakpoint_and_say_so_once(tmp_path):
    copy = with_line("breakpoint()", tmp_path)
    with in_terminal(copy, "voting") as terminal:
        said, code = end_of(terminal)
    assert code == 0 and said.count("breakpoint()") == 1 and f"{copy} --only gives_its_vote" in said
    with in_terminal(copy, "--only", "votes_once", "--json") as terminal:
        said, code = end_of(terminal)
    assert code == 0 and said.count("breakpoint()") == 1
    assert json.loads(run(copy, "--only", "votes_once", "--json").stdout)["passed"] == 1
    assert "breakpoint" not in run(copy, "--only", "votes_once", PYTHONBREAKPOINT="0").stdout.replace(str(tmp_path), "")


@pytest.mark.slow
def test_real_processes_skip_a_breakpoint(tmp_path):
    patient = ("ELECTION_TIMEOUT_S = 1.0", "ELECTION_TIMEOUT_S = 1000.0")
    ran = run(
        with_line("os.pipe(); breakpoint(); import pdb; pdb.set_trace()", tmp_path, patient), "--only", "votes_once"
    )
    assert ran.returncode == 0 and "can't stop time for real processes" in ran.stdout


@pytest.mark.release
def test_only_a_terminal_shows_progress():
    arguments = (str(program("3.2")), "committing", "--seeds", "2")
    with in_terminal(*arguments) as terminal:
        said, _ = end_of(terminal)
    assert "Checking: 1 of " in said and "1 of 2 random schedules" in said
    on_screen = [line.rpartition("\r\x1b[K")[2] for line in said.split("\r\n")]
    assert on_screen == run(*arguments).stdout.split("\n") and len(on_screen) == 6


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@needs("debugpy")
@pytest.mark.parametrize(("changes", "code"), [([], 0), ([VOTES_TWICE], 1)])
def test_the_verdict_is_right_under_debugpy(tmp_path, changes, code):
    debugpy = ["-m", "debugpy", "--listen", "127.0.0.1:0"]
    ran = run(changed(program("3.2"), changes, tmp_path), "--only", "votes_once", python=debugpy)
    assert ran.returncode == code and "Traceback" not in ran.stdout + ran.stderr
    assert "put breakpoint() there" in ran.stderr


@pytest.mark.parametrize("arguments", [["--only", "votes_once"], pytest.param(["voting"], marks=pytest.mark.slow)])
def test_a_print_is_shown_with_the_name_of_its_node(tmp_path, capsys, arguments):
    assert check.main(["raft", with_line("print('\"🚢\\\\', self.term)", tmp_path), *arguments]) == 0
    assert '\n  n3: "🚢\\ 10\n' in capsys.readouterr().out


@pytest.mark.release
def test_a_passing_run_hides_node_output_about_injected_disk_errors(tmp_path, capsys):
    assert check.main(["raft", changed(program("3.2"), [], tmp_path), "--seeds", "1"]) == 0
    output = capsys.readouterr().out
    assert " passed\n\nCongratulations" in output and output.endswith(" 8051\n\nAll of this holds.\n")


LOGGING = "import logging; logging.basicConfig(filename='debug.log'); logging.warning('🚢 %s', request)"
UNFLUSHED = "self.trace = open('debug.log', 'a', encoding='utf-8'); self.trace.write('🚢')"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "arguments"),
    [
        (LOGGING, ["voting"]),
        (LOGGING, ["--only", "survives_random_crashes", "--seed", "1"]),
        (UNFLUSHED, ["--only", "gives_its_vote"]),
    ],
)
def test_a_log_file_is_kept(tmp_path, capsys, line, arguments):
    assert check.main(["raft", with_line(line, tmp_path), *arguments]) == 0
    kept = Path(re.search("The files that the program wrote are in (.*)", capsys.readouterr().out)[1])
    assert any("🚢" in path.read_text(encoding="utf-8") for path in kept.rglob("debug.log*"))


@pytest.mark.slow
def test_a_log_file_outlives_a_power_cut(tmp_path):
    assert check.main(["raft", with_line(LOGGING, tmp_path), "--only", "remembers_its_vote"]) == 0
    [kept] = tmp_path.rglob("debug.log.before-power-cut-1")
    assert "'candidate': 'n1'" in kept.read_text(encoding="utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["saves_nothing_again", "frees_the_disk"])
def test_a_log_file_does_not_count_as_data(tmp_path, name):
    load, answer = "        self.load()\n", '    def answer(self, request):\n        """Handle a request'
    log = "        with open('debug.log', 'a') as log: print({}, file=log)\n"
    changes = [
        (load, load + log.format("'x' * 9999 * bool(self.term)")),
        (answer, answer.replace("\n", "\n" + log.format("request"))),
    ]
    assert check.main(["raft", changed(program("3.4"), changes, tmp_path), "--only", name]) == 0


@pytest.mark.slow
def test_a_debug_log_outside_the_data_directory_is_not_blamed_for_a_failure(tmp_path, capsys):
    copy = with_line(LOGGING.replace("'debug.log'", repr(str(tmp_path / "debug.log"))), tmp_path, VOTES_TWICE)
    assert check.main(["raft", copy, "--only", "votes_once"]) == 1
    assert "The rule that was broken:" in capsys.readouterr().out and (tmp_path / "debug.log").stat().st_size


@pytest.mark.slow
def test_only_the_end_of_a_huge_file_is_kept(tmp_path):
    copy = with_line("with open('debug.log', 'w') as log: log.write('x' * 5_000_000 + 'end')", tmp_path)
    assert check.main(["raft", copy, "--only", "gives_its_vote"]) == 0
    [kept] = tmp_path.rglob("debug.log*")
    assert (kept.name, kept.stat().st_size, kept.read_text()[-4:]) == ("debug.log.tail", 4_000_000, "xend")
