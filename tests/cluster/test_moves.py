"""A moved member is admitted, and a copy never counts beside its original."""

from __future__ import annotations

import errno
import random
from dataclasses import replace
from unittest import mock

import pytest

from ddb.cluster.moves import Arrival, Move, Moves, decide_move
from ddb.engine import scrub
from ddb.security.certificates import Key
from ddb.security.joining import _parts
from tests.cluster.operators.lan import REGISTRY, Lan, NodeProcess, RegistryProcess, simulated
from tests.cluster.operators.site import Site

MOVED = Arrival(False, False, False, False, "nobody", False, is_releasable=False, is_released=False, is_up_to_date=True)
IN_PLACE = {"has_same_address": True, "has_same_source": True}


@pytest.mark.parametrize(
    ("facts", "move"),
    [
        ({**IN_PLACE, "answer": None}, Move.ADMIT),
        ({**IN_PLACE, "is_other_connected": True, "answer": None}, Move.ASK),
        ({**IN_PLACE, "is_other_connected": True, "answer": "itself"}, Move.ADMIT),
        ({**IN_PLACE, "is_other_connected": True}, Move.COPY),
        ({"has_same_address": True, "answer": "itself"}, Move.ADMIT),
        ({"has_same_address": True, "is_vouched_for": True}, Move.ASK),
        ({"has_same_address": True, "is_automatic": True}, Move.WAIT),
        ({"is_other_connected": True, "is_vouched_for": True}, Move.COPY),
        ({"answer": "other", "is_vouched_for": True}, Move.COPY),
        ({"answer": None, "is_vouched_for": True}, Move.ASK),
        ({"is_vouched_for": True}, Move.ADMIT),
        ({"is_released": True}, Move.WAIT),
        ({"is_releasable": True}, Move.RELEASE),
        ({"is_releasable": True, "is_released": True}, Move.ADMIT),
        ({"is_releasable": True, "is_released": True, "is_up_to_date": False}, Move.RELEASE),
        ({"is_vouched_for": True, "is_up_to_date": False}, Move.WAIT),
    ],
)
def test_decide_move(facts, move):
    assert decide_move(replace(MOVED, **facts)) is move


@pytest.fixture
def lan(tmp_path):
    lan = Lan(random.Random(1), tmp_path)
    with simulated(lan):
        yield lan


def move(site, member):
    member.disable()
    member.ip = site.lan.new_ip()
    member.enable()


def copy(site, member, **options):
    site.strays.append(NodeProcess(site.lan, "copy", site.lan.new_ip(), member.listens, **options))
    return site.strays[-1].copy_from(member).enable()


def expect_intact(site):
    for stray in site.strays:
        stray.disable()
    site.lan.partition({})
    site.expect_recovery()
    site.expect_one_history()


@pytest.mark.parametrize("listens", ["automatic", "advertise"])
@pytest.mark.parametrize("count", [1, 2, 3])
def test_moved_members_keep_their_ids_without_a_manual_step(lan, listens, count):
    site = Site(lan, 3, True, listens)
    ids = [member.raft.id for member in site.members]
    for member in site.members[:count]:
        move(site, member)
    expect_intact(site)
    assert [member.raft.id for member in site.members] == ids


@pytest.mark.parametrize("count", [2, 3, 5])
def test_founders_that_could_not_reach_each_other_form_a_cluster_at_new_addresses(lan, count):
    RegistryProcess(lan, False).enable()
    nodes = [NodeProcess(lan, "node", lan.new_ip(), "host", expect=count).enable() for _ in range(count)]
    with mock.patch.object(lan, "separates", lambda a, b: REGISTRY[0] not in (a, b)):
        assert lan.wait(lambda: any(node.cluster for node in nodes), 30)
        for node in nodes:
            node.disable()
            node.ip = lan.new_ip()
    for node in nodes:
        node.enable()
    assert lan.wait(lambda: all(node.program and node.raft.leader for node in nodes), 20)


def test_clones_that_keep_their_advertised_addresses_do_not_disturb_the_originals(lan):
    site = Site(lan, 3, False, "advertise")
    term = site.leader.raft.term
    for member in site.members:
        copy(site, member, advertise=f"{member.ip}:{member.port}")
    lan.run(20)
    expect_intact(site)
    assert site.leader.raft.term == term


def test_a_copy_on_a_spare_port_that_keeps_its_advertised_address_does_not_pass_for_a_restart(lan):
    site = Site(lan, 3, False, "advertise")
    n1, n2, n3 = site.members
    site.registry.disable()
    n2.disable()
    move(site, n1)  # n3 can't find it there, but the copy asks the registry when it starts
    n3.program.cluster.contacts.discovery.close()
    site.registry.enable()
    lan.run(2)
    NodeProcess(lan, "copy", n3.ip, n3.listens, 9000, advertise=f"{n3.ip}:{n3.port}").copy_from(n3).enable()
    lan.run(8)
    assert n1.program.identity.data.identity.seen[n3.raft.id][0] == n3.program.identity.data.identity.starts[-1]


def test_an_older_copy_that_keeps_its_advertised_address_exits_instead_of_rejoining(lan):
    site = Site(lan, 3, False, "advertise")
    member = site.members[0]
    member.disable()
    stray = copy(site, member, advertise=f"{member.ip}:{member.port}")
    stray.disable()
    member.enable()
    lan.run(3)
    stray.enable()
    assert lan.wait(lambda: stray.error, 20) and "can't share one identity" in str(stray.error)


@pytest.mark.parametrize("listens", ["automatic", "host"])
def test_a_copy_does_not_form_a_majority_with_the_one_member_that_it_reaches(lan, listens):
    site = Site(lan, 3, True, listens)
    n1, n2, n3 = site.members
    stray = copy(site, n3)
    lan.partition({n1.ip: "left", n3.ip: "left", n2.ip: "right", stray.ip: "right"})
    lan.run(30)
    assert site.serves(n1) and not site.serves(n2)
    expect_intact(site)


def test_an_original_that_was_released_while_cut_off_cannot_form_a_majority_and_then_rejoins(lan):
    site = Site(lan, 3, False, "host")
    n1, n2, n3 = site.members
    lan.partition({n1.ip: "left", n2.ip: "left", n3.ip: "right"})
    lan.run(15)
    stray = copy(site, n3)
    assert lan.wait(lambda: site.serves(stray), 10)
    lan.partition({n1.ip: "left", stray.ip: "left", n2.ip: "right", n3.ip: "right"})
    lan.run(30)
    assert site.serves(n1) and not site.serves(n2)
    expect_intact(site)


def test_an_older_copy_does_not_help_a_lagging_member_to_lead(lan):
    site = Site(lan, 3, False, "host")
    original = site.leader
    lagging, current = (one for one in site.members if one is not original)
    snapshot = NodeProcess(lan, "copy", lan.new_ip(), "host").copy_from(original)
    lagging.disable()
    lan.run(5)
    original.disable()
    site.members[site.members.index(original)] = snapshot.enable()
    assert lan.wait(lambda: snapshot.program.cluster.peers.refusals().get(current.raft.id, {}).get("move"), 5)
    lagging.enable()
    assert lan.wait(lambda: current.raft.id in snapshot.program.cluster.introduction("")["released_by"], 5)
    lan.partition({current.ip: "left", lagging.ip: "right", snapshot.ip: "right"})
    # Only `current` has the latest writes. The other two would be a majority.
    with mock.patch.object(Moves, "_can_do_without", return_value=True):
        lan.run(20)
    assert not site.serves(lagging)
    expect_intact(site)


def test_a_joining_node_does_not_side_with_a_copy(lan):
    site = Site(lan, 3, False, "host")
    newcomer = site.new_node(lan.new_ip())
    stray = copy(site, site.members[2])
    lan.partition({member.ip: "left" for member in site.members} | {newcomer.ip: "right", stray.ip: "right"})
    newcomer.enable()
    lan.run(10)
    assert stray.program.cluster.peers.refusals() and not newcomer.program.cluster.peers.introduced()


def test_a_member_that_missed_a_move_learns_of_it_from_the_log(lan):
    site = Site(lan, 3, False, "automatic")
    mover, absent = (one for one in site.members if one is not site.leader)
    mover.ip = lan.new_ip()
    for end in list(mover.ends.values()):
        mover.post(end.close)
    lan.partition({mover.ip: "left", absent.ip: "right"})
    assert lan.wait(lambda: absent.raft.config.member(mover.raft.id).address.startswith(mover.ip), 30)
    site.leader.disable()
    absent.disable()
    lan.partition({})
    absent.enable()
    assert lan.wait(lambda: site.serves(absent), 10)


def test_a_move_during_an_outage_needs_consent(lan):
    site = Site(lan, 3, False, "host")
    n1, n2, n3 = site.members
    n1.disable()
    move(site, n3)
    lan.run(30)
    assert not site.serves(n2)
    assert n3.program.describe().endswith("--accept-new-address")
    assert "--accept-new-address" in " ".join(n2.program.service.status.warnings())
    n3.disable()
    n3.options["accept_new_address"] = True
    n3.enable()
    assert lan.wait(lambda: site.serves(n2), 10)
    n1.enable()
    expect_intact(site)


def test_a_container_that_keeps_its_address_but_not_its_source_needs_no_consent(lan):
    site = Site(lan, 3, False, "advertise")
    n1, n2, n3 = site.members
    n1.disable()
    n3.options["advertise"] = f"{n3.ip}:{n3.port}"
    service, listening_at = n3.address, lan.at
    lan.at = lambda address: listening_at(n3.address if address == service else address)
    move(site, n3)
    assert lan.wait(lambda: site.serves(n2), 10)


def test_status_does_not_count_on_members_with_pending_certificates(lan):
    site = Site(lan, 3, True, "host")
    site.registry.disable()
    survives = []
    for member in site.members[:2]:
        move(site, member)
        lan.run(8)
        survives.append(site.leader.program.service.status.survives())
    assert survives == [1, 0]


def test_a_scrub_that_cannot_read_warns_and_later_gets_a_new_copy(lan):
    site = Site(lan, 3, False, "host")
    member = next(one for one in site.members if one is not site.leader)
    state = member.program.engine.replica.state
    site.members.remove(member)  # so that no client's read fails there
    member.raft.may_apply = False
    member.disk.fail("pread", errno.EIO, path="*/state.db")
    assert "can't read" in site.ask(member.address, {"op": "scrub"})["damage"]
    assert not lan.wait(lambda: state.corrupt, scrub.UNREADABLE_S - 5)
    assert lan.wait(lambda: state.corrupt, 15)


@pytest.mark.parametrize("has_diverged", [False, True])
def test_a_clean_verification_clears_the_mark_unless_the_digests_differed(lan, has_diverged):
    site = Site(lan, 3, False, "host")
    lan.run(3)
    for member in site.members:
        member.program.engine.replica.state.has_diverged = has_diverged
        member.program.engine.replica.mark_corrupt("a read failed")
    assert lan.wait(lambda: not site.problem(), 20) != has_diverged
    if not has_diverged:
        site.expect_one_history()
        assert not list(site.leader.program.engine.warnings())


def restart_registry_from(site, files):
    site.registry.disable()
    site.registry = RegistryProcess(site.lan, True).copy_from(files).enable()


@pytest.mark.parametrize("was_used", [False, True])
def test_a_join_code_outlasts_a_copy_of_the_registry_only_if_it_is_unused(lan, was_used):
    site = Site(lan, 3, True, "host")
    code = site.invite()
    files = RegistryProcess(lan, True).copy_from(site.registry)
    if was_used:
        site.members.append(site.new_node(lan.new_ip(), join=code).enable())
        site.expect_recovery()
    restart_registry_from(site, files)
    join = {"op": "join", "id": "stranger", "key": Key.new().public.hex(), "hosts": ["10.0.1.1"]}
    assert site.ask(REGISTRY, {**join, "secret": _parts(code)[1].hex()})["ok"] != was_used


def test_a_minority_of_the_voters_on_record_cannot_renew(lan):
    site = Site(lan, 5, True, "host")
    lan.run(2)
    for member in site.members:
        member.id = member.raft.id
        member.disable()
    restart_registry_from(site, site.registry)
    lan.run(4)
    replies = []
    for member in site.members[:3]:
        register = {"op": "register", "id": member.id, "name": "n", "address": f"{member.ip}:1"}
        renew = {"op": "renew", "id": member.id, "ip": member.ip}
        replies.append(site.ask(REGISTRY, {**register, "cluster": site.cluster}, renew, sender=member)["ok"])
    assert replies == [False, False, True]
