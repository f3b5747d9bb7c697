"""The chapters of the course are true: their commands print what stands there, and their code is the programs' code.

A chapter is run from top to bottom. `python3 course/…` or `course.network run` starts a program in the first terminal, and a `text` block is
what that terminal shows when the reader presses Enter there. Everything else runs in the second terminal. What a reader
would wait a moment for is tried again for a while.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.harness import wait
from tests.support.manual import Example, Shell, Translation, blocks, examples, free_ports, make_place, matches
from tests.support.parallel import groups, in_parallel
from tests.support.processes import REPOSITORY

DOCUMENTS = sorted((REPOSITORY / "docs" / "course").glob("*.md"))
CHAPTERS = [document for document in DOCUMENTS if document.name.startswith("v")]
PATIENCE_S = 20.0
STEADY_CLOCK = """
import _thread, os, sys, time
real, lock = time.monotonic, _thread.allocate_lock()
looked_at = now = real()
is_launcher = "course.network" in sys.orig_argv

def monotonic():
    global looked_at, now
    with lock:
        before, looked_at = looked_at, real()
        now += min(looked_at - before, 0.15) if is_launcher or os.path.exists(os.environ["ALL_LISTEN"]) else 0.0
        return now

time.monotonic = monotonic
os.fsync = lambda file: None
"""
"""A pause of the machine, a node that starts late or a slow disk could cause an election that no chapter tells of. So
this clock stands still until all nodes listen, and skips gaps that are longer than the tenth of a second between two
looks. No chapter cuts the power, so none needs an fsync."""


class FirstTerminal:
    """The terminal in which the programs run."""

    def __init__(self, directory: Path, env: dict[str, str], translation: Translation) -> None:
        self._directory = directory
        self._all_listen = directory.parent / "all-listen"
        self._env = {**env, "ALL_LISTEN": str(self._all_listen)}
        self._translation = translation
        self._log = directory / "terminal.txt"
        self._log.touch()
        self._seen = 0
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, example: Example) -> None:
        """Run the program that `example` names, and wait until n3 leads, if it has a leader."""
        self._launch(example)
        if "v1_0" not in example.command and "v2_0" not in example.command:
            assert self._leader() == ("n3", 1)

    def _leader(self) -> tuple[str, int]:
        """Wait until all nodes follow the same leader, and return its name and term."""

        def agreed() -> tuple[str, int] | None:
            replies = [self._status(port) for port in self._translation.ports[1:4]]
            found = {(reply["leader"]["name"], reply.get("term", 1)) for reply in replies if reply["leader"]}
            return found.pop() if len(found) == 1 and all(reply["leader"] for reply in replies) else None

        return wait(agreed, PATIENCE_S, "the nodes follow one leader")

    def _status(self, port: int) -> dict[str, Any]:
        with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
            connection.sendall(b'{"op":"status"}\n')
            reply: dict[str, Any] = json.loads(connection.makefile("rb").readline())
            return reply

    def _launch(self, example: Example) -> None:
        if self._process is not None:
            self.close()
        self._all_listen.unlink(missing_ok=True)
        registry, server = self._translation.ports[:2]
        address = f" 127.0.0.1:{server}" if "v1_0" in example.command else ""
        with self._log.open("ab") as output:
            self._process = subprocess.Popen(
                ["bash", "-c", f"exec {example.command}{address}"],
                cwd=self._directory, env={**self._env, "FIRST_PORT": str(registry)}, stdin=subprocess.PIPE, stdout=output, stderr=output,
            )  # fmt: skip
        self.expect(example.expected, example.line)
        self._all_listen.touch()

    def press_enter(self, expected: str) -> None:
        """Press Enter, once as many processes have ended as are `expected` to start again. A kill takes a moment."""
        assert self._process is not None and self._process.stdin is not None
        parent = str(self._process.pid)

        def killed() -> int:
            lines = subprocess.check_output(["ps", "-A", "-o", "ppid=", "-o", "stat="], text=True).splitlines()
            states = [state for ppid, state in map(str.split, lines) if ppid == parent]
            return sum(state.startswith("Z") and "l" not in state for state in states)  # "Zl" still has threads

        wait(lambda: killed() == len(expected.splitlines()), PATIENCE_S, "the killed processes have ended")
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()

    def expect(self, expected: str, line: int) -> None:
        """Wait until the terminal has shown what the chapter says. Learn the process ids."""

        def new_output() -> str:
            return self._translation.to_document(self._log.read_bytes()[self._seen :].decode())

        try:
            wait(lambda: matches(without_pids(expected), without_pids(new_output())), PATIENCE_S)
        except AssertionError:
            raise AssertionError(f"line {line}: the first terminal shows\n{new_output()}") from None
        documented, real = (re.findall(r"pid (\d+)", text) for text in (expected, new_output()))
        self._translation.pids |= dict(zip(documented, real, strict=True))
        self._seen = self._log.stat().st_size

    def close(self) -> None:
        """Press Ctrl-C."""
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)
            self._process.wait(PATIENCE_S)
            assert "Traceback" not in self._log.read_text(encoding="utf-8")


def without_pids(text: str) -> str:
    return re.sub(r"pid \d+", "pid #", text)


def steps(text: str) -> Iterator[tuple[str, Example]]:
    """The examples of the chapter and the outputs of the first terminal, in their order."""
    found = [(example.line, "console", example) for example in examples(text)]
    found += [(line, "text", Example("", block, line)) for line, block in blocks(text, "text")]
    for _, kind, example in sorted(found, key=lambda step: step[0]):
        yield kind, example


def start_in_background(shell: Shell, example: Example, translation: Translation, output: Path) -> None:
    """Start a node in the second terminal, with the clock of the first one. Learn its process id."""
    output.touch()
    clock = "PYTHONPATH=.. ALL_LISTEN=."
    shell.run(f"{clock} {translation.to_run(example.command)}> '{output}' & disown")  # bash would report its end
    wait(lambda: output.read_text().endswith("\n"), PATIENCE_S, "the node listens")
    (said, pid), (expected, documented) = output.read_text().split("pid"), example.expected.split("pid")
    assert translation.to_document(said) == expected
    translation.pids[documented.strip()] = pid.strip()


def run_until_right(shell: Shell, example: Example, translation: Translation) -> None:
    """Run a command until it prints what the chapter says."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        actual = translation.to_document(shell.run(translation.to_run(example.command)))
        if matches(example.expected, actual):
            return
        may_repeat = '"incr"' not in example.command or '"no_leader"' in actual
        assert may_repeat and time.monotonic() < deadline, f"line {example.line}: {example.command}\nprints\n{actual}"
        time.sleep(0.25)  # each try starts a process


@pytest.mark.skipif(shutil.which("ps") is None, reason="there is no ps here")
@pytest.mark.parametrize("documents", groups(DOCUMENTS, CHAPTERS[0], CHAPTERS[2]))
def test_chapter_commands_print_the_documented_output(tmp_path: Path, documents: list[Path]) -> None:
    in_parallel(lambda document: run_chapter(document, tmp_path / document.stem), documents, at_once=4)


def run_chapter(document: Path, parent: Path) -> None:
    directory, env = make_place(parent)
    (directory.parent / "bin" / "nc").write_text(f'#!/bin/sh\nexec python3 -S {REPOSITORY}/course/nc.py "$@"\n')
    for name in ("course", "examples"):
        (directory / name).symlink_to(REPOSITORY / name)
    translation = Translation(free_ports(nodes=5))
    shell = Shell(directory, {**env, "FIRST_PORT": str(translation.ports[0])})
    (parent / "sitecustomize.py").write_text(STEADY_CLOCK)
    terminal = FirstTerminal(directory, {**env, "PYTHONPATH": str(parent)}, translation)
    try:
        for kind, example in steps(document.read_text(encoding="utf-8")):
            if kind == "text":
                terminal.press_enter(example.expected)
                terminal.expect(example.expected, example.line)
            elif example.command.endswith(" &"):
                start_in_background(shell, example, translation, directory / f"line {example.line}.txt")
            elif example.command.startswith(("python3 course/v", "python3 -m course.network run")):
                terminal.start(example)
            else:
                run_until_right(shell, example, translation)
    finally:
        terminal.close()
        shell.close()


@pytest.mark.parametrize("document", CHAPTERS, ids=lambda path: path.stem)
def test_each_chapter_links_to_its_program_and_quotes_its_code_exactly(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    program = (REPOSITORY / "course" / f"{document.stem}.py").read_text(encoding="utf-8")
    assert f"docs/course/{document.name}" in program
    assert f"../../course/{document.stem}.py" in text
    lines = [line.strip() for line in program.splitlines()]
    for start, block in blocks(text, "python"):
        shown = [line.strip() for line in block.splitlines()]
        assert any(lines[at : at + len(shown)] == shown for at in range(len(lines))), f"line {start} is not in the code"
    prose = re.sub(r"^```.*?^```$|^    .*?$", "", text, flags=re.MULTILINE | re.DOTALL)
    assert 450 <= len(prose.split()) <= 1050


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.stem)
def test_files_and_identifiers_mentioned_in_a_chapter_exist(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    for target in re.findall(r"\]\(([^)#:]+)\)", text):
        assert (document.parent / target).exists(), target
    program = REPOSITORY / "course" / (f"{document.stem}.py" if document in CHAPTERS else "v3_5.py")
    for name in re.findall(r"^\| `(\w+)`", text, re.MULTILINE):
        assert re.search(rf"\b{name}\b", program.read_text(encoding="utf-8")), f"{program.name} has no {name}"
    named = re.findall(r"((?:`[\w.]+`(?:, | and )?)+) in `(ddb/[\w/]+\.py)`", text)
    named += [(names, file) for file, names in re.findall(r"\]\(\.\./\.\./(ddb/[\w/]+\.py)\)([^|\[\n]*)", text)]
    for names, file in named:
        code = (REPOSITORY / file).read_text(encoding="utf-8")
        for name in re.findall(r"`([\w.]+)`", names):
            for part in name.split("."):
                assert re.search(rf"(?:class|def) {part}\b", code), f"{file} has no {name}"


@pytest.mark.parametrize(
    ("chapter", "stage"),
    [("v3_1", "voting"), ("v3_2", "saving"), ("v3_3", "sessions"), ("v3_4", "snapshots"), ("v3_5", "members")],
)
def test_a_chapter_sends_the_reader_to_its_stage_before_any_spoiler(chapter: str, stage: str) -> None:
    text = (REPOSITORY / "docs" / "course" / f"{chapter}.md").read_text(encoding="utf-8")
    parts = ["## The idea", f"`python3 -m course {stage}`", "**Spoilers", "```python", "## Exercises"]
    assert sorted(parts, key=text.index) == parts
