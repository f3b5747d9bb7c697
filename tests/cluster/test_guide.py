"""The commands of the operators' pages do what they promise: install, restore, recover, replace a node, upgrade.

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
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from ddb.client.generated.client import connect
from ddb.errors import DdbError
from tests.support.harness import wait
from tests.support.manual import Shell, blocks, matches
from tests.support.netns import Namespace, Unavailable
from tests.support.processes import REPOSITORY, environment
from tests.support.systemd import Manager, command_of

PAGES = ["install.md", "security.md", "monitoring.md", "backup.md", "recovery.md", "operations.md", "upgrade.md"]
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
        if found := re.fullmatch(r"systemctl (enable --now|start|restart|stop) (ddb-\w+)", command):
            self.stop(found[2])
            if found[1] != "stop":
                self.start(found[2])
            return ""
        if command == "systemctl enable --now ddb-backup.timer":
            self.start("ddb-backup")
            (file,) = (self.root / "var/backups/ddb").iterdir()
            file.rename(file.with_name("1.db"))  # as on a Monday
            return ""
        command = command.replace("useradd --system ddb", "true").replace("-o ddb ", "")
        return self.shell.run(self.here(command)).replace(str(self.root), "")

    def run_until(self, command: str, expected: str) -> str:
        """Repeat `command` until it prints what is expected, because nodes take time to join. Returns its last output."""
        outputs: list[str] = []

        def is_as_expected() -> bool:
            outputs.append(self.run(command))
            return matches(expected, outputs[-1])

        try:
            wait(is_as_expected, 30, f"{command} prints\n{expected}")
        except AssertionError:
            print(outputs[-1])
            raise
        return outputs[-1]

    def here(self, text: str) -> str:
        """`text` with the paths of this host."""
        return re.sub(r"(?<![\w.])/(?=etc/|usr/local/|var/lib/|var/backups/)", f"{self.root}/", text)

    def start(self, unit: str) -> None:
        """Do what systemd does with a unit."""
        text = self.here((self.root / "etc/systemd/system" / f"{unit}.service").read_text())
        command, settings = command_of(text)
        with (self.home / f"{unit}.log").open("wb") as output, Manager() as manager:
            variables = {**self.variables, **settings, "NOTIFY_SOCKET": manager.name}
            self.servers[unit] = subprocess.Popen(command, cwd="/", stdout=output, stderr=output, env=variables)
            if "Type=oneshot" in text:
                assert self.servers.pop(unit).wait() == 0
            else:
                manager.wait_for("READY=1")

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
        with Namespace(*HOSTS.values(), "10.0.0.9"), ExitStack() as stack:
            place = Path(stack.enter_context(TemporaryDirectory(prefix="ddb")))  # curl takes only a short socket path
            (place / "python3").symlink_to(Path(sys.executable).resolve())
            hosts = {name: Host(place / name) for name in HOSTS}
            for host in hosts.values():
                stack.callback(host.close)
            yield hosts
    except Unavailable as error:
        pytest.skip(str(error))


@dataclass(frozen=True)
class Step:
    """One command of the guide, where it stands, where it runs, and what it prints."""

    page: str
    heading: str
    prompt: str  # a host's name, or "all"
    command: str
    expected: str


def steps() -> Iterator[Step]:
    """The commands of all `shell-session` blocks, in the order of PAGES."""
    for page in PAGES:
        text = (REPOSITORY / "docs" / page).read_text(encoding="utf-8")
        for line, block in blocks(text, "shell-session"):
            heading = re.findall(r"^## (.*)$", "\n".join(text.splitlines()[:line]), re.MULTILINE)[-1]
            if heading == "Move to systemd":  # needs a network stack for each host, so test_three_hosts.py runs it
                continue
            for prompt, command, expected in re.findall(r"^(\w+)\$ (.*)\n((?:(?!\w+\$ ).*\n)*)", block, re.MULTILINE):
                yield Step(page, heading, prompt, command, expected)


def prepare(heading: str, hosts: dict[str, Host]) -> None:
    """Bring about the situation that the section under `heading` starts from."""
    first = hosts["host1"]
    if heading == "Restore a backup":
        first.run("ddb put config/city 'a mistake'")
    elif heading == "Recover from a lost majority":
        for name in ("host2", "host3"):
            hosts[name].stop("ddb-node")  # after a kill, the registry would wait for a minute
            shutil.rmtree(hosts[name].root / "var/lib/ddb")
    elif heading == "Replace a node":
        hosts["host3"].stop("ddb-node")
    elif heading == "A move is pending":
        hosts["host2"].stop("ddb-node")
        hosts["host4"].run("sed -i s/10.0.0.9/10.0.0.4/ /etc/ddb.conf")
        hosts["host4"].run("systemctl restart ddb-node")
        wait(lambda: "move pending" in first.run("ddb status"), 30, "a pending move")
    elif heading == "The registry is lost":
        assert "revision" in first.run("ddb put moved yes --timeout 30")
        assert "accept" not in hosts["host4"].run("cat /etc/ddb.conf")
        hosts["host2"].start("ddb-node")
        for file in ("authority.pem", "codes.json", "registry.json"):
            shutil.copy(first.root / "var/lib/ddb-registry" / file, hosts["host2"].home)
        first.stop("ddb-registry")


def hosts_of(step: Step) -> list[str]:
    """Where `step` runs. host4 gets the files with the others, but has no node until it replaces host3."""
    if step.prompt != "all":
        return [step.prompt]
    if step.page == "install.md" and not step.command.startswith("systemctl"):
        return list(HOSTS)
    return ["host1", "host2", "host3"]


def test_every_docs_page_with_shell_sessions_is_covered_by_the_guide_test() -> None:
    pages = (REPOSITORY / "docs").glob("*.md")
    assert {page.name for page in pages if "```shell-session" in page.read_text(encoding="utf-8")} == set(PAGES)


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
    copied: dict[str, str] = {}  # what the reader copies from one command's output into the next command
    for heading, section in groupby(steps(), key=lambda step: step.heading):
        prepare(heading, hosts)
        for step in section:
            command = re.sub(r"\b(CODE|ID)\b", lambda found: copied[found[0]], step.command)
            expected = re.sub(r"\bID\b", "…", step.expected)
            if "--join" in expected:  # the guide shows the output for a terminal
                command = f"script -qec '{command}' /dev/null </dev/null | tr -d '\\r'"
            for name in hosts_of(step):
                said = (
                    hosts[name].run_until(command, expected)
                    if command.endswith(" status")
                    else hosts[name].run(command)
                )
                assert matches(expected, said), f"{step.page}: {name}$ {command}\nsays\n{said}"
                for placeholder, option in (("CODE", "--join"), ("ID", "--cluster-of")):
                    if found := re.search(rf"{option} ([\w-]+)", said):
                        copied[placeholder] = found[1]
    with connect("10.0.0.2:8050") as db, pytest.raises(DdbError, match="only encrypted connections"):
        db.get("config/city")
