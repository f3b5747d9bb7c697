"""Upgrades, with the real code of earlier releases: only the previous one shares a cluster with today's.

test_upgrade_rolling.py upgrades a cluster node by node, and test_upgrade_stopped.py all at once. The last test here
gives today's code other feature levels, to try a version that has left the oldest one behind.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ddb import Client, Unreachable, __version__, connect
from ddb.protocol.grammar import LEVELS
from ddb.tools.verify.hostile_values import marked
from tests.support import releases
from tests.support.harness import Cluster, NodeServer, wait
from tests.support.load import Load
from tests.support.processes import ddb
from tests.support.proving import few
from tests.support.releases import PREVIOUS
from tests.support.upgrading import agreed, replace

LEVEL = LEVELS[-1]
OLD, NEXT, LATER = (1, LEVEL), (1, LEVEL + 1), (LEVEL + 1, LEVEL + 1)
TEXT = 'C:\\temp\\new "\u0007🦉'


@pytest.mark.slow
@pytest.mark.parametrize(("sender", "receiver"), [(PREVIOUS, None), (None, PREVIOUS)])
def test_a_new_secured_node_receives_a_snapshot_from_a_leader_of_a_different_version(
    cluster: Callable[..., Cluster], sender: str | None, receiver: str | None
) -> None:
    one = cluster(1, start=False, secure=True, retain=0)
    releases.install(sender, *one.servers)
    one.start()
    leader = one.leader()
    for number in range(20):
        assert leader.ask(op="put", key=f"k{number}", value=marked("v", number))["ok"]
    rev = leader.ask(op="snapshot")["rev"]
    wait(lambda: leader.status()["log"]["first"] > 1, what="the log is compacted")
    newcomer = one.new_node()
    replace(receiver, newcomer)
    agreed(one)
    assert newcomer.status()["snapshot"]["rev"] >= rev
    assert newcomer.ask(op="scan")["items"] == leader.ask(op="scan")["items"]


def test_a_new_cluster_has_the_newest_level(alone: Cluster) -> None:
    assert alone.leader().status()["level"] == LEVEL


@pytest.mark.slow
def test_after_an_upgrade_leases_keep_their_remaining_ttl_across_restarts_and_5_0_0_is_refused(
    cluster: Callable[..., Cluster],
) -> None:
    one = cluster(1, start=False)
    (node,) = one.nodes
    releases.install("5.0.0", node)
    one.start()
    lease = node.ask(op="lease_grant", ttl=3600)["lease"]

    def remaining_s() -> float:
        told = wait(lambda: node.ask(op="lease_list", lease=lease).get("leases"), 30, "the lease is listed")
        return float(told[0].get("remaining", 3600))

    replace(None, node)
    wait(lambda: remaining_s() < 3599, 30, "a second has passed")
    rev = node.ask(op="put", key="k", value=1)["rev"]
    wait(lambda: node.status()["log"]["applied"] > rev, 30, "the log has the lease's time")
    assert node.ask(op="snapshot")["ok"]
    node.kill()
    node.start()
    one.leader(30)
    assert remaining_s() < 3599.001
    assert node.ask(op="lease_keepalive", lease=lease)["ok"]

    assert node.term() == 0
    releases.install("5.0.0", node)
    node.spawn()
    assert node.wait_ended(30) == 1 and f"too old for its cluster, which has feature level {LEVEL}" in node.log


@pytest.mark.parametrize("release", few(["5.8.0", "5.1.0", "5.0.0", "4.0.0"]))
def test_a_client_refuses_an_older_node_and_writes_nothing(cluster: Callable[..., Cluster], release: str) -> None:
    one = cluster(1, start=False, registry=False)
    releases.install(release, *one.nodes)
    one.start()
    sentence = (
        f"{one.addresses} runs a release before 5.9.0: stop all older nodes, then restart them with ddb {__version__}"
    )
    with connect(one.addresses, timeout_s=3600) as db:  # it must not wait for that timeout
        for call in (lambda: db.put("k", 1, ttl_s=60), lambda: db.get("k")):
            with pytest.raises(Unreachable, match=sentence) as raised:
                call()
            assert raised.value.definite
    with connect(one.addresses, timeout_s=3) as db, pytest.raises(Unreachable, match="it runs a release before"):
        db.watch("k")
    for words in (["put", "k", "v"], ["status"]):
        refused = ddb(one.addresses, *words)
        assert (refused.returncode, refused.stderr) == (5, f"ddb: {sentence}.\n")
    assert one.leader().ask(op="count")["count"] == 0


@pytest.mark.slow
def test_a_client_passes_over_an_older_node(cluster: Callable[..., Cluster], client: Client) -> None:
    old = cluster(1, start=False, registry=False)
    releases.install("5.8.0", *old.nodes)
    with connect([old.start().addresses, *client.servers], timeout_s=30) as db:
        db.put("k", TEXT)
    assert client["k"] == TEXT


@pytest.mark.slow
def test_the_previous_command_line_works_with_the_current_server(alone: Cluster, tmp_path: Path) -> None:
    """tests/compatibility/ does the same with the Python client."""

    def old(*arguments: str) -> str:
        return releases.ddb(PREVIOUS, "--server", alone.addresses, *arguments, cwd=tmp_path)

    old("put", "text", TEXT)
    assert old("get", "text") == TEXT + "\n"
    assert __version__ in old("status")
    assert " key" in old("backup", "today.db")


@pytest.mark.slow
@pytest.mark.parametrize("release", ["5.8.0", "4.0.0"])
def test_older_nodes_are_refused_until_they_are_upgraded_too(cluster: Callable[..., Cluster], release: str) -> None:
    three = cluster(3, start=False)
    n1, n2, n3 = three.nodes
    releases.install(release, *three.servers)
    three.start()

    def refuses(new: NodeServer, old: NodeServer) -> None:
        sentence = f"Node '{old.name}' at {old.address} runs a release before 5.9.0, which can't share a cluster with"
        wait(lambda: sentence in new.log and sentence in old.log, what=f"both log: {sentence}")
        wait(lambda: sentence in ddb(new.address, "status").stderr, what=f"status says: {sentence}")

    with Load(three, writers=2) as load:
        empty = three.new_node()
        empty.start()
        refuses(empty, three.leader())
        assert (empty.status()["cluster"], empty.status()["log"]["last"]) == (None, 0)

        n1.kill()
        replace(None, n1)
        refuses(n1, n3)
        assert "runs a release before 5.9.0" in ddb(n1.address, "doctor").stdout
        refused = ddb(n1.address, "put", "k", "v", "--timeout", "1")
        assert "runs a release before 5.9.0" in refused.stderr and "no majority" not in refused.stderr
        wait(lambda: "for the other members to be upgraded" in n1.log)
        load.wait_for(5, time.monotonic(), 30)  # the old majority goes on

        n2.kill()
        n3.stop_signal()
        replace(None, n2)
        n3.cont()
        refuses(n2, n3)
        refuses(n1, n3)
        load.wait_for(5, time.monotonic(), 30)  # and now the new one
        last = n3.status()["log"]["last"]
        load.wait_for(5, time.monotonic(), 30)
        assert n3.status()["log"]["last"] == last, "no entry of the new version goes into the old log"

        n3.kill()
        replace(None, n3)
        three.wait_ready(30)
    agreed(three)
    load.check(three.nodes)

    def warnings() -> list[str]:
        found = [warning for status in three.statuses().values() for warning in status["warnings"]]
        return [
            warning for warning in found if " was blocked for " not in warning
        ]  # a pause of the machine causes that

    wait(lambda: not warnings(), what="no warning is left")


@pytest.mark.slow
def test_mixed_versions_interoperate_and_can_be_rolled_back_until_ddb_upgrade(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        n1, n2, n3 = nodes = list(cluster.nodes)

        def become(node: NodeServer, levels: tuple[int, int]) -> None:
            """Start `node` in another version."""
            if node.alive:
                assert node.term() == 0
            node.module, node.flags = "tests.support.other_version", [*cluster.flags, *map(str, levels)]
            node.spawn()

        def at(node: NodeServer, *words: str) -> str:
            done = wait(lambda: (done := ddb(node.address, *words)).returncode == 0 and done, what=f"{words} at {node}")
            return str(done.stdout)

        def reply(node: NodeServer, **request: str) -> dict[str, Any]:
            return wait(lambda: (reply := node.ask(**request)).get("ok") and reply, what=f"{request} at {node}")

        def agree(key: str) -> None:
            """Each node takes a write that all others know."""
            for node in nodes:
                value = TEXT + node.name
                reply(node, op="put", key=key, value=value)
                assert [reply(other, op="get", key=key)["value"] for other in nodes] == [value] * 3

        for node in (n1, n2):
            become(node, NEXT)
            agree("mixed")
        for leader in (n3, n1):  # one of the old version, and one of the next
            at(n1, "transfer", leader.name)
            agree(f"led by {leader.name}")
        refused = ddb(n1.address, "upgrade")
        assert refused.returncode == 2 and "are unreachable or run an older version: n3. " in refused.stderr
        become(n1, OLD)
        agree("back")

        for node in (n1, n3):
            assert "ddb upgrade" not in at(n2, "status")
            become(node, NEXT)
        wait(lambda: "All nodes run the new version. " in at(n1, "status"), what="the advice to upgrade")
        n4 = cluster.new_node()
        become(n4, LATER)
        n4.wait_listening()
        sentence = f"The ddb version on node 'n4' is too new for its cluster, which is at feature level {LEVEL}. "
        wait(lambda: sentence in ddb(n4.address, "status").stderr, what=sentence)

        for _ in range(2):  # the second time, there is nothing left to do
            assert at(n1, "upgrade") == "all features of this version are enabled\n"
        assert {node.status()["level"] for node in nodes} == {LEVEL + 1}
        wait(lambda: len(n1.status()["members"]) == 4, what="n4 joins by itself")
        agree("upgraded")

        become(n3, OLD)
        assert n3.wait_ended() == 1
        sentence = f"The ddb version on node 'n3' is too old for its cluster, which is at feature level {LEVEL + 1}. "
        assert sentence in n3.log
        n3.wipe()
        n3.start()
        wait(lambda: sentence in ddb(n3.address, "status").stderr, what="a newcomer is told, too")
        assert n3.status()["id"] not in [member["id"] for member in n1.status()["members"]]
