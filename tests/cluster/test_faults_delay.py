"""Long ways between the nodes, through a relay in user space (tests/support/relay.py): neither rights nor tools are
needed."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.faulting import cases, judged
from tests.support.harness import Cluster
from tests.support.relay import Network

Clusters = Callable[..., Cluster]

HOSTS = [f"127.0.9.{n}" for n in range(1, 4)]


@pytest.mark.slow
@pytest.mark.parametrize("election", cases("bully", "raft", brief=1))
@pytest.mark.parametrize("most_s", cases(0.05, 0.2, brief=1))  # there and back in less than an election takes (§5.6)
def test_the_cluster_stays_correct_under_high_network_latency(
    cluster: Clusters, tmp_path: Path, election: str, most_s: float
) -> None:
    three = cluster(3, start=False, hosts=HOSTS, election=election, checkpoint_every=500, retain=50)
    with Network(three) as network:
        three.start()
        with judged(three, tmp_path) as load:
            network.slow(most_s / 10, most_s)
            load.wait_for(20, since_s=time.monotonic())
            leader = three.leader()
            leader.kill()
            load.wait_for(20, since_s=time.monotonic())
            leader.start()
            load.wait_for(20, since_s=time.monotonic())
            network.heal()


@pytest.mark.slow
def test_keepalives_and_reads_overtake_a_large_put_on_a_narrow_link(cluster: Clusters) -> None:
    three = cluster(3, start=False, hosts=HOSTS)
    with Network(three) as network, ThreadPoolExecutor(1) as thread:
        three.start()
        leader = three.leader()
        lease = leader.ask(60, op="lease_grant", ttl=3600, timeout=60)["lease"]
        three.wait_equal()
        last = leader.status()["log"]["last"]
        network.throttle(20_000)  # the put would take over three minutes
        put = thread.submit(leader.ask, 120, op="put", key="large", value="x" * 4_000_000, timeout=120)
        try:
            three.wait(lambda: leader.status()["log"]["last"] > last, what="the put is on its way")
            for node in three.nodes * 4:
                assert node.ask(30, op="lease_keepalive", lease=lease, timeout=20)["ok"]
                assert node.ask(30, op="count", timeout=20)["count"] == 0
        finally:
            network.heal()
        assert put.result()["ok"]
