"""With `--no-discover`, a command uses only the addresses that it was given."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

import ddb
from ddb.client.generated.client import Client
from ddb.tools.cli import main
from ddb.tools.cli.arguments import COMMANDS, find, parse, split
from tests.support import processes
from tests.support.harness import Cluster


def test_every_client_command_accepts_no_discover_even_before_the_command_name() -> None:
    for one in map(find, COMMANDS):
        assert bool(one.option("--no-discover")) == bool(one.option("--server")), one.name
    assert split(["--no-discover", "--server", "h:1", "up", "--nodes", "1"]) == ("up", ["--nodes", "1"])


@pytest.mark.parametrize(
    ("text", "discovers"), [("", True), ("0", True), ("False", True), ("1", False), ("yes", False)]
)
def test_the_variable_does_what_the_flag_does(monkeypatch: pytest.MonkeyPatch, text: str, discovers: bool) -> None:
    monkeypatch.setenv("DDB_NO_DISCOVER", text)
    assert parse(find("status"), []).discover is discovers
    assert parse(find("doctor"), ["--no-discover"]).discover is False


def test_the_flag_reaches_the_client(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    asked, connect = [], ddb.connect

    def noting(*servers: Any, **options: Any) -> Client:
        asked.append(options["discover"])
        return connect(*servers, **options)

    monkeypatch.setattr(main, "connect", noting)
    for flags in (["--no-discover"], []):
        assert main.run(["--server", client.servers[0], *flags, "lease", "list"]) == 0
    assert asked == [False, True] and "DDB_NO_DISCOVER" not in os.environ


def test_shell_commands_and_jobs_inherit_no_discover(client: Client) -> None:
    script = b"lock a -- sh -c 'echo $DDB_NO_DISCOVER'\n"
    ran = processes.ddb(client.servers[0], "--no-discover", "shell", stdin=script)
    assert (ran.returncode, ran.stdout) == (0, "1\n")


@pytest.mark.slow
def test_lock_and_bench_work_through_a_single_follower_without_discovery(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)

        def output_of(*argv: str) -> str:
            ran = processes.ddb(follower.address, "--no-discover", "--timeout", "30", *argv)
            assert ran.returncode == 0, ran.stderr
            return ran.stdout

        assert output_of("lock", "a", "--", "echo", "held") == "held\n"
        assert json.loads(output_of("bench", "--seconds", "0.5", "--keys", "10", "--json"))["nodes"] == 1
