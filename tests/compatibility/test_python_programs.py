"""Programs that were written for a release work against today's server, with their own client and with today's."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support import processes, releases
from tests.support.harness import Cluster

PROGRAMS = Path(__file__).with_name("programs")


def run(written_for: str, client: str | None, one: Cluster) -> subprocess.CompletedProcess[str]:
    """Run the program of a release with the `client` of a release, or with today's."""
    program = PROGRAMS / f"written_for_{written_for.replace('.', '_')}.py"
    variables = processes.environment() if client is None else releases.environment(client)
    command = [sys.executable, "-W", "error::RuntimeWarning", str(program), one.addresses]
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize("own_client", [True, False], ids=["its own client", "today's client"])
@pytest.mark.parametrize("release", ["4.0.0", "5.0.0"])
def test_a_program_of_a_release_works(cluster: Callable[..., Cluster], release: str, own_client: bool) -> None:
    source = releases.checkout(release) if own_client else processes.REPOSITORY
    for _ in range(3):  # after a pause of the machine, a node refuses some writes of a pipeline (docs/client.md)
        done = run(release, release if own_client else None, cluster(1, registry=False))
        if "The write waited too long for its turn" not in done.stderr:
            break
    assert done.stderr == ""
    assert done.stdout == f"done with {source / 'ddb' / '__init__.py'}\n"
