"""Which nodes `ddb purge` asks, and in what order. tests/cluster/test_purge.py searches real nodes' files."""

from argparse import Namespace

import pytest

from ddb.errors import DdbError, Unreachable
from ddb.tools.admin.cluster_status import View
from ddb.tools.cli.keys import purge

MEMBERS = [{"id": id} for id in "abc"]
LEADER = View("c:1", "n3", {"role": "leader", "term": 1, "members": MEMBERS}, id="c")


@pytest.fixture
def purge_all(monkeypatch):
    """Runs the purge on these views, and returns the addresses that it has asked."""

    def run(*views):
        asked = []
        monkeypatch.setattr(purge, "ask_all_of", lambda *_, **__: list(views))
        monkeypatch.setattr(
            purge,
            "_purge_one",
            lambda view, *_: asked.append(view.address) or ({"found": True} if view.status else "Down."),
        )
        purge._purge_all(None, Namespace(discover=True), {})
        return asked

    return run


def test_a_member_that_is_receiving_its_first_snapshot_is_purged_after_the_leader(purge_all):
    joining = View("a:1", "n1", {"role": "learner", "members": []}, id="a")
    stranger = View("x:1", "n9", {"role": "learner", "members": []}, id="x")
    assert purge_all(joining, LEADER, stranger) == ["c:1", "a:1"]


def test_a_running_member_hides_no_failure_of_another_with_the_same_name(purge_all):
    down = View("a:1", "n1", None, Unreachable("Down."), id="a")
    running = View("b:1", "n1", {"role": "follower", "members": MEMBERS}, id="b")
    with pytest.raises(DdbError, match="n1 was not purged"):
        purge_all(down, running, LEADER)
