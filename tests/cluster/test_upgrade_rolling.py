"""Upgrades node by node and back, under writes, with the real code of the previous release."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from ddb import __version__
from ddb.protocol.grammar import LEVEL_MIN
from tests.support import releases
from tests.support.harness import Cluster, NodeServer, Server, wait
from tests.support.load import Load, Register
from tests.support.processes import ddb
from tests.support.releases import PREVIOUS
from tests.support.upgrading import agreed, replace


def lead(cluster: Cluster, node: NodeServer) -> None:
    wait(lambda: node.ask(op="transfer", to=node.name) and cluster.leader() is node, 30, f"{node} leads")


def founded_by(release: str, cluster: Callable[..., Cluster]) -> Cluster:
    """A cluster on the previous release. Nobody has run `ddb upgrade`, so it still has the level of `release`."""
    three = cluster(3, start=False, election_timeout=2)
    releases.install(release, *three.servers)
    three.start()
    for server in three.servers if release != PREVIOUS else ():
        replace(PREVIOUS, server)
        three.wait_ready(30)
    return three


@pytest.mark.slow
@pytest.mark.parametrize("founder", [PREVIOUS, "5.1.0"])
def test_a_rolling_upgrade_and_rollback_succeed_under_write_load(cluster: Callable[..., Cluster], founder: str) -> None:
    three = founded_by(founder, cluster)
    assert three.registry
    n1, n2, n3 = three.nodes
    assert three.leader().ask(op="lease_grant", ttl=3600)["ok"]  # the log notes its time

    with Load(three, writers=1) as load, Register(three):

        def step(release: str | None, server: Server, leaders: tuple[NodeServer, ...] = ()) -> None:
            replace(release, server)
            assert server.ask(op="status")["version"] == (release or __version__)
            three.wait_ready(30)
            load.wait_for(5, time.monotonic())
            for leader in leaders:
                lead(three, leader)
                load.wait_for(5, time.monotonic())

        step(None, n1, leaders=(n1, n2))  # today's version leads a majority of the old one, and follows it
        step(None, n2, leaders=(n3,))
        step(None, three.registry)
        step(None, n3)
        assert {node.status()["level"] for node in three.nodes} == {LEVEL_MIN}
        for number, node in enumerate(three.nodes):  # no write of today's client may bar the way back
            with three.client(number, discover=False, exactly_once=True, timeout_s=30) as db:
                with db.pipeline() as pipe:
                    counts = [pipe.incr(f"piped/{node.name}") for _ in range(30)]
                assert sorted(count.result for count in counts) == list(range(1, 31))
                assert db.delete_prefix("piped/") == 1
                db.queue("letters").put(node.name)
                assert db.once(node.name, list, every_s=3600)
                db.put(f"expiring/{node.name}", 1, ttl_s=3600)
        for node in three.nodes:  # so that the old version has to read snapshots of today's, too
            assert node.ask(op="snapshot")["ok"]
        for server in (n2, three.registry, n3, n1):
            step(PREVIOUS, server)
    agreed(three)
    load.check(three.nodes)
    with three.client(timeout_s=30) as db:
        for node in three.nodes:
            assert db.queue("letters").get(30) == node.name
            assert not db.once(node.name, list, every_s=3600)
            assert 0 < db.get(f"expiring/{node.name}").ttl_s <= 3601


@pytest.mark.slow
def test_until_a_new_node_leads_what_needs_the_new_level_is_refused_with_advice(cluster, tmp_path) -> None:
    three = founded_by("5.2.0", cluster)
    new, old, _ = three.nodes
    replace(None, new)
    lead(three, old)
    rev = old.ask(30, op="put", key="k", value=1)["rev"]
    (tmp_path / "a.jsonl").write_text('{"key":"a","value":1}\n')
    commands = [
        ["queue", "put", "mail", "hello"],
        ["undo", str(rev), "--yes"],
        ["import", str(tmp_path / "a.jsonl")],
        ["mirror", new.address, "k", "--into", "copy/", "--once"],
    ]
    for words in commands:
        refused = ddb(new.address, "--timeout", "30", *words)
        assert refused.returncode and "`ddb upgrade`" in refused.stderr, words
    assert [item["key"] for item in old.ask(30, op="scan")["items"]] == ["k"]
    assert ddb(new.address, "upgrade").returncode == 0
    agreed(three)
    for words in commands:
        assert ddb(new.address, "--timeout", "30", *words).returncode == 0, words
