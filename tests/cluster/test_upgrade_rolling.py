"""Upgrades node by node and back, under writes, with the real code of each release since 5.0.0."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from ddb import __version__
from tests.support import releases
from tests.support.harness import Cluster, NodeServer, Server, wait
from tests.support.load import Load, Register
from tests.support.upgrading import agreed, replace


def lead(cluster: Cluster, node: NodeServer) -> None:
    wait(lambda: node.ask(op="transfer", to=node.name) and cluster.leader() is node, 30, f"{node} leads")


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("old", releases.since("5.0.0"))
def test_a_rolling_upgrade_and_rollback_succeed_under_write_load(cluster: Callable[..., Cluster], old: str) -> None:
    three = cluster(3, start=False)
    assert three.registry
    n1, n2, n3 = three.nodes
    releases.install(old, *three.servers)
    three.start()
    level = three.leader().status()["level"]
    assert three.leader().ask(op="lease_grant", ttl=3600)["ok"]  # from level 2 on, the log notes its time
    has_expiry = old in releases.since("5.2.0")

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
        assert {node.status()["level"] for node in three.nodes} == {level}
        for number, node in enumerate(three.nodes):  # no write of today's client may bar the way back
            with three.client(number, discover=False, exactly_once=True, timeout_s=30) as db:
                with db.pipeline() as pipe:
                    counts = [pipe.incr(f"piped/{node.name}") for _ in range(30)]
                assert sorted(count.result for count in counts) == list(range(1, 31))
                assert db.delete_prefix("piped/") == 1
                db.queue("letters").put(node.name)
                assert db.once(node.name, list, every_s=3600)
                if has_expiry:
                    db.put(f"expiring/{node.name}", 1, ttl_s=3600)
        for node in three.nodes:  # so that the old version has to read snapshots of today's, too
            assert node.ask(op="snapshot")["ok"]
        for server in (n2, three.registry, n3, n1):
            step(old, server)
    agreed(three)
    load.check(three.nodes)
    with three.client(timeout_s=30) as db:
        for node in three.nodes:
            assert db.queue("letters").get(30) == node.name
            assert not db.once(node.name, list, every_s=3600)
            if has_expiry:
                assert 0 < db.get(f"expiring/{node.name}").ttl_s <= 3601
