"""Vault keeps its secrets in ddb, and elects its active server there."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.programs import installed
from tests.programs.running import TIMEOUT_S, Program
from tests.support.consul import Front, send
from tests.support.harness import hold_port, wait

ACTIVE, STANDBY, NOT_INITIALIZED, SEALED = 200, 429, 501, 503  # what /v1/sys/health answers


class Vault:
    """A Vault server that uses `front`."""

    def __init__(self, name: str, front: Front, directory: Path, start: Callable[..., Program]) -> None:
        self.address, cluster_address = (f"127.0.0.1:{hold_port(self, '127.0.0.1')}" for _ in range(2))
        settings = {
            "storage": {"consul": {"address": front.address, "disable_registration": "true"}},
            "listener": {"tcp": {"address": self.address, "cluster_address": cluster_address, "tls_disable": True}},
            "api_addr": f"http://{self.address}",
            "cluster_addr": f"https://{cluster_address}",
            "disable_mlock": True,
        }
        path = directory / f"{name}.json"
        path.write_text(json.dumps(settings))
        self.program = start(name, installed.find("vault"), "server", f"-config={path}")

    def ask(self, method: str, path: str, body: Any = None, token: str = "") -> Any:
        reply = send(self.address, method, f"/v1/{path}", body, {"X-Vault-Token": token})
        assert reply.status in (200, 204), reply.text
        return reply.json if reply.body else None

    def health(self) -> int:
        return send(self.address, "GET", "/v1/sys/health").status

    def wait_until(self, health: int) -> None:
        wait(lambda: self.health() == health, TIMEOUT_S, f"Vault's health is {health}")


def test_the_standby_takes_over_with_the_secrets(
    fronts: tuple[Front, Front], tmp_path: Path, start: Callable[..., Program]
) -> None:
    one = Vault("one", fronts[0], tmp_path, start)
    one.wait_until(NOT_INITIALIZED)
    keys = one.ask("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
    unseal, token = {"key": keys["keys"][0]}, keys["root_token"]
    one.ask("PUT", "sys/unseal", unseal)
    one.wait_until(ACTIVE)
    one.ask("POST", "sys/mounts/secret", {"type": "kv"}, token)
    one.ask("PUT", "secret/app", {"password": 'ü"😀'}, token)
    assert one.ask("GET", "secret/app", token=token)["data"] == {"password": 'ü"😀'}

    two = Vault("two", fronts[1], tmp_path, start)
    two.wait_until(SEALED)
    two.ask("PUT", "sys/unseal", unseal)
    two.wait_until(STANDBY)
    assert two.ask("GET", "sys/leader")["leader_address"] == f"http://{one.address}"

    one.program.kill()
    two.wait_until(ACTIVE)
    assert two.ask("GET", "secret/app", token=token)["data"] == {"password": 'ü"😀'}
    two.ask("PUT", "secret/other", {"password": "new"}, token)
    assert two.ask("LIST", "secret", token=token)["data"]["keys"] == ["app", "other"]
