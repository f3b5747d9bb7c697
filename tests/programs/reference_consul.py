"""Real Consul as a process: one server that keeps its data in memory and listens on free loopback ports only."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from tests.support.consul import Reply, send
from tests.support.harness import hold_port, wait

HOST = "127.0.0.1"
OFF = -1
START_TIMEOUT_S = 60.0


class RealConsul:
    """`consul agent -dev`, which is ready for sessions inside a `with` block. `program` is the path of `consul`."""

    def __init__(self, program: str | Path, directory: Path, node: str = "reference") -> None:
        self.program = program
        self.directory = directory
        self.node = node
        self.log_path = directory / "consul.out"
        self._ports = {name: hold_port(self, HOST) for name in ("http", "server", "serf_lan")}
        self.address = f"{HOST}:{self._ports['http']}"

    def send(self, method: str, target: str, body: Any = None, **more: Any) -> Reply:
        return send(self.address, method, target, body, **more)

    def __enter__(self) -> RealConsul:
        settings = {
            "node_name": self.node,
            "bind_addr": HOST,
            "client_addr": HOST,
            "ports": {**self._ports, "dns": OFF, "grpc": OFF, "https": OFF, "serf_wan": OFF},
            "connect": {"enabled": False},
            "disable_update_check": True,
            "log_level": "warn",
        }
        path = self.directory / "consul.json"
        path.write_text(json.dumps(settings))
        with self.log_path.open("wb") as log:
            self._process = subprocess.Popen(
                [self.program, "agent", "-dev", "-config-file", path],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, "CHECKPOINT_DISABLE": "1"},
            )
        try:
            wait(self._is_ready, START_TIMEOUT_S, f"Consul is ready (its log: {self.log_path})")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def _is_ready(self) -> bool:
        """A session needs the node's check `serfHealth`, which the leader registers some time after its election."""
        assert self._process.poll() is None, f"Consul ended:\n{self.log_path.read_text()}"
        reply = self.send("GET", f"/v1/health/node/{self.node}")
        return reply.status == 200 and any(check["Status"] == "passing" for check in reply.json)
