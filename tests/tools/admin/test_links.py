"""`status` and `doctor` allow for members that can't reach each other."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from ddb.tools.admin import cluster_status, links
from ddb.tools.cli import main
from tests.support.harness import Cluster, wait
from tests.support.netns import Break, Namespace, Unavailable, Way


def statuses(names: str, cuts: str) -> list[dict[str, Any]]:
    """The replies of the members `names`, which a leads. "bc" in `cuts` means that b can't reach c."""

    def status(name: str) -> dict[str, Any]:
        voter = {"role": "voter", "alive": name == "a" or None}
        members = [{**voter, "id": m, "name": m, "address": f"{m}:1", "reached": name + m not in cuts} for m in names]
        own = {"id": name, "node": name, "role": "leader" if name == "a" else "follower", "term": 1}
        return {**own, "members": members, "survives": len(names) // 2}

    return [status(name) for name in names]


@pytest.mark.parametrize(
    ("names", "cuts", "survives"),
    [("abc", "", 1), ("abc", "bc", 0), ("abcde", "bc de", 2), ("abcde", "bc db", 1), ("abcde", "bd be cd ce", 0)],
)
def test_failure_tolerance_assumes_the_worst_case_given_the_broken_links(names: str, cuts: str, survives: int) -> None:
    replies = statuses(names, cuts)
    assert links.survives(replies[0], links.cuts(replies)) == survives


def test_broken_links_to_an_unresponsive_member_count_only_if_the_leader_reaches_it() -> None:
    assert links.cuts(statuses("abc", "bc")[:2])
    assert not links.cuts(statuses("abc", "ac bc")[:2])


def test_members_get_a_moment_to_connect(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    rounds = ([cluster_status.View("", one["node"], one) for one in statuses("abc", cuts)] for cuts in ("bc", ""))
    monkeypatch.setattr(cluster_status, "ask_all_of", lambda *_: next(rounds))
    assert main.main(["status", "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert (said["survives"], said["warnings"]) == (1, [])


@pytest.mark.slow
def test_a_firewall_drops_one_direction_between_followers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    try:
        with Namespace() as firewall, Cluster(tmp_path, 3, hosts=["127.0.0.2", "127.0.0.3", "127.0.0.4"]) as cluster:
            one, other = cluster.followers()
            firewall.cut([Way(one, other)], Break.MUTE)
            wait(lambda: not all(member["reached"] for member in one.status()["members"]), 40)
            for line, code, verdict in [
                ("status", 0, "cannot survive"),
                ("status --json", 0, '"survives":0'),
                ("doctor", 1, "cannot survive another failure. Make sure that all"),
            ]:
                assert main.main([*line.split(), "--server", cluster.addresses]) == code
                said = "".join(capsys.readouterr())
                assert verdict in said
                assert f"port {other.port} on {other.name} must be open to {one.name}" in said
    except Unavailable as error:
        pytest.skip(str(error))
