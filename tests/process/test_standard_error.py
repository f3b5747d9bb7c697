"""A server never waits for the reader of its log, and says how many lines the reader has missed."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO
from urllib.request import urlopen

import pytest

from ddb.process import standard_error
from ddb.process.standard_error import LineWriter
from tests.support.harness import ask, hold_port, wait
from tests.support.processes import environment


@contextlib.contextmanager
def full_pipe(blocking: bool = True) -> Iterator[tuple[BinaryIO, BinaryIO]]:
    """The ends of a pipe that is full of empty lines."""
    ends = os.pipe()
    with open(ends[0], "rb") as reader, open(ends[1], "wb") as writer:
        os.set_blocking(ends[1], False)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(ends[1], b"\n" * 512)
        os.set_blocking(ends[1], blocking)
        yield reader, writer


@contextlib.contextmanager
def server(module: str, directory: Path, stderr: BinaryIO, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    argv = [sys.executable, "-m", module, "--data-dir", str(directory / "data"), *flags]
    with subprocess.Popen(argv, env=environment(), stderr=stderr) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("blocking", [True, False])
def test_every_log_line_is_either_written_in_order_or_reported_as_dropped(
    monkeypatch: pytest.MonkeyPatch, blocking: bool
) -> None:
    monkeypatch.setattr(standard_error, "WAITING_BYTES_MAX", 10_000)
    with ThreadPoolExecutor(1) as pool, full_pipe(blocking) as (reader, writer):
        stream = LineWriter(writer.fileno())
        for number in range(3000):
            print(number, '"\\ 🔥 \udcff', file=stream)
        stream.write("the last words")
        stream.finish(0.01)  # it returns, though nobody reads
        reading = pool.submit(reader.read)
        stream.finish(120)
        writer.close()
        *lines, last = reading.result().decode().strip().split("\n")
    expected = told = 0
    for line in lines:
        if gap := re.search(r"WARNING dropped (\d+) lines? from this log", line):
            expected, told = expected + int(gap[1]), told + int(gap[1])
        else:
            assert line == f'{expected} "\\ 🔥 \\udcff'
            expected += 1
    assert (expected, last) == (3000, "the last words") and told == stream.dropped > 2000


def test_lines_written_to_a_closed_pipe_are_counted_as_dropped() -> None:
    with full_pipe() as (reader, writer):
        stream = LineWriter(writer.fileno())
        reader.close()
        stream.write("one\ntwo\n")
        stream.finish(120)
        assert stream.dropped == 2


@pytest.mark.slow
@pytest.mark.parametrize("module", ["ddb.node", "ddb.registry"])
@pytest.mark.parametrize("is_read", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_server_serves_and_exits_cleanly_while_its_stderr_pipe_is_full(
    tmp_path: Path, module: str, is_read: bool
) -> None:
    with full_pipe() as (reader, writer):
        port = hold_port(reader, "127.0.0.1")
        with server(module, tmp_path, writer, "--port", str(port)) as process:
            writer.close()
            wait(lambda: ask(f"127.0.0.1:{port}", op="status")["ok"], 30, "it answers")
            with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as page:
                assert b"\nddb_stderr_dropped_lines_total 0\n" in page.read()
            if is_read:
                next(line for line in reader if b"listening on" in line)
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0
            if is_read and module == "ddb.registry":
                assert reader.read().endswith(b"stopped\n")


@pytest.mark.slow
@pytest.mark.parametrize("module", ["ddb.node", "ddb.registry"])
def test_the_last_line_says_why_a_server_has_ended(tmp_path: Path, module: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        argv = [sys.executable, "-m", module, "--port", str(taken.getsockname()[1])]
        done = subprocess.run(argv, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "Could not listen on" in done.stderr.splitlines()[-1]
