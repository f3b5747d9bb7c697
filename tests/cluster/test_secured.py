"""A secured cluster of real processes: what it lets in, whom it refuses, and that it lives through the same faults."""

from __future__ import annotations

import itertools
import json
import re
import shutil
import socket
import ssl
import stat
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ddb import connect
from ddb.errors import OutcomeUnknown, StartupError, Unauthorized
from ddb.protocol.grammar import LEVELS
from ddb.protocol.host_port import parse_address
from ddb.security.certificates import Authority, Key
from ddb.security.credentials import Credentials
from ddb.security.joining import ask, own_certificate
from ddb.security.tls import Certificate, machine_of
from tests.support import processes
from tests.support.copies import TRANSIENT
from tests.support.harness import Cluster, NodeServer, exchange, read_reply, wait

VALUE = {"ü": ['"\\\0', 10**30, "😀", {}]}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("secured"), secure=True, election_timeout=1.5) as running:
        yield running


def admin(cluster: Cluster) -> Credentials:
    assert cluster.registry
    return Credentials.load(cluster.registry.directory / "admin.ddb")


def certificate_of(node: NodeServer) -> ssl.SSLContext:
    """How somebody speaks TLS who has this node's key."""
    return Certificate(node.directory / "certificate.pem").client


def tool(*command: object, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Run a program that is no part of ddb."""
    return subprocess.run([str(word) for word in command], input=stdin, capture_output=True, text=True, timeout=20)


@pytest.mark.slow
def test_a_write_without_credentials_always_fails_with_unauthorized(cluster: Cluster) -> None:
    for node in cluster.nodes * 4:
        with connect(node.address) as stranger, pytest.raises(Unauthorized, match="--credentials FILE"):
            stranger.put("a", VALUE)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("curl") is None, reason="there is no curl here")
def test_curl_connects_using_the_ca_certificate_and_a_token(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_text(admin(cluster).authority)
    (tmp_path / "token").write_text(f"Authorization: Bearer {admin(cluster).token}")
    for node in cluster.nodes:
        url = f"https://{node.address}/kv/curl"
        known = ("curl", "-sS", "--cacert", tmp_path / "ca.pem", "-H", f"@{tmp_path / 'token'}")
        json_type = ("-H", "Content-Type: application/json")
        assert json.loads(tool(*known, *json_type, "-X", "PUT", "-d", json.dumps(VALUE), url).stdout)["ok"]
        assert json.loads(tool(*known, url).stdout) == VALUE
        assert json.loads(tool(*known[:4], url).stdout)["error"] == "unauthorized"
        assert "certificate" in tool("curl", "-sS", url).stderr


def test_programs_on_the_same_host_use_the_unix_socket_without_credentials(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cluster.registry
    for server in cluster.servers:
        assert stat.S_IMODE(Path(server.socket).stat().st_mode) == 0o600
        for secret in (server.directory / name for name in ("certificate.pem", "authority.pem", "codes.json")):
            assert not secret.exists() or stat.S_IMODE(secret.stat().st_mode) == 0o600
    node = cluster.nodes[0]
    assert node.ask(op="put", key="local", value=VALUE)["ok"]
    monkeypatch.chdir(node.directory)  # nc and curl take only a short path
    if shutil.which("nc"):
        options = "-U" if sys.platform == "darwin" else "-NU"  # Apple's nc hangs up by itself, and has another -N
        found = tool("nc", options, "ddb.sock", stdin='{"op":"get","key":"local"}\n').stdout
        assert json.loads(found)["value"] == VALUE
    if shutil.which("curl"):
        found = tool("curl", "-sS", "--unix-socket", "ddb.sock", "http://localhost/kv/local").stdout
        assert json.loads(found) == VALUE


def test_the_only_administrator_cannot_be_removed_or_demoted(cluster: Cluster) -> None:
    for words in (["remove", "admin"], ["allow", "admin", "--allow", "a/:r"]):
        done = processes.run("ddb.tools.cli.main", "--server", cluster.nodes[0].socket, "user", *words)
        assert done.returncode == 2 and b"admin is the only administrator. Add another first" in done.stderr


def test_status_and_doctor_over_a_unix_socket_report_the_view_of_the_local_node(cluster: Cluster) -> None:
    leader, *others = cluster.leader(), *cluster.followers()
    for node in (leader, others[0]):
        closed = ", ".join(sorted(other.name for other in cluster.nodes if other is not node))
        hint = f"Credentials are required to query {closed}, so this status comes from {node.name}."
        status = processes.run("ddb.tools.cli.main", "--server", node.socket, "status")
        assert status.returncode == 0 and hint in status.stderr.decode()
        rows = [line.split()[:2] for line in status.stdout.decode().splitlines()[1:4]]
        assert [name for name, _ in rows] == ["n1", "n2", "n3"] and [leader.name, "leader"] in rows
        assert b"unreachable" not in status.stdout
        shown = json.loads(processes.run("ddb.tools.cli.main", "--server", node.socket, "status", "--json").stdout)
        assert shown["ok"] and len(shown["members"]) == 3
        found = processes.run("ddb.tools.cli.main", "--server", node.socket, "doctor").stdout.decode()
        assert hint in found and "quorum" not in found


@pytest.mark.slow
def test_unauthenticated_peers_and_impostors_are_refused_with_an_error_message(cluster: Cluster) -> None:
    assert cluster.registry
    leader, other, third = cluster.leader(), *cluster.followers()
    ids = {node: node.status()["id"] for node in cluster.nodes}
    known = ssl.create_default_context(cadata=admin(cluster).authority)
    known.check_hostname = False

    def refusal(server: Any, context: ssl.SSLContext | None, request: dict[str, Any]) -> str:
        with pytest.raises((StartupError, ssl.SSLError)) as caught:
            ask(parse_address(server.address), context, request)
        return str(caught.value)

    def peer(id: str, to: NodeServer = leader) -> dict[str, Any]:
        said = {"op": "peer", "id": id, "name": "x", "address": other.address, "cluster": leader.status()["cluster"]}
        return {**said, "to": ids[to], "version": 1, "levels": LEVELS, "log_end": []}

    stranger = Authority.new()
    key = Key.new()
    pem = cluster.directory / "stranger.pem"
    pem.write_text(key.pem + stranger.issue(f"node {ids[other]}", key.public, ["a"]) + admin(cluster).authority)
    of_registry = Certificate(cluster.registry.directory / "certificate.pem").client
    register = {"op": "register", "id": ids[other], "name": "x", "address": "127.0.0.1:1"}

    assert "only encrypted connections" in refusal(leader, None, peer(ids[other]))
    assert "presented no certificate" in refusal(leader, known, peer(ids[other]))
    assert f"the certificate of node {ids[third]}" in refusal(leader, certificate_of(third), peer(ids[other]))
    assert "the certificate of registry" in refusal(leader, of_registry, peer(ids[other]))
    assert "unknown ca" in refusal(leader, Certificate(pem).client, peer(ids[other])).lower().replace("_", " ")
    assert "only encrypted connections" in refusal(cluster.registry, None, register)
    for context in (known, certificate_of(third), of_registry):
        for request in (register, {**register, "op": "unregister"}, {**register, "op": "bootstrap", "cluster": "c"}):
            assert f"requires the certificate of node {ids[other]}" in refusal(cluster.registry, context, request)
    assert "only allowed locally" in refusal(cluster.registry, certificate_of(third), {"op": "invite"})
    for context in (known, certificate_of(third)):  # a member's certificate gives no right to the data
        assert "Authentication required" in refusal(leader, context, {"op": "get", "key": "a"})
    assert cluster.find_leader() is leader


@pytest.mark.slow
def test_a_node_exits_without_a_join_code_and_a_failed_start_does_not_use_up_the_code(
    cluster: Cluster, tmp_path: Path
) -> None:
    assert cluster.registry
    registry, taken = cluster.registry.address, parse_address(cluster.nodes[0].address)[1]
    ended = processes.run("ddb.node", "-ra", registry, "--port", 0, "--data-dir", tmp_path / "a")
    assert ended.returncode == 1 and b"start this node with --join" in ended.stderr
    invited = processes.run("ddb.tools.cli.main", "invite", "--data-dir", cluster.registry.directory)
    code = invited.stdout.split()[-1].decode()
    ended = processes.run(
        "ddb.node", "-ra", registry, "--port", taken, "--data-dir", tmp_path / "b", "--join", code
    )  # fmt: skip
    assert ended.returncode == 1 and b"Could not listen" in ended.stderr
    assert own_certificate(tmp_path / "b", parse_address(registry), code, "another", ["localhost"])


@pytest.mark.slow
def test_a_secured_cluster_survives_a_leader_crash_and_a_full_restart(cluster: Cluster) -> None:
    db = cluster.client()
    db.put("kept", VALUE)
    cluster.leader().kill()
    assert db.get("kept").value == VALUE and db.put("after", 1).applied
    for server in cluster.servers:
        server.kill()
    assert cluster.registry
    cluster.registry.start()
    cluster.start_nodes()
    cluster.wait_ready()
    assert db.get("kept").value == VALUE and db.get("after").value == 1


@pytest.mark.slow
def test_a_node_with_damaged_data_is_repaired_and_keeps_its_certificate(cluster: Cluster) -> None:
    damaged = cluster.followers()[0]
    id = damaged.status()["id"]
    cluster.client().put("large", "x" * 10_000)
    cluster.client().put("behind", 1)  # so that the damage is not at the end, where it would look like a power cut
    cluster.wait_equal()
    damaged.kill()
    log = sorted((damaged.directory / "log").glob("*.log"))[-1]
    log.write_bytes(log.read_bytes().replace(b"x" * 10_000, b"x" * 9_999 + b"y"))
    damaged.flags.append("--repair")
    damaged.start()
    damaged.flags.remove("--repair")
    cluster.wait_ready()
    assert damaged.status()["id"].startswith(f"{id}+")


@pytest.mark.slow
def test_a_removed_copy_of_a_node_cannot_rejoin_and_the_original_keeps_running(cluster: Cluster) -> None:
    original = cluster.followers()[0]
    id = original.status()["id"]
    copy = cluster.new_node("copy")
    shutil.copytree(original.directory, copy.directory, ignore=TRANSIENT)
    original.restart()

    def identity(node: NodeServer) -> Any:
        return json.loads((node.directory / "identity.json").read_text())

    latest = identity(original)["starts"][-1]
    others = [node for node in cluster.nodes if node not in (original, copy)]
    wait(lambda: all(identity(node)["seen"][id][0] == latest for node in others), what="the others know of the restart")
    copy.start()  # its data are older, so it joins anew
    wait(lambda: copy.name in [m["name"] for m in cluster.leader().status()["members"]], what="the copy joins")
    wait(lambda: cluster.leader().ask(op="member_remove", name=copy.name)["ok"], what="the members can be changed")
    assert copy.wait_ended() == 3
    copy.spawn()
    assert copy.wait_ended() == 3
    cluster.nodes.remove(copy)
    assert "was removed from its cluster" in copy.log
    assert id in [m["id"] for m in cluster.leader().status()["members"]] and original.alive


@pytest.mark.slow
def test_only_member_remove_suggests_specifying_an_id_for_an_unknown_member(cluster: Cluster) -> None:
    assert "specify its id" in cluster.leader().ask(op="member_remove", name="n99")["message"]
    assert "remove" not in cluster.leader().ask(op="member_promote", name="n99")["message"]


@pytest.mark.slow
def test_a_removed_member_is_refused_at_once_also_under_other_ids(cluster: Cluster) -> None:
    leader, removed = cluster.leader(), cluster.followers()[0]
    id, to = removed.status()["id"], leader.status()["id"]
    certificate = certificate_of(removed)
    said = {"op": "peer", "name": "x", "address": "127.0.0.1:1", "cluster": leader.status()["cluster"], "version": 1}
    said.update(levels=LEVELS, log_end=[])

    def connect(to: NodeServer = leader) -> ssl.SSLSocket:
        return certificate.wrap_socket(socket.create_connection(parse_address(to.address), timeout=30))

    def refusal(by: NodeServer) -> str:
        """Introduce the removed machine to another node, and return its refusal."""
        with connect(by) as after:
            return str(exchange(after, {**said, "id": id, "to": by.status()["id"]})["message"])

    with connect() as before:
        assert exchange(before, {**said, "id": f"{id}+7", "to": to})["ok"]  # the same machine speaks as a newcomer, too
        # The cluster may still be replacing the former self of the node that was repaired.
        wait(lambda: leader.ask(op="member_remove", name=id)["ok"], what="the members can be changed")
        assert "was removed" in read_reply(before)["message"]
        for other in (id, f"{id}+1", f"{id}+8"):
            with connect() as after:
                assert "was removed" in exchange(after, {**said, "id": other, "to": to})["message"]
    assert removed.wait_ended() == 3
    wait(lambda: "was removed from its cluster" in removed.log)
    assert cluster.client().put("without", 1).applied

    registry = cluster.registry
    assert registry
    grant = registry.directory / "registry.json"
    wait(lambda: machine_of(id) in grant.read_text(), what="the members tell the registry")
    there, newcomer = cluster.running, cluster.new_node("newcomer")
    for server in (*there, registry):
        server.kill()
    leader.start()
    assert "was removed" in refusal(leader)  # its log says so, though nobody tells how far that is committed
    registry.start()
    newcomer.start()
    assert "is waiting for the registry" in refusal(newcomer)
    wait(lambda: newcomer.status()["id"] in [node["id"] for node in registry.ask(op="nodes")["nodes"]])
    assert "is waiting for the registry" in refusal(newcomer)  # the registry says who was removed
    newcomer.wipe()
    cluster.nodes.remove(newcomer)
    for node in there:
        node.restart()
    cluster.wait_ready(voters=2)
    stranger = f"{uuid.uuid4()}+1a2b3c4d"  # it has set its data aside, used a join code, and done nothing else yet
    assert cluster.client().call({"op": "member_remove", "name": stranger})["ok"]
    wait(lambda: machine_of(stranger) in grant.read_text(), what="the registry refuses it")
    registry.restart()  # it remembers that, and has not heard of the members
    register = {
        "op": "register",
        "name": "n9",
        "address": "127.0.0.1:1",
        "cluster": "evil",
        "holds": {"restored": True},
    }
    for other in (id, f"{id}+1"):
        for request in (register, {**register, "cluster": None}, {"op": "bootstrap", "cluster": "evil"}):
            with pytest.raises(StartupError, match="was removed from the cluster"):
                ask(parse_address(registry.address), certificate, {**request, "id": other})
    member = {**register, "id": to}
    with pytest.raises(StartupError, match=r"run this on the registry's host: ddb invite --data-dir .* --cluster-of "):
        ask(parse_address(registry.address), certificate_of(leader), member)
    assert registry.ask(op="status")["cluster"] == said["cluster"]

    removed.wipe()  # with a new code, it may join as a new member
    removed.start()
    cluster.wait_ready()
    assert removed.status()["id"] != id


@pytest.mark.slow
def test_all_members_can_restart_while_the_registry_is_down(tmp_path: Path) -> None:
    with Cluster(tmp_path, 4, secure=True) as cluster:
        cluster.wait_ready()
        assert cluster.registry and cluster.leader().ask(op="member_remove", name=str(uuid.uuid4()))["ok"]
        cluster.wait_equal()
        cluster.registry.kill()
        first, last, *others = cluster.nodes
        for node in (last, *others, first):
            node.term()
        for node in (first, *others):
            node.start()
        wait(cluster.find_leader, what="they go on")
        last.start()

        def is_alive() -> bool:
            members = cluster.leader().ask(op="members")["members"]
            return any(member["name"] == last.name and member["alive"] for member in members)

        wait(is_alive, what="the last one takes part")


@pytest.mark.slow
def test_a_running_cluster_can_be_secured_without_downtime(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        assert cluster.registry
        plain, stop, failures = cluster.client(timeout_s=30), threading.Event(), []
        written = itertools.count(1)

        def write() -> None:
            while not stop.wait(0.01):
                try:
                    assert plain.incr("written").value == next(written)
                except Exception as error:
                    failures.append(error)
                    return

        writer = threading.Thread(target=write)
        writer.start()
        try:
            cluster.registry.is_secured = True
            for server in (cluster.registry, *cluster.nodes):
                server.term()
                server.start()
                cluster.wait_ready()
            with socket.create_connection(parse_address(cluster.nodes[0].address), timeout=30) as watcher:
                assert exchange(watcher, {"op": "watch", "prefix": "a"})["ok"]
                socket_path = cluster.nodes[0].socket
                for command in (("user", "add", "ada", "--admin"), ("secure",)):
                    assert not failures
                    done = processes.ddb(socket_path, *command, cwd=tmp_path)
                    assert done.returncode == 0, done.stderr
                assert watcher.recv(1) == b""
            writer.join(60)
            # The node may have closed the connection under a write that was on its way.
            assert isinstance(failures[0], OutcomeUnknown) or "only encrypted connections" in str(failures[0])
            with connect(cluster.nodes[0].address) as late, pytest.raises(Unauthorized, match="only encrypted"):
                late.incr("written")
        finally:
            stop.set()
            writer.join()
        with cluster.client(credentials=tmp_path / "ada.ddb") as db:
            assert db.get("written").value >= next(written) - 1 > 0
        cluster.wait_ready()
        unsecured = cluster.new_node()
        cluster.registry.is_secured = False
        unsecured.start()
        refusals = "start this node with --join|only encrypted connections"  # of the registry, or of the members
        wait(lambda: re.search(refusals, unsecured.log))


@pytest.mark.slow
def test_a_secured_registry_switches_clusters_only_with_operator_approval(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        (node,), registry = cluster.nodes, cluster.registry
        assert registry

        def agree() -> None:
            """Run the command that the node's warning shows."""
            found = r"ddb (invite --data-dir \S+ --cluster-of \S+)"
            shown = wait(lambda: re.search(found, " ".join(node.status()["warnings"])), what="the node shows it")
            assert shown
            done = processes.run("ddb.tools.cli.main", *shown[1].split())
            assert done.returncode == 0, done.stderr
            wait(lambda: registry.ask(op="status")["cluster"] == node.status()["cluster"], what="the registry agrees")

        node.ask(op="put", key="k", value=VALUE)
        stolen = cluster.new_node()
        stolen.start()
        wait(lambda: len(node.status()["members"]) == 2, what="it joins")
        backup = tmp_path / "1.db"
        made = processes.run("ddb.tools.cli.main", "--server", node.socket, "backup", str(backup))
        assert made.returncode == 0, made.stderr
        removed, certificate = stolen.status()["id"], certificate_of(stolen)
        wait(lambda: node.ask(op="member_remove", name=removed)["ok"], what="it is removed after the backup")
        grant = registry.directory / "registry.json"
        wait(lambda: machine_of(removed) in grant.read_text(), what="the node tells the registry")
        stolen.kill()
        id = node.status()["id"]
        node.kill()
        node.wipe()
        restored = processes.run("ddb.tools.cli.main", "restore", str(backup), "--data-dir", str(node.directory))
        assert restored.returncode == 0, restored.stderr
        node.start()

        said = {"op": "peer", "name": "x", "address": "127.0.0.1:1", "version": 1, "to": node.status()["id"]}

        def refusal() -> str:
            """What the node tells the removed machine."""
            with certificate.wrap_socket(socket.create_connection(parse_address(node.address), timeout=30)) as sock:
                return str(exchange(sock, {**said, "id": f"{removed}+1", "cluster": None}).get("message"))

        assert "can't accept peers until the registry switches to its new cluster" in refusal()
        for ended in (id, removed):
            registry.ask(op="unregister", id=ended)
        agree()
        assert node.ask(op="get", key="k")["value"] == VALUE

        wait(lambda: "was removed" in refusal(), what="the new cluster refuses the machine, too")

        registry.kill()  # and it loses all but its authority
        grant.unlink()
        registry.start()
        newcomer = cluster.new_node()
        newcomer.start()
        agree()
        wait(lambda: len(node.status()["members"]) == 2, what="the newcomer joins")
