"""The servers still offer every operation, route and field in protocol.txt, because the manual lists them by hand.

The same probe runs on today's code and on the previous release. `DDB_TEST_RECORD=1` adds what is new to the file.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from tests.compatibility import protocol_probe
from tests.support import releases
from tests.support.harness import Cluster, wait

RECORDED = Path(__file__).with_name("protocol.txt")


def probed(directory: Path, release: str | None) -> tuple[set[str], str]:
    """What the servers of `release` offer, and a node's metrics."""
    cluster = Cluster(directory, 2, registry_flags=["--ttl", "0.5"])
    first, second, registry = cluster.servers
    releases.install(release, *cluster.servers)
    try:
        registry.start()
        first.start()
        wait(lambda: first.ask(op="ready")["ok"], 60, "n1 leads")
        second.start()
        wait(lambda: len(first.ask(op="members")["members"]) == 2, 60, "n2 is a member")
        offered = {*protocol_probe.of_registry(registry.address), *protocol_probe.of_node(first.address)}
        return offered, first.ask(op="metrics")["text"]
    finally:
        cluster.close()


@pytest.mark.parametrize("release", [None, pytest.param(releases.PREVIOUS, marks=pytest.mark.slow)])
def test_the_servers_offer_what_is_recorded(tmp_path: Path, release: str | None) -> None:
    offered, metrics = probed(tmp_path, release)
    assert {"node get answers .value", "node GET /kv takes limit", "registry nodes"} <= offered
    recorded = set(RECORDED.read_text(encoding="utf-8").splitlines())
    if os.environ.get("DDB_TEST_RECORD"):
        recorded |= offered
        RECORDED.write_text("".join(f"{line}\n" for line in sorted(recorded)), encoding="utf-8")
    assert sorted(offered - recorded) == [], "DDB_TEST_RECORD=1 adds these to protocol.txt"
    if release is None:
        assert sorted(recorded - offered) == [], "programs rely on these"
        unprobed = set(re.findall(r'op="(\w+)"', metrics)) - {
            one["op"] for one in protocol_probe.node_requests(1, 1, 1)
        }
        assert unprobed == {"peer"}, "the metrics name every operation, and only members use `peer`"
