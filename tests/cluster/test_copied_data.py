"""Copied and restored data directories: nothing that was acknowledged is lost, and nothing is deleted."""

from __future__ import annotations

import json
import random
import shutil
from pathlib import Path

import pytest

from ddb.cluster.incarnations import GIVE_IN_S
from ddb.cluster.removals import REFUSED_TIMEOUT_S
from ddb.errors import BadRequest, Fatal, Superseded
from ddb.protocol.messages import Configuration, Member
from ddb.storage.data_directory import STARTS_MAX, DataDirectory
from ddb.tools.sim.disk import Crash, SimDisk
from tests.support import releases
from tests.support.copies import TRANSIENT, bring_back
from tests.support.harness import Cluster, NodeServer, wait
from tests.support.incarnations import HOME, IDS, Node, restored
from tests.support.proving import few


def test_a_member_is_accepted_after_any_number_of_restarts() -> None:
    judge, member = Node("b"), Node("a")
    for _ in range(2 * STARTS_MAX):  # more than a directory remembers
        member = member.starts_again()
    assert judge.meets(member) is None
    for _ in range(2 * STARTS_MAX):
        member = member.starts_again()
    judge.loses(member)
    assert judge.meets(member) is None


def test_a_peer_refuses_a_member_with_outdated_data_even_after_the_peer_restarts() -> None:
    judge = Node("b")
    member = restored(judge)
    for one in (judge, judge.starts_again()):
        refusal = one.meets(member)
        assert refusal is not None and refusal["error"] == "outdated" and refusal["dispensable"] is False


def test_a_member_learns_from_incoming_peers_that_it_is_outdated_and_remembers_after_a_restart() -> None:
    judge = Node("b")
    member = restored(judge)
    assert (member.meets(judge) or {})["error"] == "shutting_down"
    assert member.aside and member.starts_again().aside


def test_a_sole_voter_delays_its_start_only_if_it_may_have_peers() -> None:
    member = Node("a")
    alone = Configuration("c", "raft", (Member("a", "a", "a:1", voter=True),))
    assert member.incarnations.may_take_part(0.0), "three voters need no such care"
    member.state.raft.config = alone
    assert not member.incarnations.may_take_part(0.0) and member.incarnations.may_take_part(1.0)
    member.contacts.may_have_peers = False
    assert member.incarnations.may_take_part(0.0)


def test_an_outdated_member_keeps_its_data_until_the_leader_has_a_majority_without_it() -> None:
    judge = Node("b")
    member = restored(judge)
    member.incarnations.refused(judge.id, judge.meets(member) or {})
    assert member.aside and not member.incarnations.may_take_part(0.0)
    assert (member.meets(judge) or {})["error"] == "shutting_down", "it listens to nobody"
    leader = Node("c")  # which has never seen the start that is missing
    leader.meets(Node("a"))
    leader.connected.clear()
    leader.leads, leader.hears = True, {"a"}
    assert (leader.meets(member) or {})["dispensable"] is False, "a majority needs it"
    leader.hears = {"b"}
    with pytest.raises(Superseded, match="an outdated copy or backup"):
        member.incarnations.refused(leader.id, leader.meets(member) or {})


def test_an_outdated_member_that_the_cluster_still_needs_exits_with_instructions() -> None:
    judge = Node("b")
    member = restored(judge)
    member.incarnations.refused(judge.id, judge.meets(member) or {})
    with pytest.raises(Fatal, match=r"/data.*Start the other members.*--accept-outdated"):
        member.incarnations.may_take_part(REFUSED_TIMEOUT_S)


def test_the_accept_outdated_flag_lets_a_member_with_old_data_rejoin() -> None:
    judge = Node("b")
    member = restored(judge, accept_outdated=True)
    member.incarnations.refused(judge.id, judge.meets(member) or {})
    assert not member.aside and judge.meets(member) is None
    judge.loses(member)
    assert judge.meets(member.starts_again()) is None, "once is enough"


def test_a_copy_of_a_running_node_is_refused_and_exits() -> None:
    judge, original = Node("b"), Node("a")
    judge.meets(original)
    copy = Node("a", original.disk.copy())
    refusal = judge.meets(copy, "elsewhere:1")
    assert refusal is not None and refusal["error"] == "identity_in_use"
    assert "a:1" in refusal["message"] and "elsewhere:1" in refusal["message"]
    copy.refusals = {judge.id: refusal}
    copy.incarnations.refused(judge.id, refusal)
    assert Node("c").meets(copy, "elsewhere:1"), "a member that has not met the original yet refuses the copy, too"
    assert not copy.incarnations.may_take_part(REFUSED_TIMEOUT_S - 1), (
        "the original's machine may have vanished, so it waits"
    )
    with pytest.raises(Fatal, match="If /data is the original, stop the other node first"):
        copy.incarnations.may_take_part(REFUSED_TIMEOUT_S)


def test_a_restarted_member_refuses_a_copy_that_connects_before_the_original() -> None:
    judges, original = [Node("b"), Node("c")], Node("a")
    copy = Node("a", original.disk.copy())
    for judge in judges:
        judge.meets(original)
    for _ in range(4):
        for judge in judges:
            copy.refusals[judge.id] = judge.meets(copy, "elsewhere:1") or {}
            copy.incarnations.refused(judge.id, copy.refusals[judge.id])
        judges[0] = judges[0].starts_again()
        assert judges[0].meets(copy, "elsewhere:1"), "another member says so"
        assert judges[0].meets(original) is None


def test_a_running_majority_is_never_displaced_by_copies_of_its_nodes() -> None:
    originals = [Node(id) for id in IDS]
    for node in originals:
        for other in originals:
            if other is not node:
                assert node.meets(other) is None
        node.hears_leader = True
        assert node.incarnations.may_take_part(0.0)
    copies = [Node(node.id, node.disk.copy()) for node in originals]
    for copy in copies:
        for other in copies:
            if other is not copy:
                assert copy.meets(other, f"copy-{other.id}:1") is None, "they have found one another"
    for node, copy in zip(originals, copies[1:] + copies[:1], strict=True):
        for is_connected in (True, False):  # the original of the copy that speaks
            if not is_connected:
                del node.connected[copy.id]
            assert node.meets(copy, f"copy-{copy.id}:1") is not None
        refusal = copy.meets(node) or {}
        assert refusal["error"] == "identity_in_use"
        for lie in ({}, {"error": "outdated", "start": "99-x", "dispensable": True}):
            node.incarnations.refused(copy.id, refusal | lie)
        assert not node.aside and node.data.identity.missing is None and node.incarnations.may_take_part(1.0)


@pytest.mark.parametrize("address, timeout_s", [("a:1", GIVE_IN_S), ("elsewhere:1", REFUSED_TIMEOUT_S)])
def test_an_outdated_member_with_a_majority_is_accepted_if_no_other_leader_appears_in_time(address, timeout_s) -> None:
    judge = Node("b")
    judge.name = "b"
    member = restored(judge)
    member.hears_leader = True
    judge.time = timeout_s - 0.1
    assert (judge.meets(member, address) or {})["error"] == "outdated"
    assert next(judge.incarnations.warnings()).startswith("b is rejecting a, whose data is an outdated copy")
    judge.time = timeout_s
    assert judge.meets(member, address) is None
    assert list(judge.incarnations.warnings()) == []


def test_an_outdated_member_with_a_majority_is_refused_by_a_node_that_follows_another_leader() -> None:
    judge = Node("b")
    member = restored(judge)
    member.hears_leader = judge.hears_leader = True
    member.state.raft.term, judge.time = 9, 1e6
    assert (judge.meets(member) or {})["error"] == "outdated"
    judge.state.raft.term = 9
    assert judge.meets(member) is None


def test_an_unknown_peer_cannot_mark_the_data_of_a_newly_started_node_as_outdated() -> None:
    node = Node("a")
    stranger = {"id": "nobody", "name": "x", "address": "x:1", "starts": [], "missing": None, "seen": "99-x"}
    with pytest.raises(BadRequest, match="rejects the claim"):
        node.incarnations.check(stranger)
    node.incarnations.refused("nobody", {"error": "outdated", "start": "99-x", "dispensable": True})
    assert not node.aside and node.data.identity.missing is None
    node.hears_leader = True
    node.time = REFUSED_TIMEOUT_S
    node.incarnations.may_take_part(node.time)
    with pytest.raises(BadRequest, match="rejects the claim"):
        node.incarnations.check(stranger)


def test_a_restored_node_whose_peers_were_all_replaced_is_marked_outdated_after_a_timeout() -> None:
    judge = Node("b")
    member = restored(judge)
    others = tuple(Member(id, id, f"{id}:1", voter=True) for id in ("a", "x", "y"))
    member.state.raft.config = Configuration("c", "raft", others)
    refusal = judge.meets(member) or {}
    member.incarnations.refused(judge.id, refusal)
    assert not member.aside
    member.time = REFUSED_TIMEOUT_S
    member.incarnations.refused(judge.id, refusal)
    assert member.aside


def test_a_restored_sole_voter_learns_that_it_is_outdated_from_members_that_joined_later() -> None:
    for learns in ("from its own introduction", "from theirs"):
        judge = Node("b")
        member = restored(judge)
        member.state.raft.config = Configuration("c", "raft", (Member("a", "a", "a:1", voter=True),))
        if learns == "from theirs":
            assert (member.meets(judge) or {})["error"] == "shutting_down"
        else:
            member.incarnations.refused(judge.id, judge.meets(member) or {})
        assert member.aside


def test_a_node_restored_from_a_pre_join_backup_abandons_its_data_if_the_leader_does_not_need_it() -> None:
    judge = Node("b")
    member = restored(judge)
    member.state.raft.config = Configuration("")
    refusal = judge.meets(member) or {}
    with pytest.raises(Superseded):
        member.incarnations.refused(judge.id, {**refusal, "dispensable": True})
    member.incarnations.refused(judge.id, refusal)
    assert member.aside


def test_an_older_copy_of_a_running_node_is_refused_with_identity_in_use() -> None:
    judge, original = Node("b"), Node("a")
    judge.meets(original)
    older = original.disk.copy()
    original = original.starts_again()
    judge.loses(original)
    judge.meets(original)
    copy = Node("a", older)
    assert (judge.meets(copy, "elsewhere:1") or {})["error"] == "identity_in_use"


def test_a_copy_that_was_refused_stays_so_when_its_original_restarts() -> None:
    judge, original = Node("b"), Node("a")
    judge.meets(original)
    copy = Node("a", original.disk.copy())
    assert (judge.meets(copy, "elsewhere:1") or {})["error"] == "identity_in_use"
    judge.loses(original)
    for _ in range(2):
        assert (judge.meets(copy, "elsewhere:1") or {})["error"] == "identity_in_use"
        copy = copy.starts_again()
    assert judge.meets(original.starts_again()) is None


def test_a_moved_member_is_accepted_once_its_old_machine_is_considered_gone() -> None:
    judge, member = Node("b"), Node("a")
    judge.meets(member)
    moved = member.starts_again()
    assert (judge.meets(moved, "elsewhere:1") or {})["error"] == "identity_in_use"
    judge.loses(member)
    judge.incarnations.vanished(member.id)
    assert judge.meets(moved, "elsewhere:1") is None


def test_setting_data_aside_is_atomic_across_crashes() -> None:
    def data(disk: SimDisk) -> DataDirectory:
        return DataDirectory(HOME, disk=disk, new_id=lambda: f"{random.getrandbits(40):x}")

    whole = SimDisk(random.Random(1))
    first = data(whole)
    old = first.identity.id
    first.change(cluster="c", born=True, seen={"b": ("1-x", "b:1")})
    for name in ("log/1.log", "log/2.log", "state.db"):
        whole.make_directory((HOME / name).parent)
        whole.put(HOME / name, name.encode())
    first.close()
    ended = False
    crash_at = 0
    while not ended:
        disk = whole.copy()
        directory = data(disk)
        disk.crash_at = disk.changes + crash_at
        try:
            directory.set_aside("It is old.", 0, "new")
            directory.close()
            ended = True
        except Crash:
            disk.restart(random.Random(crash_at))
        disk.crash_at = None
        again = data(disk)
        files = {path.name: disk.content(path) for path in disk.names if path.suffix in (".log", ".db")}
        assert files == {"1.log": b"log/1.log", "2.log": b"log/2.log", "state.db": b"state.db"}
        is_old = again.identity.id == old
        assert all(("set-aside-" in str(path)) is not is_old for path in disk.names if path.suffix in (".log", ".db"))
        assert again.identity.cluster == "c" and again.identity.seen == {"b": ("1-x", "b:1")}
        crash_at += 1
    assert crash_at > 10 and not is_old


@pytest.mark.slow
def test_running_nodes_keep_refusing_copies_even_if_an_original_restarts(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        originals = list(cluster.nodes)
        ids = [node.status()["id"] for node in originals]
        for node in originals:
            shutil.copytree(node.directory, tmp_path / f"copy-{node.name}", ignore=TRANSIENT)
        cluster.client().put("after", 1)
        copies = [cluster.new_node(f"copy-{node.name}") for node in originals[:2]]  # a majority
        for copy in copies:
            copy.spawn()
        for copy in copies:
            cluster.wait(lambda copy=copy: "were connected at the same time" in copy.log, what="it is refused")
        originals[0].term()
        originals[0].start()
        cluster.wait(lambda: originals[0].status()["leader"], what="it takes part again")
        assert [node.status()["id"] for node in originals] == ids
        assert [node.ask(op="get", key="after")["value"] for node in originals] == [1, 1, 1]


@pytest.mark.slow
def test_a_member_restored_from_an_old_copy_rejoins_as_a_new_member_without_data_loss(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, replace_after=1) as cluster:
        restored = cluster.followers()[0]
        old_id = restored.status()["id"]
        client = cluster.client()
        client.put("before", 1)
        restored.term()
        shutil.copytree(restored.directory, tmp_path / "backup", ignore=TRANSIENT)
        restored.start()
        cluster.wait_ready()
        client.put("after", 2)
        restored.term()
        bring_back(restored, tmp_path / "backup")
        restored.start()
        cluster.wait(lambda: restored.status()["id"] != old_id, what="it is a new member")
        cluster.wait(
            lambda: [m["id"] for m in cluster.leader().ask(op="members")["members"] if m["role"] != "learner"].count(
                restored.status()["id"]
            ),
            what="it votes again",
        )
        (aside,) = restored.directory.glob("set-aside-*")
        assert json.loads((aside / "identity.json").read_text())["id"] == old_id
        assert (aside / "log").is_dir() and (aside / "why.txt").read_text()
        for key, value in (("before", 1), ("after", 2)):
            assert restored.ask(op="get", key=key)["value"] == value


@pytest.mark.slow
def test_an_old_copy_of_a_removed_founder_exits_without_becoming_leader(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with Cluster(tmp_path, 1) as cluster:
        (founder,) = cluster.nodes
        founder.kill()
        shutil.copytree(founder.directory, backup, ignore=TRANSIENT)
        founder.start()
        for _ in range(2):
            cluster.new_node().start()
        cluster.wait_ready()
        wait(lambda: cluster.leader().ask(op="member_remove", name="n1")["ok"], what="the members can be changed")
        assert founder.wait_ended() == 3
        bring_back(founder, backup)
        founder.spawn()  # in this copy, it is the only member
        assert founder.wait_ended() == 3
        assert "leader" not in founder.log and "was removed from its cluster" in founder.log


def clone_of(cluster: Cluster) -> NodeServer:
    """A node, not started yet, on a snapshot of the disk of the only node of `cluster`."""
    (original,) = cluster.nodes
    assert original.ask(op="put", key="k", value=1)["ok"]
    clone = cluster.new_node("clone")
    original.stop_signal()
    shutil.copytree(original.directory, clone.directory, ignore=TRANSIENT)
    original.cont()
    (clone.directory / "running").unlink()
    (clone.directory / "running").hardlink_to(original.directory / "running")  # a snapshot keeps the inodes
    return clone


def listed(cluster: Cluster) -> list[str]:
    assert cluster.registry
    return [node["address"] for node in cluster.registry.ask(op="nodes")["nodes"]]


@pytest.mark.slow
@pytest.mark.parametrize("secure", few([False, True]))
def test_a_clone_of_a_single_node_exits_and_the_original_stays_registered(tmp_path: Path, secure: bool) -> None:
    patient: dict[str, object] = {"ddb.cluster.incarnations.ALONE_S": 60}
    with Cluster(tmp_path, 1, secure=secure, registry_flags=["--ttl", "6"], tuned=patient) as cluster:
        original, clone = cluster.nodes[0], clone_of(cluster)
        clone.start()
        wait(lambda: not clone.alive or clone.role() == "leader")
        assert not clone.alive and clone.wait_ended() == 3 and "copies of one data directory" in clone.log
        assert listed(cluster) == [original.address]
        wait(lambda: f"and {clone.address} were started on copies" in str(original.status()["warnings"]))
        clone.wipe()
        clone.start()
        wait(lambda: clone.ask(op="get", key="k")["value"] == 1)


@pytest.mark.slow
def test_the_printed_advice_recovers_the_original_node_if_its_clone_started_first(tmp_path: Path) -> None:
    patient: dict[str, object] = {"ddb.cluster.incarnations.ALONE_S": 60}
    with Cluster(tmp_path, 1, registry_flags=["--ttl", "6"], tuned=patient) as cluster:
        original, clone = cluster.nodes[0], clone_of(cluster)
        assert original.ask(op="put", key="k", value="only here")["ok"]
        original.kill()
        clone.start()
        wait(lambda: listed(cluster) == [clone.address])
        original.start()
        assert original.wait_ended() == 3 and "empty" not in original.log
        assert "Do not delete either" in original.log and f"If {original.address} is the original, stop" in original.log
        clone.kill()
        original.start()
        wait(lambda: listed(cluster) == [original.address] and original.role() == "leader")
        assert original.ask(op="get", key="k")["value"] == "only here"
        assert "copies of one data directory" not in original.log.rpartition("listening on")[2]
        assert "copies of one data directory" not in str(original.status()["warnings"])


@pytest.mark.slow
def test_a_killed_lone_node_restarts_at_a_new_address_without_a_wait(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, registry_flags=["--ttl", "600"]) as cluster:
        moved = clone_of(cluster)
        cluster.nodes[0].kill()
        moved.start()
        wait(lambda: listed(cluster) == [moved.address] and moved.role() == "leader")
        assert "rejected" not in moved.log


@pytest.mark.slow
def test_a_single_node_whose_host_froze_restarts_elsewhere_and_stays_registered(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        silent, moved = cluster.nodes[0], clone_of(cluster)
        silent.stop_signal()
        moved.start()
        wait(lambda: listed(cluster) == [moved.address] and moved.role() == "leader")
        silent.cont()
        wait(lambda: "copies of one data directory" in str(silent.status()["warnings"]))
        assert silent.term() == 0 and listed(cluster) == [moved.address]


@pytest.mark.slow
def test_a_clone_running_an_older_release_cannot_register_while_its_original_restarts(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, registry_flags=["--ttl", "6"]) as cluster:
        original, clone = cluster.nodes[0], clone_of(cluster)
        releases.install("5.4.0", clone)
        clone.start()
        wait(lambda: "copies of one data directory" in clone.log)
        original.term()
        refused_until = clone.status()["uptime"] + 1.5
        wait(lambda: clone.status()["uptime"] > refused_until, what="it has asked again")
        assert not listed(cluster)
        original.start()
        wait(lambda: listed(cluster) == [original.address])


@pytest.mark.slow
def test_a_clone_does_not_lead_while_its_original_is_connected(tmp_path: Path) -> None:
    patient: dict[str, object] = {"ddb.cluster.incarnations.ALONE_S": 5}
    with Cluster(tmp_path, 1, registry_flags=["--ttl", "600"], tuned=patient) as cluster:
        original, clone = cluster.nodes[0], clone_of(cluster)
        original.stop_signal()
        clone.start()
        wait(lambda: clone.status()["uptime"] > 7)
        assert clone.status()["role"] == "follower"
        original.kill()
        wait(lambda: listed(cluster) == [clone.address] and clone.role() == "leader")
