"""A command that a node prints starts the same node again, also from a shell that lacks the node's environment."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from ddb.config import NodeSettings, node_settings
from ddb.process.commands import own_command
from tests.support.alone import node_alone
from tests.support.harness import NodeServer
from tests.support.processes import REPOSITORY, environment


def settings_of(command: str, monkeypatch: pytest.MonkeyPatch) -> NodeSettings:
    variables, arguments = re.split(r"\S+ -m ddb.node", command)
    for assignment in shlex.split(variables):
        monkeypatch.setenv(*assignment.split("=", 1))
    return node_settings(shlex.split(arguments))


def last_words(node: NodeServer) -> str:
    node.environment = {**node.environment, "DDB_REGISTRY": "127.0.0.1:1", "DDB_TOKEN": "secret"}
    node.spawn()
    assert node.wait_ended() == 1 and "secret" not in node.log
    return node.log.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.parametrize("damaged", ["log/00000001.log", "state.db"])
def test_the_repair_command_has_all_options(tmp_path: Path, damaged: str, monkeypatch: pytest.MonkeyPatch) -> None:
    home = tmp_path / "Zoë's data"
    home.mkdir()
    with node_alone(home, "--cache", "7") as node:
        node.term()
        (node.directory / damaged).write_bytes(b"garbage" * 1000)
        again = settings_of(last_words(node).rpartition(": ")[2], monkeypatch)
    assert (again.name, again.port, again.data_dir) == (node.name, node.port, node.directory)
    assert (again.repair, again.cache_bytes_max, again.registry) == (True, 7 << 20, ("127.0.0.1", 1))


@pytest.mark.slow
def test_the_command_for_an_unsecured_node_has_all_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = NodeServer("n1", tmp_path / "n1")
    node.address = "0.0.0.0:0"
    again = settings_of(last_words(node), monkeypatch)
    assert (again.insecure, again.name, again.registry) == (True, "n1", ("127.0.0.1", 1))


def test_no_join_code_is_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DDB_JOIN", "secret")
    command = own_command("node", ["--join", "secret", "--join=secret", "--join-file", "code.txt"])
    assert "secret" not in command and command.endswith(" -m ddb.node --join-file code.txt")


@pytest.mark.slow
@pytest.mark.parametrize("launcher", [["ddb", "node"], ["ddb-node"]])
def test_printed_commands_use_the_launcher_that_started_the_node(tmp_path: Path, launcher: list[str]) -> None:
    command = [str(REPOSITORY / "bin" / launcher[0]), *launcher[1:], "--host", "0.0.0.0", "--port", "0"]
    done = subprocess.run([sys.executable, *command], cwd=tmp_path, env=environment(), capture_output=True, text=True)
    again = subprocess.run(f"{done.stderr.splitlines()[-1]} --help", shell=True, cwd=tmp_path, capture_output=True)
    assert done.stderr.endswith(f"{shlex.join(command)} --insecure\n") and b"Run one node" in again.stdout
