"""Fixtures of the tests that run other people's programs."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.programs.running import Program
from tests.support.consul import Front
from tests.support.harness import Cluster

SETTINGS_OF_PROGRAMS = ("CELERY_", "CONSUL_", "PATRONI_", "PG", "TF_", "TOFU_", "TRAEFIK_", "VAULT_")


@pytest.fixture(scope="package", autouse=True)
def loopback_only(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Switch update checks off, and hide the settings that would send a program to the user's own servers."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(SETTINGS_OF_PROGRAMS) or name.lower().endswith("_proxy"):
                patch.delenv(name)
        patch.setenv("CHECKPOINT_DISABLE", "1")
        patch.setenv("HOME", str(tmp_path_factory.mktemp("home")))
        yield


@pytest.fixture
def three(cluster: Callable[..., Cluster]) -> Cluster:
    """A cluster of three nodes."""
    return cluster(3)


@pytest.fixture
def fronts(three: Cluster, tmp_path: Path) -> Iterator[tuple[Front, Front]]:
    """Two fronts of that cluster, as two hosts would have them."""
    with Front(tmp_path, three.addresses, name="front1") as one, Front(tmp_path, three.addresses, name="front2") as two:
        yield one, two
        print("--- front1", one.log, "--- front2", two.log, sep="\n")


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Program]]:
    """Starts programs in the background: `start("name of the log", *command, **options)`. Kills them after the test."""
    started: list[Program] = []

    def start(name: str, *command: object, **options: Any) -> Program:
        options.setdefault("cwd", tmp_path)
        started.append(Program(tmp_path / f"{name}.out", *command, **options))
        return started[-1]

    yield start
    for program in started:
        program.kill()
        program.print_log()
