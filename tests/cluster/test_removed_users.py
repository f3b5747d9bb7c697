"""A restore does not revive the token of a user who was removed after the backup."""

import re
import shlex

import pytest

import ddb
from ddb.errors import Unauthorized
from ddb.security.credentials import hash_token
from tests.support import processes, releases, upgrading
from tests.support.harness import Cluster, wait
from tests.support.timeouts import HANG_S

pytestmark = pytest.mark.slow


def run(*words):
    done = processes.run("ddb.tools.cli.main", *words)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


def users(node):
    return [user["name"] for user in node.ask(op="user_list").get("users", [{"name": "unknown"}])]


def restore(cluster, backup):
    """Replace the only node's data. The registry gets no consent to serve the new cluster."""
    (node,) = cluster.nodes
    node.kill()
    node.wipe()
    run("restore", backup, "--data-dir", node.directory)
    node.start()
    return node


@pytest.mark.parametrize("is_registry_down", [False, True])
def test_a_rotated_token_never_works_again(tmp_path, is_registry_down):
    with Cluster(tmp_path, 1, secure=True) as cluster:
        (node,), registry, backup = cluster.nodes, cluster.registry, tmp_path / "1.db"
        leaked = registry.directory / "admin.ddb"
        assert node.ask(op="user_add", name='app "🗝', hash=hash_token("app"), allow={"a/": "r"})["ok"]
        run("--server", node.socket, "backup", backup)
        if is_registry_down:
            registry.kill()
        assert node.ask(op="user_remove", name="admin")["ok"]
        if is_registry_down:
            wait((node.directory / "removed.json").exists)
            assert node.ask(op="snapshot")["ok"]
            node.restart()
            registry.start()
        wait(lambda: "user:" in (registry.directory / "registry.json").read_text())

        restore(cluster, backup)
        with ddb.connect(node.address, credentials=leaked, timeout_s=HANG_S) as db, pytest.raises(Unauthorized):
            db.put("backdoor", 1)
        wait(lambda: users(node) == ['app "🗝'] and "has no administrator" in node.log)
        assert """came back with their old rights: 'app "🗝'.""" in node.log
        (advice,) = re.findall(r"run: ddb (--server .*)", "\n".join(node.status()["warnings"]))
        run(*shlex.split(advice.replace("NAME", "admin")), "--file", tmp_path / "new.ddb")
        with ddb.connect(node.address, credentials=tmp_path / "new.ddb", timeout_s=HANG_S) as db:
            assert not any("administrator" in warning for warning in db.status()["warnings"])
            db.put("again", 1)


def test_without_the_registrys_data_the_users_that_come_back_are_listed(tmp_path):
    with Cluster(tmp_path, 1, secure=True) as cluster:
        run("--server", cluster.nodes[0].socket, "backup", tmp_path / "1.db")
    run("restore", tmp_path / "1.db", "--data-dir", tmp_path / "trial")
    with ddb.start_node(tmp_path / "trial") as node:
        wait(lambda: "came back with their old rights: 'admin' (administrator)." in node.log_path.read_text())


def test_a_name_and_a_token_can_be_used_again_and_the_last_release_reads_the_files(tmp_path):
    with Cluster(tmp_path, 1, secure=True) as cluster:
        (node,), registry = cluster.nodes, cluster.registry
        add = {"op": "user_add", "name": "app", "hash": hash_token("app"), "allow": {"a/": "r"}}
        assert node.ask(**add)["ok"]
        run("--server", node.socket, "backup", tmp_path / "1.db")
        assert node.ask(op="user_remove", name="app")["ok"] and node.ask(**add)["ok"]
        wait(lambda: "user:" in (registry.directory / "registry.json").read_text())
        for release in (None, releases.PREVIOUS, None):
            for server in (registry, node):
                upgrading.replace(release, server)
            cluster.wait_ready()
            wait(lambda: registry.ask(op="nodes")["nodes"])
            assert users(node) == ["admin", "app"] and "Removing the user" not in node.log
