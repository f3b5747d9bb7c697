"""The commands of docs/operations.md do what it promises: three hosts, users, replacements, an upgrade.

Each host has an address, and a directory that stands for its root. The files of systemd/ say how its servers run.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from ddb.client.generated.client import connect
from ddb.errors import DdbError
from tests.support.harness import ask, wait
from tests.support.netns import Namespace, Unavailable
from tests.support.processes import REPOSITORY, environment
from tests.test_docs import Shell, blocks, matches

GUIDE = (REPOSITORY / "docs" / "operations.md").read_text(encoding="utf-8")
HOSTS = {f"host{number}": f"10.0.0.{number}" for number in range(1, 5)}


class Host:
    """One host, whose root is a directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.home = root / "root"
        for name in ("root", "etc/systemd/system", "usr/local/bin", "var/lib"):
            (root / name).mkdir(parents=True)
        self.variables = environment(PATH=f"{root}/usr/local/bin:{root.parent}:{os.environ['PATH']}")
        self.shell = Shell(self.home, self.variables)
        self.servers: dict[str, subprocess.Popen[bytes]] = {}

    def run(self, command: str) -> str:
        """The output of `command`."""
        if found := re.fullmatch(r"systemctl (enable --now|restart) (ddb-\w+)", command):
            self.stop(found[2])
            self.start(found[2])
            return ""
        command = command.replace("useradd --system ddb", "true").replace("-o ddb ", "")
        return self.shell.run(self.here(command)).replace(str(self.root), "")

    def shows(self, command: str, expected: str) -> bool:
        """Whether `command` prints what is expected."""
        return matches(expected, self.run(command))

    def here(self, text: str) -> str:
        """`text` with the paths of this host."""
        return re.sub(r"(?<![\w.])/(?=etc/|usr/local/|var/lib/)", f"{self.root}/", text)

    def start(self, unit: str) -> None:
        """Do what systemd does with a unit."""
        text = self.here((self.root / "etc/systemd/system" / f"{unit}.service").read_text())
        settings = re.findall(r"^Environment=(.*)$", text, re.MULTILINE)
        for file in re.findall(r"^EnvironmentFile=(.*)$", text, re.MULTILINE):
            settings += Path(file).read_text().splitlines()
        (command,) = re.findall(r"^ExecStart=(.*)$", text, re.MULTILINE)
        log = self.home / f"{unit}.log"
        with log.open("wb") as output:
            self.servers[unit] = subprocess.Popen(
                ["bash", "-c", f"exec {command}"], cwd="/", stdout=output, stderr=output,
                env={**self.variables, **dict(setting.split("=", 1) for setting in settings)},
            )  # fmt: skip
        wait(lambda: "listening on" in log.read_text(), 15, f"{unit} starts")

    def stop(self, unit: str) -> None:
        """Stop a server, if it runs."""
        if server := self.servers.pop(unit, None):
            server.terminate()
            server.wait(20)

    def close(self) -> None:
        for server in self.servers.values():
            server.kill()
            server.wait()
        self.shell.close()


@pytest.fixture
def hosts() -> Iterator[dict[str, Host]]:
    try:
        with Namespace(*HOSTS.values()), ExitStack() as stack:
            place = Path(stack.enter_context(TemporaryDirectory(prefix="ddb")))  # a socket's path must be short
            (place / "python3").symlink_to(Path(sys.executable).resolve())
            hosts = {name: Host(place / name) for name in HOSTS}
            for host in hosts.values():
                stack.callback(host.close)
            yield hosts
    except Unavailable as error:
        pytest.skip(str(error))


def sessions() -> Iterator[tuple[str, str, str, str]]:
    """Each command with the heading above it, its host, and what it prints."""
    for line, block in blocks(GUIDE, "shell-session"):
        heading = re.findall(r"^## (.*)$", "\n".join(GUIDE.splitlines()[:line]), re.MULTILINE)[-1]
        for host, command, expected in re.findall(r"^(host\d)\$ (.*)\n((?:(?!host\d\$).*\n)*)", block, re.MULTILINE):
            yield heading, host, command, expected


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("curl") is None, reason="there is no curl here")
def test_the_commands_of_the_guide_do_what_it_says(hosts: dict[str, Host]) -> None:
    first = hosts["host1"]
    subprocess.run(
        [sys.executable, REPOSITORY / "bin" / "build"], cwd=first.home, check=True, stdout=subprocess.DEVNULL
    )
    for host in hosts.values():
        for file in (first.home / "ddb.pyz", *(REPOSITORY / "systemd").iterdir()):
            if file.parent != host.home:
                shutil.copy(file, host.home)
    before = code = ""
    for heading, name, command, expected in sessions():
        if heading != before:
            before = heading
            if heading == "Replace a node":
                hosts["host3"].stop("ddb-node")
            elif heading == "The registry is lost":
                for file in ("authority.pem", "codes.json", "registry.json"):
                    shutil.copy(first.root / "var/lib/ddb-registry" / file, hosts["host2"].home)
                first.stop("ddb-registry")
        if "CODE" in command and not heading.startswith("Install"):
            code = ask(f"{first.root}/var/lib/ddb-registry/ddb.sock", op="invite")["code"]
        command = command.replace("CODE", code)
        command, expected = (re.sub(r"\bID\b", "1" * 36, text) for text in (command, expected))
        is_for_all = heading.startswith("Install") and command.startswith(("install", "useradd"))
        for host in hosts.values() if is_for_all else [hosts[name]]:
            if command == "ddb status":  # the last node may not have joined yet
                wait(partial(host.shows, command, expected), 15, "all nodes have joined")
                continue
            said = host.run(command)
            assert matches(expected, said), f"{name}$ {command}\nsays\n{said}"
            code = said.split()[-1] if "--uses" in command else code
    with connect("10.0.0.2:8050") as db, pytest.raises(DdbError, match="only encrypted connections"):
        db.get("config/city")
