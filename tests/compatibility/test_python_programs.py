"""Programs that were written for a release work against today's server, with their own client and with today's.

From 5.1.0 on, they also work with today's client against that release's nodes, and in the middle of an upgrade.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from ddb import __version__
from tests.compatibility import without_pause_detection
from tests.support import processes, releases
from tests.support.harness import Cluster, NodeServer, wait
from tests.support.parallel import in_parallel
from tests.support.proving import few

PROGRAMS = Path(__file__).with_name("programs")
MIXABLE = releases.since("5.1.0")


def run_program(written_for: str, client: str | None, address: str) -> subprocess.CompletedProcess[str]:
    """Run the program of a release with the `client` of a release, or with today's."""
    program = PROGRAMS / f"written_for_{written_for.replace('.', '_')}.py"
    variables = processes.environment() if client is None else releases.environment(client)
    command = [sys.executable, "-W", "error::RuntimeWarning", str(program), address]
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120)


def assert_done(done: subprocess.CompletedProcess[str], client: str | None) -> None:
    """The program ran to its end without a warning, and did so with `client`."""
    source = processes.REPOSITORY if client is None else releases.checkout(client)
    assert done.stderr == ""
    assert done.stdout == f"done with {source / 'ddb' / '__init__.py'}\n"


def install(release: str | None, node: NodeServer, client: str | None) -> None:
    """Let `node` run `release`, or today's code, for the `client` of a release, or for today's."""
    releases.install(release, node)
    node.module = without_pause_detection.__name__ if release or client else NodeServer.module
    if release:
        node.environment["PYTHONPATH"] += f"{os.pathsep}{processes.REPOSITORY}"


def version_id(release: str | None) -> str:
    return release or "today"


@pytest.mark.parametrize(
    ("release", "client"),
    few([("4.0.0", "4.0.0"), ("5.0.0", None), ("4.0.0", None), ("5.0.0", "5.0.0")], 2),
    ids=version_id,
)
def test_programs_written_for_4_0_0_and_5_0_0_work_with_the_current_server(
    cluster: Callable[..., Cluster], release: str, client: str | None
) -> None:
    one = cluster(1, registry=False, start=False)
    install(None, one.nodes[0], client)
    assert_done(run_program(release, client, one.start().addresses), client)


@pytest.mark.slow
@pytest.mark.ci_cases(3)
@pytest.mark.parametrize(
    ("old", "client", "node"),
    few([(old, *pair) for old in MIXABLE for pair in ((None, old), (old, None), (None, None))]),
    ids=version_id,
)
def test_an_old_program_works_with_old_and_current_clients_and_nodes(
    cluster: Callable[..., Cluster], old: str, client: str | None, node: str | None
) -> None:
    one = cluster(1, registry=False, start=False)
    install(node, one.nodes[0], client)
    one.start()
    assert one.leader().status(10)["version"] == (node or __version__)
    assert_done(run_program(old, client, one.addresses), client)


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("old", MIXABLE)
def test_an_old_program_works_through_a_follower_during_an_upgrade(cluster: Callable[..., Cluster], old: str) -> None:
    mixtures = [  # of the client, the follower and the leader
        (None, None, old),
        (None, old, None),
        (None, None, None),  # before `ddb upgrade`
        (None, old, old),
        (old, None, old),
        (old, old, None),
    ]
    clusters = {mixture: cluster(3, start=False, election_timeout=4) for mixture in mixtures}  # so that n1 stays leader
    in_parallel(lambda mixture: run_through_follower(clusters[mixture], old, *mixture), mixtures, at_once=2)


def run_through_follower(
    three: Cluster, old: str, client: str | None, follower: str | None, leader: str | None
) -> None:
    n1, n2, _ = three.nodes
    releases.install(old, three.registry)
    for node in three.nodes:
        install(old, node, client)
    three.start()
    level = three.leader(30).status(10)["level"]
    for node, release in ((n1, leader), (n2, follower)):
        if release is None:
            assert node.term() == 0
            install(None, node, client)
            node.start()
            three.wait_ready(30)
    wait(lambda: n1.ask(10, op="transfer", to="n1") and three.leader(30) is n1, 30, "n1 leads")
    assert n1.status(10)["level"] == level
    assert_done(run_program(old, client, n2.address), client)
    three.close()
