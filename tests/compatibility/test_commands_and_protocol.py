"""The command line and the servers still offer all that any release offered.

The same probes run on today's code and on the real releases, so `surface/commands.txt` and `surface/protocol.txt`
lack nothing that these had.
"""

from __future__ import annotations

import re
import subprocess
import sys
from dataclasses import dataclass

import pytest

from tests.compatibility import command_probe, protocol_probe
from tests.compatibility.recorded import assert_kept, assert_recorded
from tests.support import releases
from tests.support.harness import Cluster, wait
from tests.support.processes import environment

CONTRADICTED = {f"ddb diff --json prints .{name}" for name in ("change", "key", "old", "new")}
"""4.0.0 printed a line for each change, as `-o json` still does. 5.0.0 printed one object with a list of them."""


@dataclass
class Surface:
    commands: set[str]
    protocol: set[str]
    metrics: str


def probed(directories: pytest.TempPathFactory, variables: dict[str, str]) -> Surface:
    """The surface of the ddb that the environment `variables` name."""
    directory = directories.mktemp("surface")
    cluster = Cluster(directory, 2, registry_flags=["--ttl", "0.5"])
    first, second, registry = cluster.servers
    for server in cluster.servers:
        server.environment = variables
    try:
        registry.start()
        first.start()
        wait(lambda: first.ask(op="ready")["ok"], 60, "n1 leads")
        second.start()
        wait(lambda: len(first.ask(op="members")["members"]) == 2, 60, "n2 is a member")
        protocol = {*protocol_probe.of_registry(registry.address), *protocol_probe.of_node(first.address)}
        argv = [sys.executable, command_probe.__file__, first.address, str(directory)]
        ran = subprocess.run(argv, env=variables, cwd=directory, capture_output=True, text=True, timeout=120)
        assert ran.returncode == 0, ran.stderr
        return Surface(set(ran.stdout.splitlines()), protocol, first.ask(op="metrics").get("text", ""))
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def today(tmp_path_factory: pytest.TempPathFactory) -> Surface:
    return probed(tmp_path_factory, environment())


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("release", releases.since("4.0.0"))
@pytest.mark.slow
def test_the_recorded_api_covers_everything_each_release_offered(
    tmp_path_factory: pytest.TempPathFactory, release: str
) -> None:
    surface = probed(tmp_path_factory, releases.environment(release))
    assert {"ddb put --lease", "ddb-node $DDB_PORT", "ddb get --json prints .value"} <= surface.commands
    assert {"node get answers .value", "node GET /kv takes limit", "registry nodes"} <= surface.protocol
    assert_recorded("commands", surface.commands - CONTRADICTED)
    assert_recorded("protocol", surface.protocol)


def test_the_recorded_api_covers_everything_the_current_version_offers(today: Surface) -> None:
    assert_recorded("commands", today.commands)
    assert_recorded("protocol", today.protocol)


def test_every_recorded_command_flag_and_field_is_still_there(today: Surface) -> None:
    assert_kept("commands", today.commands)


def test_every_recorded_operation_route_and_field_is_still_there(today: Surface) -> None:
    assert_kept("protocol", today.protocol)


def test_the_protocol_probe_exercises_every_node_operation(today: Surface) -> None:
    """The metrics name all of them. Only members use `peer`."""
    operations = set(re.findall(r'op="(\w+)"', today.metrics))
    assert operations - {request["op"] for request in protocol_probe.node_requests(1, 1, 1)} == {"peer"}
