"""`ddb doctor` finds a flipped bit in the `state.db` of a running node."""

from __future__ import annotations

import contextlib
import json

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli import main
from tests.support import releases
from tests.support.harness import Cluster

pytestmark = pytest.mark.slow


def doctor(cluster, capsys):
    main.main(["doctor", "--server", cluster.addresses, "--json"])
    return json.loads(capsys.readouterr().out)


def damage(report):
    return [found["message"] for found in report["findings"] if "damage" in found["message"]]


def hide_key(cluster, node):
    """Write a key, and flip one of its bits in the file of `node`."""
    assert node.ask(op="put", key="precious", value=1)["ok"]
    cluster.wait_equal()
    assert node.ask(op="snapshot")["ok"]
    node.restart()  # empties its caches
    cluster.wait_ready()
    with (node.directory / "state.db").open("rb+") as file:
        file.seek(file.read().index(b"precious"))
        file.write(b"q")


@pytest.mark.parametrize("others", [None, releases.PREVIOUS])
def test_doctor_reports_a_corrupt_member_which_then_recovers_from_the_leader(tmp_path, capsys, others):
    with Cluster(tmp_path, 3) as cluster:
        n1, *rest = cluster.nodes
        for node in rest if others else ():
            releases.install(others, node)
            node.restart()
            cluster.wait_ready()
        assert not damage(doctor(cluster, capsys))
        hide_key(cluster, n1)
        found = cluster.wait(lambda: damage(doctor(cluster, capsys)), 30)
        assert all(message.startswith("n1 found damage") for message in found)
        cluster.wait(lambda: n1.ask(op="get", key="precious", read="stale").get("value") == 1)
        (message,) = damage(doctor(cluster, capsys))
        assert "replaced it with the leader's copy" in message


def test_a_single_node_with_corrupt_data_exits_and_advises_restoring_a_backup(tmp_path, capsys):
    with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        hide_key(cluster, node)
        report = doctor(cluster, capsys)
        assert "scrubbing" in report or "Restore a backup" in str(damage(report))  # a busy machine may take longer
        assert node.wait_ended() == 1 and "Restore a backup" in node.log


def test_an_unfinished_scrub_is_mentioned_but_is_no_problem(tmp_path, capsys, monkeypatch):
    call = Client.call

    def unfinished(client, request, *arguments, **options):
        reply = call(client, request, *arguments, **options)
        return reply | {"finished": False} if request["op"] == "scrub" else reply

    monkeypatch.setattr(Client, "call", unfinished)
    monkeypatch.setattr("ddb.tools.admin.doctor.examine", lambda views: [])
    with Cluster(tmp_path, 1) as cluster:
        assert doctor(cluster, capsys)["scrubbing"] == ["n1"]
        assert main.main(["doctor", "--server", cluster.addresses]) == 0
        assert "continues on n1" in capsys.readouterr().out


@pytest.mark.parametrize("request_", [{"op": "get"}, {"op": "put", "value": 2, "if": {"exists": False}}])
def test_a_key_with_a_flipped_bit_is_not_taken_for_missing(tmp_path, request_):
    with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        hide_key(cluster, node)
        with contextlib.suppress(OSError):  # the node may exit before it replies
            assert not node.ask(key="precious", **request_)["ok"]
        assert node.wait_ended() == 1 and "Restore a backup" in node.log
