"""A program that uses something unsimulated runs as real processes, where a slow machine gives no verdict."""

import json
import signal
import subprocess
import sys
import time

import pytest

from course import check
from course.rules import promises, saving, schedules, voting
from course.runners import real_time
from course.runners.runner import Runner
from tests.course.programs import changed, program
from tests.support.harness import wait
from tests.support.processes import REPOSITORY, ps

UNSIMULATED = ("        self.load()\n", "        self.load()\n        os.pipe()\n")
VOTES_TWICE = (' and self.vote in (None, request["candidate"])', "")
PATIENT = ("ELECTION_TIMEOUT_S = 1.0", "ELECTION_TIMEOUT_S = 1000.0")


@pytest.mark.release
def test_an_unsupported_call_falls_back_to_real_processes_with_an_explanation(tmp_path, capsys):
    copy = changed(program("3.2"), [UNSIMULATED], tmp_path)
    scenarios = [
        saving.remembers_its_vote,
        schedules.survives_random_crashes,
        voting.ignores_late_votes,
        promises.keeps_data,
    ]
    assert check.check(copy, "3.2", {"": scenarios}).failure is None
    said = capsys.readouterr().out
    assert said.startswith("The program uses os.pipe (line ") and said.count("  Skipped: Raft's guarantees") == 1


@pytest.mark.slow
def test_a_program_that_fails_to_start_in_the_simulator_falls_back_to_real_processes(tmp_path):
    change = ('    print(f"{name:8}', '    os.fstat(listener.fileno())\n    print(f"{name:8}')
    runner = Runner(changed(program("3.2"), [change, PATIENT], tmp_path), "3.2")
    assert runner.run(voting.votes_once) is None and runner.unsimulated.startswith(
        "an unidentified feature at startup (n3, at line"
    )


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("keeps_up", "code", "wrong"), [(True, 1, "n3 voted for both"), (False, 3, "The machine was too")]
)
def test_a_failure_counts_only_if_the_machine_has_kept_up(tmp_path, monkeypatch, capsys, keeps_up, code, wrong):
    monkeypatch.setattr(real_time.Pace, "has_kept_up", lambda pace: keeps_up)
    copy = changed(program("3.2"), [UNSIMULATED, VOTES_TWICE, PATIENT], tmp_path)
    assert check.main(["raft", copy, "--only", "votes_once", "--json"]) == code
    report = json.loads(capsys.readouterr().out)
    [result] = report["scenarios"]
    assert (result["passed"], result["judged"]) == (False, keeps_up) and result["wrong"].startswith(wrong)
    assert report["unsimulated"].startswith("os.pipe")


def test_the_checker_detects_that_its_process_was_suspended():
    code = (
        "from course.runners.real_time import Pace\nwith Pace() as pace: input('ready\\n')\nprint(pace.has_kept_up())"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", code], cwd=REPOSITORY, text=True, **pipes) as process:
        process.stdout.readline()
        process.send_signal(signal.SIGSTOP)
        wait(lambda: ps("-p", process.pid, "-o", "stat=").startswith("T"), what="it is stopped")
        time.sleep(2 * real_time.LATE_S_MAX)
        process.send_signal(signal.SIGCONT)
        assert process.communicate("\n", timeout=60)[0] == "False\n"


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize("is_real", [False, True])
def test_a_check_that_is_ended_leaves_no_process(tmp_path, number, is_real):
    copy = changed(program("3.2"), [UNSIMULATED] * is_real, tmp_path)
    command, sign = [sys.executable, "-m", "course.check", "3.2", copy], f"{copy} {'n' if is_real else 'course'}"
    with subprocess.Popen(command, cwd=REPOSITORY, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.readline()
        wait(lambda: sign in ps("-A", "-o", "args="), 60, "a node runs")
        process.send_signal(number)
        assert process.communicate(timeout=60)[1] == b""
    assert process.returncode == (-number if number == signal.SIGKILL else 130)
    wait(lambda: copy not in ps("-A", "-o", "args="), 30, "all processes have ended")
