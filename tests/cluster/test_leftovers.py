"""A node gives up its own cluster for that of its registry only if nobody ever used it."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow


def restart_at(node, registry):
    node.term()
    node.registry = registry
    node.start()


def test_a_node_that_was_never_written_to_joins_another_cluster_and_sets_its_files_aside(cluster):
    ours, (node,) = cluster(1), cluster(1, registry=False).nodes
    assert node.ask(op="get", key="k")["ok"]
    restart_at(node, ours.registry)
    ours.wait(lambda: node.status()["cluster"] == ours.leader().status()["cluster"])
    assert list(node.directory.glob("set-aside-*/log/*.log"))


@pytest.mark.parametrize("use", ["a deleted key", "a lease", "a compacted log", "a former member"])
def test_an_empty_node_stays_in_its_own_cluster_if_it_was_ever_used(cluster, use):
    ours, theirs = cluster(1), cluster(2 if use == "a former member" else 1)
    assert ours.leader().ask(op="put", key="k", value=1)["ok"]
    node = theirs.leader()
    if use == "a former member":
        (other,) = (one for one in theirs.nodes if one is not node)
        assert node.ask(op="member_remove", name=other.name)["ok"]
        other.wait_ended()
    elif use == "a lease":
        assert node.ask(op="lease_grant", ttl=600)["ok"]
    else:
        assert node.ask(op="put", key='"🙂', value=1)["ok"] and node.ask(op="delete", key='"🙂')["ok"]
    if use == "a compacted log":
        node.flags += ["--retain", "0"]
        restart_at(node, theirs.registry)
        assert node.ask(op="ready")["ok"] and node.ask(op="snapshot")["ok"]
    before = node.status()["cluster"]
    restart_at(node, ours.registry)
    ours.wait(lambda: "not this node's registry" in node.log)
    assert node.ask(op="ready")["ok"] and node.status()["cluster"] == before
