"""A moved member is admitted, and a copy never counts beside its original."""

from __future__ import annotations

import errno
import random
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest

from ddb.cluster import moves
from ddb.cluster.moves import decide_move
from ddb.cluster.voters import next_change
from ddb.engine import scrub
from ddb.security.certificates import Key
from ddb.security.joining import _parts
from tests.cluster.operators.healing import expect_healing
from tests.cluster.operators.lan import REGISTRY, Lan, NodeProcess, RegistryProcess, simulated
from tests.cluster.operators.site import Site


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


@pytest.mark.parametrize("is_secured", [False, True])
@pytest.mark.parametrize("count", [3, 5])
def test_moved_members_find_each_other_through_the_one_that_stayed(lan, count, is_secured):
    site = Site(lan, count, is_secured, "host")
    site.registry.disable()
    for member in site.members[1:]:
        move(site, member)
    lan.run(5)
    assert all(site.serves(member, is_local=True) for member in site.members)


def test_running_voters_that_change_their_addresses_find_each_other_through_a_spare(lan):
    site = Site(lan, 3, False, "automatic")
    voters = site.members[:]
    site.members.append(site.new_node(lan.new_ip()).enable())
    site.expect_recovery()
    site.registry.disable()
    for voter in voters:
        voter.ip = lan.new_ip()
        for end in list(voter.ends.values()):
            voter.post(end.close)
    assert expect_healing(site) == ""


def test_a_node_of_no_cluster_is_not_called_back(lan):
    site = Site(lan, 3, False, "host")
    contacts = site.leader.program.cluster.contacts
    contacts.on_introduction({"id": "x", "name": "x", "address": "10.9.9.9:1", "cluster": None})
    assert "x" not in contacts.callers()


@pytest.mark.parametrize("address", ["no port:x", None, ["10.0.0.1:1"]])
def test_a_malformed_address_of_a_caller_is_refused(lan, address):
    site = Site(lan, 3, False, "host")
    n1, n2, n3 = site.members
    introduction = n2.program.cluster.introduction(n1.raft.id) | {"callers": {n3.raft.id: address}}
    assert site.ask(n1.address, introduction)["error"] == "bad_request"
    site.expect_recovery()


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


def only_between(lan, *groups):
    """Cut all connections between nodes, except those within one of the `groups`. Clients still reach every node."""
    ips = [{one.ip for one in group} for group in groups]
    lan.separates = lambda a, b: a != b and {a, b} <= set(lan.ips) and not any({a, b} <= group for group in ips)
    lan.partition({})


def expect_one_side_serves(site, left, right):
    only_between(site.lan, left, right)
    site.lan.run(30)
    assert not (site.serves(left[0]) and site.serves(right[0])), "split brain"
    del site.lan.separates
    expect_intact(site)


def test_a_voter_that_has_released_a_member_refuses_the_original_without_having_admitted_the_copy(lan):
    site = Site(lan, 3, False, "host")
    n1, n2, n3 = site.members
    only_between(lan, [n1, n2])
    lan.run(25)
    stray = copy(site, n3)
    for voter in (n1, n2):
        only_between(lan, [n1, n2], [voter, stray])
        lan.run(4)
    assert n3.raft.id in n2.program.cluster.peers.introduced()
    expect_one_side_serves(site, [n1, n3], [n2, stray])


@pytest.mark.parametrize("has_registry", [False, True])
def test_hearing_the_leader_does_not_replace_the_releases(lan, has_registry):
    site = Site(lan, 3, False, "host")
    leader = site.leader
    follower, original = (one for one in site.members if one is not leader)
    only_between(lan, [leader, follower])
    lan.run(25)
    stray = copy(site, original)
    only_between(lan, [leader, follower], [leader, stray, *[site.registry] * has_registry])
    lan.run(10)
    assert stray.raft.commit > original.raft.commit
    expect_one_side_serves(site, [leader, stray], [follower, original])


def replace_voter_behind_the_back_of(site):
    """Replace one of three voters. Returns a voter that knows of that, the new voter, and one that doesn't know."""
    leader = site.leader
    absent, replaced = (one for one in site.members if one is not leader)
    absent.disable()
    new = site.new_node(site.lan.new_ip()).enable()
    with mock.patch("ddb.cluster.autopilot.next_change", partial(swap, replaced.raft.id, new.raft.id)):
        assert site.lan.wait(lambda: new.raft.config.voters and replaced.raft.id not in new.raft.config.voters, 10)
    site.lan.run(1)
    replaced.disable()
    site.members = [leader, new, absent]
    return site.members


def swap(old, new, config, leader, present, health, timeouts):
    """The autopilot's three steps, as if `old` had died while the third voter still ran."""
    if config.member(new) is None:
        return next_change(config, leader, present, health, timeouts)
    if new not in config.voters:
        return config.with_member(replace(config.member(new), voter=True))
    return config.without(old) if config.member(old) else None


def test_a_member_that_missed_a_new_voter_does_not_side_with_its_copy(lan):
    site = Site(lan, 3, False, "host")
    leader, new, absent = replace_voter_behind_the_back_of(site)
    stray = copy(site, new)
    only_between(lan, [leader, new], [absent, stray])
    absent.enable()
    expect_one_side_serves(site, [leader, new], [absent, stray])


@pytest.mark.parametrize("is_secured", [False, True])
def test_all_members_can_move_although_one_has_missed_a_new_voter(lan, is_secured):
    site = Site(lan, 3, is_secured, "host")
    for member in replace_voter_behind_the_back_of(site):
        move(site, member)
    expect_intact(site)


def test_a_release_of_an_unknown_voter_survives_a_restart(lan):
    site = Site(lan, 3, False, "host")
    leader, new, absent = replace_voter_behind_the_back_of(site)
    stray = copy(site, new)
    new.disable()
    move(site, leader)  # `absent` refuses it, and so doesn't hear of the new voter
    only_between(lan, [absent, stray, site.registry], [absent, leader, site.registry])
    absent.enable()
    assert lan.wait(lambda: absent.raft.id in stray.program.cluster.introduction("")["released_by"], 10)
    absent.disable()
    only_between(lan, [leader, stray, site.registry])
    lan.run(1)
    absent.enable()
    new.enable()
    only_between(lan, [absent, new])
    lan.run(10)
    assert not site.serves(absent)


def test_an_older_copy_does_not_help_a_lagging_member_to_lead(lan):
    site = Site(lan, 3, False, "host")
    original = site.leader
    lagging, current = (one for one in site.members if one is not original)
    snapshot = NodeProcess(lan, "copy", lan.new_ip(), "host").copy_from(original)
    ids = current.raft.config.voters
    lagging.disable()
    lan.run(5)
    original.disable()
    site.members[site.members.index(original)] = snapshot.enable()
    # Only `current` has the latest writes. Let it release the member before `lagging` can catch up.
    with mock.patch.object(moves, "decide_move", lambda claim, known: decide_move(claim, known._replace(present=ids))):
        assert lan.wait(lambda: snapshot.program.cluster.introduction("")["released_by"], 5)
        lan.partition({current.ip: "left", lagging.ip: "right", snapshot.ip: "right"})
        lagging.enable()
        lan.run(20)
    assert len(snapshot.program.cluster.introduction("")["released_by"]) == 2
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
    for member in (n2, n3):
        status = member.program.service.status.status()
        assert status["moves"] == [{"name": n3.name, "id": n3.raft.id, "address": f"{n3.ip}:{n3.port}"}]
        assert "--accept-new-address" in " ".join(status["warnings"])
    n3.disable()
    n3.options["accept_new_address"] = True
    n3.enable()
    assert lan.wait(lambda: site.serves(n2), 10)
    assert n2.program.service.status.status()["moves"] == []
    n1.enable()
    expect_intact(site)


def test_both_sides_warn_of_a_rejected_copy_until_it_stops(lan):
    site = Site(lan, 3, False, "host")
    n1, _, n3 = site.members
    stray = copy(site, n3)
    lan.run(2)
    (warning,) = n1.program.service.status.warnings()
    assert f"{stray.ip}:8050 is being rejected as a copy of the member at {n3.ip}:8050" in warning
    assert "is running on a copy" in " ".join(stray.program.service.status.warnings())
    stray.disable()
    lan.run(2)
    assert n1.program.service.status.warnings() == []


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


# --- the facts from which `decide_move` decides


def claim_of(member, to=""):
    return member.program.cluster.introduction(to)


def knock(site, judge, member, **fields):
    """The reply of `judge` if a new incarnation of `member` calls from elsewhere, and has the given `fields`."""
    said = {**member.said, "to": judge.raft.id, "address": "10.9.9.9:1", "vouched": False, "released_by": []}
    return site.ask(judge.address, {**said, "starts": [*said["starts"], "9-new"], "welcome": True, **fields})


def stopped(member):
    member.said = claim_of(member)
    member.disable()
    return member


def test_a_release_counts_until_the_voter_refuses_the_node_for_another_reason(lan):
    site = Site(lan, 3, False, "host")
    node = site.members[0]
    log_end = claim_of(node)["log_end"]
    refused = node.program.cluster.moves.refused
    refused("v", {"error": "shutting_down", "move": "release", "log_end": log_end})
    assert claim_of(node)["lacks"] == []
    refused("v", {"error": "shutting_down", "move": "release", "log_end": [99, 1]})
    refused("v", {"error": "shutting_down", "move": "wait"})
    assert "v" in claim_of(node)["released_by"] and claim_of(node)["lacks"] == [99, 1]
    with mock.patch.object(node.program.cluster.moves, "_settings", mock.Mock(accept_new_address=True)):
        assert claim_of(node)["lacks"] == []
    refused("v", {"error": "outdated"})
    assert "v" not in claim_of(node)["released_by"]


def test_a_node_is_vouched_for_if_a_voter_welcomes_it_or_it_has_had_a_leader(lan):
    site = Site(lan, 5, False, "host")
    n1, n2, *rest = sorted(site.members, key=lambda one: one is site.leader)
    for member in (n2, *rest):
        member.disable()
    lan.run(3)
    assert claim_of(n1)["vouched"]
    n1.disable()
    n1.enable()
    lan.run(3)
    assert not claim_of(n1)["vouched"]
    n2.enable()
    lan.run(3)
    assert claim_of(n1)["vouched"] and site.leader is None


@pytest.mark.parametrize("listens", ["host", "automatic"])
@pytest.mark.parametrize("count", [1, 3])
def test_a_node_without_data_is_warned_of_a_move_unless_the_mover_is_the_only_voter(lan, count, listens):
    RegistryProcess(lan, False).enable()
    node, *others = [NodeProcess(lan, "node", lan.new_ip(), listens, expect=count).enable() for _ in range(count)]
    lan.run(5)
    assert not claim_of(node)["moved"]
    for other in others:
        other.disable()
    node.ip = lan.new_ip()
    assert claim_of(node)["moved"] == (count > 1)


def test_only_a_node_with_a_leader_other_than_the_member_releases_it_while_a_voter_is_down(lan):
    site = Site(lan, 5, False, "host")
    dead, mover, follower, third, leader = sorted(site.members, key=lambda one: one is site.leader)
    dead.disable()
    stopped(mover)
    lan.run(2)
    for judge in (leader, follower):
        assert "move" not in knock(site, judge, mover), "it first asks who answers at the old address"
        assert knock(site, judge, mover)["move"] == "release"
    third.disable()
    lan.run(0.5)
    assert leader.raft.leader == leader.raft.id and knock(site, leader, mover)["move"] == "wait"
    lan.partition({leader.ip: "left", follower.ip: "right"})
    lan.run(2)
    assert knock(site, follower, mover)["move"] == "wait"


def test_the_old_address_is_asked_once_a_second_and_a_short_wait_is_not_reported(lan):
    site = Site(lan, 3, False, "host")
    judge, mover, dead = site.members
    dead.disable()
    stopped(mover)
    pending = []
    with mock.patch.object(moves, "inquire", wraps=moves.inquire) as inquire:
        for _ in range(11):
            knock(site, judge, mover)
            lan.run(0.2)
            pending.append(bool(judge.program.cluster.moves.pending()))
    assert inquire.call_count == 3 and inquire.call_args.args[-1] == judge.ip
    assert not any(pending[:6]) and pending[-1]


def test_a_joining_node_refuses_a_moved_member_without_calling_the_move_pending(lan):
    site = Site(lan, 3, False, "host")
    site.registry.disable()
    joining = site.new_node(lan.new_ip()).enable()
    lan.run(1)
    reply = knock(site, joining, stopped(site.members[0]), moved=True)
    assert "must accept" in reply["message"] and "move" not in reply


def test_a_member_behind_nat_is_recognized_by_its_source_even_after_the_judge_restarts(lan):
    site = Site(lan, 3, False, "advertise")
    judge, member, _ = site.members
    member.options["advertise"] = f"{member.ip}:{member.port}"
    service, listening_at = member.address, lan.at
    lan.at = lambda address: listening_at(member.address if address == service else address)
    for _ in range(2):  # the answer that admitted the first start must not make a copy of the second
        move(site, member)
        lan.run(1)
        assert member.raft.id in judge.program.cluster.peers.introduced()
        assert not member.program.cluster._incarnations._give_up_at
    with mock.patch.object(moves, "inquire") as inquire:
        for node in (judge, member):
            node.disable()
            node.enable()
        lan.run(3)
    assert member.raft.id in judge.program.cluster.peers.introduced() and not inquire.called


def test_a_running_member_that_reconnects_from_a_new_address_needs_no_release(lan):
    site = Site(lan, 3, False, "host")
    judge, member, dead = site.members
    dead.disable()
    stopped(member)
    lan.run(1)
    assert knock(site, judge, member, starts=member.said["starts"]) == {"ok": True}
