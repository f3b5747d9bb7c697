"""`ddb status` shows each node once, wherever it is asked."""

from __future__ import annotations

import pytest

from ddb.errors import Unreachable
from ddb.tools.admin import cluster_status


@pytest.fixture
def asked(monkeypatch):
    """The statuses by the address at which they are answered. Nobody answers elsewhere."""
    answers = {}

    def ask(address, name="?", timeout_s=1.0, credentials=None):
        if address in answers:
            return cluster_status.View(address, answers[address]["node"], answers[address])
        return cluster_status.View(address, name, None, Unreachable("It timed out."))

    monkeypatch.setattr(cluster_status, "ask", ask)
    return answers


def status(name, cluster="far"):
    members = [
        {"name": n, "id": f"{cluster}-{n}", "address": f"{n}:1", "role": "voter", "reached": n != "n3"}
        for n in ("n1", "n2", "n3")
    ]
    return {
        "node": name,
        "id": f"{cluster}-{name}",
        "cluster": cluster,
        "address": f"{name}:1",
        "role": "leader" if name == "n1" else "follower",
        "term": 1,
        "leader": {"name": "n1", "address": "n1:1"},
        "log": {"last": 1, "commit": 1, "applied": 1},
        "members": members,
    }


def table(views):
    return [line.split()[:2] for line in cluster_status.status_lines(views)[1:]]


def test_a_node_that_answers_through_a_balancer_is_shown_once(asked):
    asked["balancer:1"] = status("n2")
    views = cluster_status.ask_all(["balancer:1"])
    assert table(views) == [["n1", "unreachable"], ["n2", "follower"], ["n3", "unreachable"]]


def test_a_node_of_another_cluster_at_a_members_address_is_not_taken_for_that_member(asked):
    asked.update({"tunnel:1": status("n2"), "n1:1": status("n1", "near"), "n2:1": status("n2", "near")})
    views = cluster_status.ask_all(["tunnel:1"])
    assert table(views) == [["n1", "unreachable"], ["n2", "follower"], ["n3", "unreachable"]]
    assert cluster_status.warnings(views) == [
        "n1 can't be queried from this host. The node at n1:1 belongs to a different cluster."
    ]


def test_an_address_from_the_registry_is_ignored_if_another_cluster_answers_there(asked):
    asked.update({"n1:1": status("n1", "near"), "n2:1": status("n2")})
    views = cluster_status.ask_all(["n1:1", "n2:1"], learnt={"n1:1": ["far"], "n2:1": ["far"]})
    assert table(views) == [["n1", "unreachable"], ["n2", "follower"], ["n3", "unreachable"]]


def test_without_discovery_members_are_shown_as_the_queried_node_sees_them(asked):
    asked.update({"balancer:1": status("n2"), "n3:1": status("n3")})
    views = cluster_status.ask_all(["balancer:1"], discover=False)
    assert table(views) == [["n1", "leader"], ["n2", "follower"], ["n3", "unreachable"]]
    assert not cluster_status.trouble(views) and not cluster_status.warnings(views)


@pytest.mark.parametrize(("stalled", "has_stopped"), [({"n2"}, False), ({"n2", "n3"}, True)])
def test_status_says_that_writes_have_stopped_if_no_majority_can_save(asked, stalled, has_stopped):
    asked["n1:1"] = status("n1")
    for member in asked["n1:1"]["members"]:
        member.update(alive=True, stalled=member["name"] in stalled)
    said = cluster_status.trouble(cluster_status.ask_all(["n1:1"]))
    assert said.startswith("Writes have stopped") == has_stopped == said.endswith("the disk on n2 and n3.")
