"""Finds the examples in the documentation, runs them in a shell, and compares their output with the docs."""

from __future__ import annotations

import atexit
import os
import random
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.processes import DDB, REPOSITORY, Forked, environment

DOCUMENTED_PORTS = [8049, 8050, 8051, 8052, 8053, 8054]
COMMAND_TIMEOUT_S = 30

NC = """#!{python}
# A stand-in for nc, whose versions differ in what they do at the end of their input: this one hangs up its side. It
# ends as soon as nobody reads its output.
import select, signal, socket, sys
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
with socket.create_connection((sys.argv[-2], int(sys.argv[-1])), 10) as connection:
    connection.sendall(sys.stdin.buffer.read())
    connection.shutdown(socket.SHUT_WR)
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    poll.register(1, 0)
    while 1 not in dict(poll.poll()) and (data := connection.recv(65536)):
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
"""

CURL = """#!{python}
# A stand-in for curl, where there is none: the few options that the documentation uses.
import argparse, http.client, signal, ssl, sys, urllib.parse
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
parser = argparse.ArgumentParser()
parser.add_argument("-s", action="store_true")
parser.add_argument("-N", action="store_true")
parser.add_argument("-X", dest="method")
parser.add_argument("-H", dest="headers", action="append", default=[])
parser.add_argument("-d", dest="data")
parser.add_argument("-o", dest="output")
parser.add_argument("-w", dest="after", default="")
parser.add_argument("--cacert")
parser.add_argument("url")
args = parser.parse_args()
url = urllib.parse.urlsplit(args.url)
lines = [open(header[1:]).read().strip() if header.startswith("@") else header for header in args.headers]
headers = dict(line.split(": ", 1) for line in lines)
if args.data is not None:
    headers.setdefault("Content-Type", "application/x-www-form-urlencoded")
if url.scheme == "https":
    context = ssl.create_default_context(cafile=args.cacert)
    connection = http.client.HTTPSConnection(url.netloc, timeout=10, context=context)
else:
    connection = http.client.HTTPConnection(url.netloc, timeout=10)
target = url.path + (url.query and "?" + url.query)
connection.request(args.method or ("GET" if args.data is None else "POST"), target, args.data, headers)
response = connection.getresponse()
with open(args.output or "/dev/stdout", "wb") as out:
    while data := response.read1(65536):
        out.write(data)
        out.flush()
print(args.after.replace("%{{http_code}}", str(response.status)).replace("\\\\n", "\\n"), end="")
"""


@dataclass
class Example:
    """A command from a document, with its documented output and its line number."""

    command: str
    expected: str
    line: int


@dataclass
class Translation:
    """Translates between the ports and process ids shown in a document and the real ones in this run."""

    ports: list[int]
    pids: dict[str, str] = field(default_factory=dict)

    def to_run(self, text: str) -> str:
        for documented, real in zip(DOCUMENTED_PORTS, self.ports, strict=False):
            text = re.sub(rf"\b{documented}\b", str(real), text)
        for documented_pid, real_pid in self.pids.items():
            text = re.sub(rf"\b{documented_pid}\b", real_pid, text)
        return text

    def to_document(self, text: str) -> str:
        for documented, real in zip(DOCUMENTED_PORTS, self.ports, strict=False):
            text = re.sub(rf"\b{real}\b", str(documented), text)
        return text


def blocks(text: str, language: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and contents of each fenced block in `language`, including blocks indented in a list."""
    for found in re.finditer(rf"^( *)```{language}\n(.*?)^\1```$", text, re.MULTILINE | re.DOTALL):
        indent, content = found.groups()
        yield text.count("\n", 0, found.start()) + 2, re.sub(rf"^{indent}", "", content, flags=re.MULTILINE)


def examples(text: str) -> Iterator[Example]:
    """Yield the commands in all `console` blocks.

    A line starting with `$ ` begins a command, and one starting with `> ` continues it. Other lines are its output.
    """
    for start, block in blocks(text, "console"):
        current: Example | None = None
        for offset, line in enumerate(block.splitlines()):
            if line.startswith("$ "):
                if current:
                    yield current
                current = Example(line[2:], "", start + offset)
            elif current and line.startswith("> ") and not current.expected:
                current.command += "\n" + line[2:]
            else:
                assert current is not None, f"line {start + offset}: output without a command"
                current.expected += line + "\n"
        if current:
            yield current


def blank(text: str) -> str:
    """Return `text` with the parts that vary between runs, such as revisions and process ids, replaced by `#`."""
    text = re.sub(r'("(?:rev|created)":)\d+', r"\1#", text)
    text = re.sub(r"(revision )\d+", r"\1#", text)
    text = re.sub(r"(kill -9 |is process )\d+", r"\1#", text)
    text = re.sub(r"^(id: )\d+$", r"\1#", text, flags=re.MULTILINE)  # the id of a server-sent event
    text = re.sub(r"^\d+$", "#", text, flags=re.MULTILINE) if '{"ok":' in text else text  # the length of a frame
    # Mask the numbers that vary in the output of `ddb status`.
    text = re.sub(r"^(n\d\s+\w+\s+)\d+(\s+\S+\s+\S+)(\s+\d+){2}$", r"\1#\2 # #", text, flags=re.MULTILINE)
    return re.sub(r"[ \t]+", " ", text).strip()


def matches(expected: str, actual: str) -> bool:
    """Return whether `actual` matches `expected`, in which `…` is a wildcard."""
    pattern = ".*".join(map(re.escape, blank(expected).split("…")))
    return re.fullmatch(pattern, blank(actual), re.DOTALL) is not None


class Shell:
    """A bash process that runs commands one at a time."""

    def __init__(self, directory: Path, env: dict[str, str]) -> None:
        self._process = subprocess.Popen(
            ["bash", "--norc"],
            cwd=directory,
            env=env,
            text=True,
            encoding="utf-8",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def run(self, command: str) -> str:
        """Run `command` and return its combined stdout and stderr."""
        assert self._process.stdin and self._process.stdout
        watchdog = threading.Timer(COMMAND_TIMEOUT_S, self.close)
        watchdog.start()
        self._process.stdin.write(f"{command}\nprintf '\\n--done--\\n'\n")
        self._process.stdin.flush()
        output = ""
        for line in self._process.stdout:
            if line == "--done--\n":
                break
            output += line
        watchdog.cancel()
        return output.removesuffix("\n")

    def run_quickly(self, command: str) -> str:
        """Like `run`, but use the fork server for ddb commands that don't need any shell features."""
        found = re.fullmatch(r"(?:python3 -m )?ddb ([^$|&;<>\n]*)", command)
        if not found:
            return self.run(command)
        variables = dict(one.split("=", 1) for one in self.run("env -0").split("\0") if one)
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        words = shlex.split(found[1], comments=True)
        with Forked([*DDB, *words], cwd=variables["PWD"], env=variables, **streams) as process:
            try:
                return process.communicate(timeout=COMMAND_TIMEOUT_S)[0].decode()
            finally:
                process.kill()

    def close(self) -> None:
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()


def free_ports(nodes: int = 3) -> list[int]:
    """Return consecutive free ports for the registry and the nodes, below the system's range of ephemeral ports.

    The first port number stays bound as a UDP port, which stops other tests from choosing the same range.
    """
    for _ in range(100):
        start = random.randrange(12_000, 30_000, len(DOCUMENTED_PORTS))
        ports = list(range(start, start + 1 + nodes))
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        atexit.register(reservation.close)
        try:
            reservation.bind(("127.0.0.1", start))
            for port in ports:
                socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        return ports
    raise AssertionError("no free ports in a row")


def make_place(parent: Path) -> tuple[Path, dict[str, str]]:
    """Return a directory for running a document's examples, and an environment in which they use this checkout."""
    programs = parent / "bin"
    programs.mkdir(parents=True)
    (programs / "python3").symlink_to(Path(sys.executable).resolve())
    (programs / "ddb").symlink_to(REPOSITORY / "bin" / "ddb")
    (programs / "nc").write_text(NC.format(python=sys.executable))
    if shutil.which("curl") is None:
        (programs / "curl").write_text(CURL.format(python=sys.executable))
    for program in programs.iterdir():
        if not program.is_symlink():
            program.chmod(0o755)
    directory = parent / "work"
    directory.mkdir()
    return directory, environment(PATH=f"{programs}:{os.environ['PATH']}", COLUMNS="120")
