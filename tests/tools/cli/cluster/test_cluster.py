"""The commands about the cluster, against a real one: status, members, ping, snapshot and promote."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest

from tests.support.fake_server import FakeServer
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The voters n1 to n3, and the learner n4, which is dead."""
    with Cluster(tmp_path_factory.mktemp("cluster"), 3) as running:
        learner = running.new_node()
        learner.start()
        wait(lambda: all(len(node.status()["members"]) == 4 for node in running.nodes), what="n4 is a member")
        learner.kill()
        yield running


def test_status_json_shows_the_status_of_the_leader_and_all_members(cluster: Cluster) -> None:
    leader = cluster.leader().status()
    shown = json.loads(ddb(cluster.followers()[0].address, "status", "--json").stdout)
    assert shown.keys() == leader.keys() and shown["ok"]
    assert (shown["node"], shown["role"], shown["leader"]["name"]) == (leader["node"], "leader", leader["node"])
    members = sorted((member["name"], member["id"], member["address"]) for member in leader["members"])
    assert [(member["name"], member["id"], member["address"]) for member in shown["members"]] == members
    assert [member["ok"] for member in shown["members"]] == [True, True, True, False]


def test_status_has_a_line_for_each_member_in_every_format(cluster: Cluster) -> None:
    address = cluster.nodes[0].address
    lines = [json.loads(line) for line in ddb(address, "status", "-o", "json").stdout.splitlines()]
    assert [(line["node"], line["ok"]) for line in lines] == [("n1", True), ("n2", True), ("n3", True), ("n4", False)]
    assert {member["role"] for member in lines[0]["members"]} == {"voter", "learner"}
    assert ddb(address, "status", "-o", "csv").stdout.endswith(f"n4,unreachable,,{cluster.nodes[3].address},,,\r\n")
    heading, first, *_ = ddb(address, "status", "-o", "table").stdout.splitlines()
    assert heading.split() == ["NAME", "ROLE", "TERM", "ADDRESS", "VERSION", "REVISION", "LAG"]
    assert re.fullmatch(rf"n1 +\w+ +\d+ +{address} +[\d.]+( +\d+){{2}}", first)


def test_members_are_listed_as_the_leader_sees_them(cluster: Cluster) -> None:
    heading, *rows = ddb(cluster.followers()[0].address, "members").stdout.splitlines()
    assert heading.split() == ["NAME", "ROLE", "ADDRESS", "ALIVE", "MATCH", "HEARD", "ID"]
    assert [row.split()[:3] for row in rows] == [
        [node.name, "learner" if node.name == "n4" else "voter", node.address] for node in cluster.nodes
    ]
    assert all(re.search(r" (yes|no) +\d+ +\d+\.\d s ago ", row) for row in rows)


def test_ping_names_the_node_that_answers(cluster: Cluster) -> None:
    assert re.fullmatch(r"n2 answered in \d+\.\d ms\n", ddb(cluster.nodes[1].address, "ping").stdout)
    assert ddb(cluster.nodes[3].address, "ping", "--timeout", "0.2").returncode == 5


def test_snapshot_updates_the_snapshot_of_the_contacted_node(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    written = wait(lambda: node.ask(op="put", key="k", value=1).get("rev"))
    wait(lambda: node.status()["log"]["applied"] >= written)
    said = re.fullmatch(r"revision (\d+) is in the snapshot on disk\n", ddb(node.address, "snapshot").stdout)
    assert said and node.status()["snapshot"]["rev"] == int(said[1]) >= written


@pytest.mark.parametrize("command", ["promote", "transfer", "remove"])
def test_an_unknown_member_error_lists_the_valid_names_and_nothing_else(cluster: Cluster, command: str) -> None:
    said = ddb(cluster.addresses, command, "n9").stderr
    assert re.fullmatch(r"ddb: No member is called 'n9'; the members are [n\d, ]+\.\n", said)


def test_promote_asks_the_leader_and_shows_its_answer(cluster: Cluster) -> None:
    assert re.fullmatch(r"n2 is a voter as of revision \d+\n", ddb(cluster.addresses, "promote", "n2").stdout)
    refused = ddb(cluster.addresses, "promote", "n4")
    assert refused.returncode == 2 and "'n4'" in refused.stderr
    with FakeServer(lambda request: {"ok": True, "rev": 9}) as server:
        assert ddb(server.address, "promote", "n4", "-o", "csv").stdout == "name,rev\r\nn4,9\r\n"
        assert [(request["op"], request["name"]) for request in server.requests] == [("member_promote", "n4")]
