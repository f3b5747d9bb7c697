"""A secured node that restarts without a majority says that it runs, and tells nothing else to unconfirmed users."""

from __future__ import annotations

import http.client
import json
from contextlib import closing
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest

from ddb.security.credentials import Credentials, hash_token
from ddb.service.authentication import LEADERLESS_METRICS
from tests.support import processes
from tests.support.harness import Cluster, wait


@pytest.mark.slow
def test_a_leaderless_secured_node_tells_unverified_users_only_that_it_is_running(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, secure=True) as cluster:
        assert cluster.registry
        file, node = cluster.registry.directory / "admin.ddb", cluster.nodes[0]
        context, db = Credentials.load(file).context(), cluster.client(timeout_s=30)

        def get(path: str, token: str = "") -> tuple[int, str]:
            connection = http.client.HTTPSConnection(node.address, context=context, timeout=30)
            try:
                connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
                response = connection.getresponse()
                return response.status, response.read().decode()
            finally:
                connection.close()

        def health(token: str) -> dict[str, Any]:
            with closing(http.client.HTTPSConnection(node.address, context=context, timeout=30)) as connection:
                connection.request("POST", "/rpc", '{"op":"health"}', {"Authorization": f"Bearer {token}"})
                return json.load(connection.getresponse())

        def add(name: str) -> None:
            db.call({"op": "user_add", "name": name, "hash": hash_token(name), "allow": {"": "admin"}})

        def restart_alone() -> None:
            revision = cluster.wait_equal()
            wait(lambda: node.status(30)["log"]["persisted"] >= revision, 30, "its disk has everything")
            for one in cluster.nodes:
                one.kill()
            node.start()

        db.put("secret", "hidden")
        restart_alone()

        def shown() -> CompletedProcess[bytes] | None:  # `status` gives each node only a second
            done = processes.run("ddb.tools.cli.main", "--credentials", file, "--server", node.address, "status")
            return done if b"no leader" in done.stdout else None

        done = wait(shown, 30, "status shows the node")
        assert done and done.returncode == 5
        assert f"the running nodes can't check credentials: {node.address}. Start".encode() in done.stderr

        cluster.start_nodes()
        cluster.wait_ready(30)
        for name in ("saved", "removed", "limited"):
            add(name)
        db.call({"op": "user_add", "name": "app", "hash": hash_token("app"), "allow": {"": "rw"}})
        cluster.wait_equal()
        assert node.ask(30, op="snapshot", timeout=30)["ok"]
        add("new")
        db.call({"op": "user_remove", "name": "removed"})
        db.call({"op": "user_allow", "name": "limited", "allow": {"": ""}})
        restart_alone()

        status, metrics = get("/metrics", "saved")
        assert status == 200 and LEADERLESS_METRICS in metrics and "ddb_keys" in metrics
        assert get("/kv/secret?read=stale", "saved") == (200, "hidden")
        assert get("/metrics")[0] == 401
        assert health("saved")["samples"] and health("app")["error"] == "forbidden"
        for token in ("new", "removed", "limited", "nobody"):
            assert get("/metrics", token) == (200, LEADERLESS_METRICS)
            assert health(token)["unchecked"] and json.loads(get("/trace", token)[1])["unchecked"]
            status, body = get("/status", token)
            assert status == 503 and f"{node.address} is running but has no leader" in json.loads(body)["message"]
            assert json.loads(get("/kv/secret?read=stale&timeout=0.05", token)[1])["error"] == "no_leader"

        cluster.start_nodes()
        wait(lambda: "ddb_keys" in get("/metrics", "new")[1], 30, "the node knows its users again")
        for token, status in (("removed", 401), ("limited", 403), ("nobody", 401)):
            wait(lambda: get("/metrics", token)[0] == status, 30, f"{token} is refused")  # noqa: B023
