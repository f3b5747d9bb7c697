"""OpenTofu keeps its state and its lock in ddb."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.programs import installed
from tests.programs.running import TIMEOUT_S, Program, attempt, run
from tests.support import processes
from tests.support.consul import Front
from tests.support.harness import Cluster, wait

APPLY = ("apply", "-auto-approve", "-input=false", "-no-color")

# `terraform_data` is built in, so nothing is downloaded. An apply lasts as long as the file `pause` exists.
CONFIGURATION = """
terraform {
  backend "consul" {
    address = "%s"
    path    = "tofu/demo"
  }
}

resource "terraform_data" "note" {
  triggers_replace = file("note.txt")
  provisioner "local-exec" {
    command = "touch applying; while [ -e pause ]; do sleep 0.1; done"
  }
}

output "note" {
  value     = terraform_data.note.triggers_replace
  sensitive = true
}
"""


class Checkout:
    """One person's copy of the configuration, which uses `front`."""

    def __init__(self, directory: Path, front: Front, **variables: str) -> None:
        self.tofu = installed.find("tofu")
        self.directory = directory
        self.options = {"cwd": directory, "env": {**os.environ, **variables}}
        directory.mkdir()
        (directory / "main.tf").write_text(CONFIGURATION % front.address)

    def run(self, *arguments: str) -> str:
        return run(self.tofu, *arguments, **self.options)

    def write(self, note: str) -> None:
        (self.directory / "note.txt").write_text(note)

    def apply(self, note: str, *flags: str) -> None:
        self.write(note)
        self.run(*APPLY, *flags)

    def begin_apply(self, note: str, start: Callable[..., Program]) -> Program:
        """Start an apply, and wait until it pauses with the lock held."""
        self.write(note)
        (self.directory / "pause").touch()
        program = start("apply", self.tofu, *APPLY, **self.options)
        wait((self.directory / "applying").exists, TIMEOUT_S, "the apply has begun")
        return program

    def assert_locked_out(self) -> None:
        self.write("refused")
        refused = attempt(self.tofu, *APPLY, **self.options)
        assert refused.returncode == 1
        assert "Error acquiring the state lock" in refused.stderr
        assert "OperationTypeApply" in refused.stderr  # it names the holder, so the cause is no other error
        assert not (self.directory / "applying").exists()

    def stored_note(self) -> str:
        return self.run("output", "-raw", "note")


@pytest.fixture
def checkouts(fronts: tuple[Front, Front], tmp_path: Path) -> list[Checkout]:
    both = [Checkout(tmp_path / name, front) for name, front in zip(("one", "two"), fronts)]
    for checkout in both:
        checkout.run("init")
    return both


def test_a_second_apply_is_refused_until_the_first_has_stored_its_state(
    checkouts: list[Checkout], fronts: tuple[Front, Front], start: Callable[..., Program]
) -> None:
    one, two = checkouts
    first = one.begin_apply("first", start)
    two.assert_locked_out()
    (one.directory / "pause").unlink()
    assert first.wait_ended() == 0
    assert two.stored_note() == "first"
    two.apply("second")
    assert one.stored_note() == "second"
    assert fronts[0].send("GET", "/v1/kv/tofu/demo?raw").json["outputs"]["note"]["value"] == "second"


def test_the_lock_of_a_killed_apply_goes_away(checkouts: list[Checkout], start: Callable[..., Program]) -> None:
    one, two = checkouts
    first = one.begin_apply("first", start)
    two.assert_locked_out()
    first.kill()
    (one.directory / "pause").unlink()  # the provisioner's shell may have survived
    two.apply("second", "-lock-timeout=150s")
    assert one.stored_note() == "second"


def test_a_state_over_512_kib_is_stored_in_chunks(checkouts: list[Checkout], fronts: tuple[Front, Front]) -> None:
    one, two = checkouts
    for seed in range(2):  # the second state replaces the chunks of the first
        note = random.Random(seed).randbytes(300_000).hex()
        one.apply(note)
        assert two.stored_note() == note
        chunks = fronts[1].send("GET", "/v1/kv/tofu/demo?raw").json["chunks"]
        assert len(chunks) > 1
        assert fronts[1].send("GET", "/v1/kv/tofu/demo/tfstate.?keys").json == chunks


def test_a_secured_cluster_stores_the_state_only_with_the_token(
    cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    secured = cluster(3, secure=True)
    credentials, token_file = tmp_path / "consul.ddb", tmp_path / "token"
    added = processes.ddb(
        secured.leader().socket, "user", "add", "consul", "--allow", "consul/:rw", "--file", str(credentials)
    )
    assert added.returncode == 0, added.stderr
    with Front(tmp_path, secured.addresses, "--credentials", credentials, "--token-file", token_file) as front:
        token = token_file.read_text().strip()
        owner = Checkout(tmp_path / "owner", front, CONSUL_HTTP_TOKEN=token)
        owner.run("init")
        owner.apply("secret")
        state = front.send("GET", "/v1/kv/tofu/demo?raw", headers={"X-Consul-Token": token})
        assert state.json["outputs"]["note"]["value"] == "secret"

        for name, variables in {"without": {}, "wrong": {"CONSUL_HTTP_TOKEN": "wrong"}}.items():
            stranger = Checkout(tmp_path / name, front, **variables)
            refused = attempt(stranger.tofu, "init", "-no-color", **stranger.options)
            assert refused.returncode == 1
            assert "403" in refused.stderr
