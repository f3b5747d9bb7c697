"""A real cluster shows what each node prints, with the node's name."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from course import split
from course.checker.processes import call
from tests.course.programs import changed, program
from tests.support.harness import wait
from tests.support.manual import free_ports
from tests.support.processes import REPOSITORY

READ = '        """Look up a key in this node\'s own copy of the data, which may be stale."""\n'
START = "        node.start()\n"
WAYS = pytest.mark.parametrize("way", [[], ["-m", "course.network", "run"]], ids=["launch", "network"])


class Terminal:
    def __init__(self, process, log, first_port):
        self.process, self._log, self._first_port = process, log, first_port

    def text(self):
        return self._log.read_text(encoding="utf-8")

    def expect(self, pattern, count=1):
        return wait(lambda: re.findall(f"(?m)^{pattern}\n", self.text())[count - 1 :], 60, pattern)[0]

    def read_at_n1(self, key):
        return call(f"127.0.0.1:{self._first_port + 1}", {"op": "get", "key": key})


@contextmanager
def running(way, directory, at_start="pass", at_read="pass", stdout=None):
    changes = [(START, f"        {at_start}\n{START}"), (READ, f"        {at_read}\n")]
    command, log = [sys.executable, *way, changed(program("3.0"), changes, directory)], directory / "terminal.txt"
    port = free_ports()[0]
    environment = {**os.environ, "FIRST_PORT": str(port), "PYTHONUNBUFFERED": ""}
    with log.open("ab") as file:
        pipes = {"stdin": subprocess.PIPE, "stdout": stdout or file, "stderr": file}
        with subprocess.Popen(command, cwd=REPOSITORY, env=environment, **pipes) as process:
            try:
                yield Terminal(process, log, port)
            finally:
                process.terminate()


@pytest.mark.slow
@WAYS
def test_each_line_is_shown_also_after_a_restart(tmp_path, way):
    at_read = r"os.write(1, b'\xff\n'); print('oops', file=sys.stderr); print(key)"
    with running(way, tmp_path, "print('early')", at_read) as terminal:
        for count in (1, 2):
            pid = terminal.expect(r"n1        127\.0\.0\.1:\d+  pid (\d+)", count)
            assert terminal.read_at_n1("x" * 300_000) and terminal.read_at_n1("city")
            for line in ("early", r"\\xff", "oops", "x{300000}", "city"):
                terminal.expect(f"n1: {line}", count)
            if count == 1:
                os.kill(int(pid), signal.SIGKILL)
                keyboard = terminal.process.stdin.raw
                wait(lambda keyboard=keyboard: keyboard.write(b"\n") and terminal.text().count("n1: early") == 2, 60)
        assert "n1: n1" not in terminal.text()


@pytest.mark.slow
@WAYS
def test_the_output_of_a_node_that_fails_to_start_is_shown(tmp_path, way):
    with running(way, tmp_path, "print('early'); {}['oops']") as terminal:
        assert terminal.process.wait(60) == 1
        assert {"n1: early", "n1: KeyError: 'oops'"} <= set(terminal.text().splitlines())


@pytest.mark.slow
@WAYS
def test_errors_stay_on_stderr(tmp_path, way):
    with running(way, tmp_path, "print('early'); {}['oops']", stdout=subprocess.DEVNULL) as terminal:
        assert terminal.process.wait(60) == 1
        assert "n1: KeyError" in terminal.text() and "n1: early" not in terminal.text()


@pytest.mark.slow
@WAYS
def test_a_breakpoint_is_skipped_and_explained_once(tmp_path, way):
    with running(way, tmp_path, at_read="breakpoint(); print(key); print(key, file=sys.stderr)") as terminal:
        terminal.expect("n3 .*")
        assert terminal.read_at_n1("first") and terminal.read_at_n1("second")
        terminal.expect("n1: second", count=2)  # stdout and stderr are relayed independently, so wait for both
        assert len(re.findall(r"n1: .*breakpoint.*--only", terminal.text())) == 1


@pytest.mark.slow
@WAYS
def test_the_nodes_keep_running_when_the_output_is_closed(tmp_path, way):
    with running(way, tmp_path, at_read="print(key)", stdout=subprocess.PIPE) as terminal:
        with terminal.process.stdout as lines:
            assert any(line.startswith(b"n3") for line in lines)
        assert all(terminal.read_at_n1("x" * 300_000) for _ in range(3))


@pytest.mark.slow
@WAYS
def test_a_cluster_that_prints_all_the_time_stops_cleanly(tmp_path, way):
    chatter = "threading.Thread(target=lambda: [print('a', 'b') for _ in range(200_000)]).start()"
    with running(way, tmp_path, at_read=chatter) as terminal:
        terminal.expect("n3 .*")
        assert terminal.read_at_n1("city")
        terminal.expect("n1: a b")
        terminal.process.terminate()
        assert terminal.process.wait(60) == 0


@pytest.mark.slow
@WAYS
@pytest.mark.skipif(sys.platform != "linux", reason="the threads are found in /proc")
def test_a_thread_that_shows_output_does_not_swallow_a_signal(tmp_path, way):
    with running(way, tmp_path, at_read="print(key)") as terminal:
        terminal.expect("n3 .*")
        assert terminal.read_at_n1("city")
        terminal.expect("n1: city")
        tasks = Path(f"/proc/{terminal.process.pid}/task")

        def receivers():
            with suppress(OSError):  # a thread of the network has just ended
                masks = [re.search(r"SigBlk:\s(\w+)", path.read_text())[1] for path in tasks.glob("*/status")]
                return sum(not int(mask, 16) & 1 << (signal.SIGTERM - 1) for mask in masks)

        wait(lambda: receivers() == 1, 20, "only the main thread takes SIGTERM")


def test_all_programs_launch_in_the_same_way():
    texts = [path.read_text(encoding="utf-8") for path in (REPOSITORY / "course").glob("v[23]*.py")]
    assert len({re.search(r"(?s)def launch.*  launch\(\)", text)[0] for text in texts}) == 1


def test_the_split_vote_demo_prefixes_output_with_the_node_name(tmp_path, monkeypatch, capsys):
    line = "    def give_vote(self, request):\n"
    copy = changed(program("3.1"), [(line, f"{line}        print('asked by', request['candidate'])\n")], tmp_path)
    monkeypatch.setattr(split, "PROGRAM", copy)
    assert split.main(["equal"]) == 0
    assert {"n1: asked by n2", "n2: asked by n1"} <= set(capsys.readouterr().out.splitlines())
