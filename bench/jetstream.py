"""NATS JetStream, for bench/queues.py. Its servers sync each write, as ddb's do."""

from __future__ import annotations

import contextlib
import http.client
import importlib.util
import json
import shutil
import subprocess
from pathlib import Path

from bench import servers
from bench.servers import Server, free_ports


def library() -> Path | None:
    """The directory from which nats-py is imported, if it is installed."""
    spec = importlib.util.find_spec("nats")
    return Path(spec.origin).resolve().parent.parent if spec and spec.origin else None


class Cluster(servers.Cluster):
    """Servers with `sync_interval: always`."""

    name = "jetstream"
    title = "JetStream"

    @classmethod
    def version(cls) -> str:
        if not shutil.which("nats-server") or not library():
            raise RuntimeError("it needs `nats-server` on the PATH, and the package nats-py")
        return subprocess.check_output(["nats-server", "-v"], text=True).strip()

    def configure(self, count: int) -> None:
        ports = free_ports(3 * count)
        peers, self._monitors = ports[count : 2 * count], ports[2 * count :]
        routes = [f"nats://127.0.0.1:{port}" for port in peers]
        for number in range(count):
            name = f"n{number + 1}"
            settings = {
                "server_name": name,
                "listen": f"127.0.0.1:{ports[number]}",
                "http": f"127.0.0.1:{self._monitors[number]}",
                "jetstream": {"store_dir": str(self.directory / name), "sync_interval": "always"},
                "cluster": {"name": "bench", "listen": f"127.0.0.1:{peers[number]}", "routes": routes},
            }
            path = self.directory / f"{name}.conf"
            path.write_text(json.dumps(settings, indent=1, ensure_ascii=False), encoding="utf-8")
            self.nodes.append(Server(name, ["nats-server", "-c", str(path)], self.directory, ports[number]))

    def find_leader(self) -> Server | None:
        for node, port in zip(self.nodes, self._monitors, strict=True):
            monitor = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
            with contextlib.suppress(OSError), contextlib.closing(monitor):
                monitor.request("GET", "/jsz")
                view = json.load(monitor.getresponse()).get("meta_cluster", {})
                followers = sum(peer["current"] and not peer.get("offline") for peer in view.get("replicas", ()))
                if view.get("leader") == node.name and followers == len(self.nodes) - 1:
                    return node
        return None
