"""The single conditions of incarnations.py. test_copied_data.py tells the whole stories."""

from __future__ import annotations

import pytest

from ddb.cluster import incarnations
from ddb.cluster.incarnations import ALONE_S, COPY_REMEMBERED_S
from ddb.cluster.moves import Move
from ddb.cluster.removals import REFUSED_TIMEOUT_S
from ddb.errors import Fatal, Removed, ShuttingDown, Superseded
from ddb.net.addresses import Ends
from ddb.protocol.messages import Configuration, Member
from tests.support.incarnations import Node, restored

OUTDATED = {"error": "outdated", "start": "99-x"}
DISPENSABLE = {**OUTDATED, "dispensable": True}
IN_USE = {"error": "identity_in_use", "message": "It is a copy."}
ELSEWHERE = "elsewhere:1"


def error(refusal):
    return refusal and refusal["error"]


def refuse(node, by, reply):
    node.refusals[by] = reply
    node.incarnations.refused(by, reply)


def configure(node, ids):
    node.state.raft.config = Configuration("c", "raft", tuple(Member(id, id, f"{id}:1", voter=True) for id in ids))
    node.incarnations.remember_members()


def follower(**options):
    """A node that has followed a leader, and has just lost it."""
    node = Node("a", **options)
    node.hears_leader = True
    assert node.incarnations.may_take_part(0.0)
    node.hears_leader = False
    assert node.incarnations.may_take_part(0.0)
    return node


def beside_a_copy(is_older=False):
    """A judge that is connected to the original, and a copy."""
    judge, original = Node("b", time=1000.0), Node("a")
    disk = original.disk.copy()
    judge.meets(original.starts_again() if is_older else original)
    return judge, Node("a", disk)


# --- judging others


@pytest.mark.parametrize("starts", [{"1-a": 1}, ["no start"], None])
def test_malformed_starts_are_refused(starts):
    assert error(Node("b").meets(Node("a"), starts=starts)) == "bad_request"


def test_a_node_without_starts_is_accepted_but_not_recorded():
    judge = Node("b")
    judge.incarnations.check({"id": "a", "name": "a", "address": "a:1"})
    assert judge.meets(Node("a"), starts=[]) is None and judge.data.identity.seen == {}
    judge.loses(Node("a"))
    assert judge.meets(Node("a"), ELSEWHERE, starts=[]) is None


def test_a_copy_without_starts_is_refused_without_a_crash():
    judge, copy = beside_a_copy()
    assert judge.meets(copy, ELSEWHERE, starts=[])


@pytest.mark.parametrize("reply", [OUTDATED, IN_USE])
def test_a_node_that_keeps_out_says_why_and_admits_nobody(reply):
    node = Node("a")
    assert node.incarnations.kept_out_because == ""
    refuse(node, "b", reply)
    assert "copy" in node.incarnations.kept_out_because
    assert error(node.meets(Node("c"))) == "shutting_down"
    assert node.peers.fall_silent.called == (reply is OUTDATED)
    node.refusals.clear()
    assert bool(node.incarnations.kept_out_because) == (reply is OUTDATED)


@pytest.mark.parametrize(
    ("fields", "source", "waits"),
    [
        ({}, "new", True),
        ({}, "old", False),
        ({"automatic": False}, "new", False),
        ({"urgent": True}, "new", False),
        ({"starts": ["9-restarted"]}, "new", False),
    ],
)
def test_a_process_with_an_automatic_address_waits_for_its_old_connection(fields, source, waits):
    judge = Node("b")
    judge.meets(Node("a"), automatic=True)
    judge.peers.ends_from = lambda id: Ends("b", "old")
    try:
        judge.incarnations._check_same_process(judge.introductions["a"] | fields, source)
    except ShuttingDown:
        assert waits
    else:
        assert not waits


@pytest.mark.parametrize(
    ("address", "fields", "expected"),
    [(ELSEWHERE, {}, "outdated"), ("a:1", {"automatic": True}, "outdated"), ("a:1", {}, "identity_in_use")],
)
def test_a_leader_tells_an_older_copy_to_rejoin_only_if_it_can_get_an_address_of_its_own(address, fields, expected):
    judge, copy = beside_a_copy(is_older=True)
    judge.leads = True
    judge.incarnations._moves.judge = lambda claim: Move.COPY
    refusal = judge.meets(copy, address, **fields)
    assert refusal["error"] == expected
    assert ("now connecting from" in refusal["message"]) == (expected == "identity_in_use")


def test_a_member_that_knows_itself_outdated_is_refused_even_by_one_that_cannot_tell():
    judge, member = Node("b", time=1e6), Node("a")
    judge.meets(member)
    assert judge.meets(member, missing="9-x", led_by=[1, "c"])["start"] == "9-x"


def test_a_majority_does_not_excuse_an_older_copy_beside_its_original_or_a_node_without_starts(caplog):
    judge, copy = beside_a_copy(is_older=True)
    assert error(judge.meets(copy, ELSEWHERE, led_by=[1, "c"])) == "identity_in_use"
    assert "already accepted" not in caplog.text
    judge.loses(copy)
    assert error(judge.meets(copy, starts=[], led_by=[1, "c"])) == "outdated"


@pytest.mark.parametrize(
    ("led_by", "last_index", "is_suspected"), [([1, "c"], 7, True), (None, 7, False), ([1, "c"], 0, False)]
)
def test_lost_writes_are_suspected_if_an_outdated_member_has_a_leader(led_by, last_index, is_suspected):
    judge = Node("b", last_index=last_index)
    judge.meets(restored(judge), led_by=led_by)
    assert judge.state.raft.losses.suspected == is_suspected


@pytest.mark.parametrize("restarts", [False, True])
def test_a_copy_stays_refused_for_30_s_after_it_last_ran_beside_its_original(restarts, caplog):
    judge, copy = beside_a_copy()
    for _ in range(2):
        judge.time += 20
        assert judge.meets(copy, ELSEWHERE)
        assert caplog.text.count("Rejected the node") == 1
    judge.loses(copy)
    for _ in range(2):
        judge.time += COPY_REMEMBERED_S / 2 - 1
        copy = copy.starts_again() if restarts else copy
        assert judge.meets(copy, ELSEWHERE)
    judge.time += 2
    assert judge.meets(copy, ELSEWHERE) is None


def test_only_so_many_copies_are_remembered(monkeypatch):
    monkeypatch.setattr(incarnations, "COPIES_MAX", 1)
    judge, copy = beside_a_copy()
    second = [*copy.data.identity.starts[:-1], "2-second"]
    assert judge.meets(copy, ELSEWHERE) and judge.meets(copy, ELSEWHERE, starts=second)
    judge.time += 20
    assert judge.meets(copy, ELSEWHERE), "a full list still renews its entries"
    assert judge.meets(copy, ELSEWHERE, starts=second)
    judge.time += 20
    judge.loses(copy)
    assert judge.meets(copy, ELSEWHERE) and judge.meets(copy, ELSEWHERE, starts=second) is None


def test_a_copy_of_a_voter_that_this_node_has_missed_must_wait():
    judge, voter = Node("b"), Node("d")
    assert judge.meets(voter) is None
    refusal = judge.meets(Node("d", voter.disk.copy()), ELSEWHERE, log_end=[9, 9], listed_at="d:1")
    assert error(refusal) == "shutting_down"


def test_only_members_are_remembered():
    node = Node("b")
    node.data.note({"a": ("1-a", "a:1"), "gone": ("1-g", "g:1")})
    node.state.raft.config = Configuration("")  # as after setting the data aside
    node.incarnations._members.clear()
    node.incarnations.remember_members()
    assert node.data.identity.seen.keys() == {"a", "gone"}
    configure(node, "abd")
    node.meets(Node("d"))
    node.meets(Node("stranger"))
    assert node.data.identity.seen.keys() == {"a", "d"}
    node.data.note({**node.data.identity.seen, "released": ("1-r", "r:1")})
    configure(node, "ab")
    assert node.data.identity.seen.keys() == {"a", "released"}


# --- being judged


@pytest.mark.parametrize("reply", [{**OUTDATED, "error": "bad_request"}, {**OUTDATED, "start": 7}])
def test_other_refusals_change_nothing(reply):
    node = Node("a")
    refuse(node, "b", reply)
    node.refusals["c"] = IN_USE
    assert node.incarnations.may_take_part(0.0)


def test_a_node_that_has_had_a_leader_is_not_stopped_by_refusals():
    node = follower()
    refuse(node, "b", IN_USE)
    refuse(node, "c", DISPENSABLE)
    assert node.incarnations.may_take_part(REFUSED_TIMEOUT_S - 1)


def test_accept_outdated_also_works_after_the_node_has_had_a_leader():
    node = follower(accept_outdated=True)
    refuse(node, "b", OUTDATED)
    assert "99-x" in node.data.identity.starts


@pytest.mark.parametrize(
    ("by", "reply", "ends"),
    [("b", DISPENSABLE, True), ("b", {**OUTDATED, "dispensable": False}, False), ("x", DISPENSABLE, False)],
)
def test_a_node_that_has_lost_its_leader_believes_a_member_that_leads_without_it(by, reply, ends):
    node = follower()
    refuse(node, by, reply)
    try:
        assert node.incarnations.may_take_part(REFUSED_TIMEOUT_S) and not ends
    except Superseded:
        assert ends


@pytest.mark.parametrize("reply", [OUTDATED, IN_USE])
def test_hearing_a_leader_counts_for_nothing_while_the_node_keeps_out(reply):
    node = Node("a")
    refuse(node, "b", reply)
    node.hears_leader = True
    assert not node.incarnations.may_take_part(0.0)
    with pytest.raises(Superseded):
        refuse(node, "c", DISPENSABLE)


def test_a_node_is_called_a_double_only_on_the_word_of_a_third():
    node = Node("a")
    refuse(node, "b", IN_USE)
    node.refusals["d"] = {"error": "shutting_down"}
    assert [node.incarnations.introduction(to)["double"] for to in "bc"] == [False, True]


def test_a_copy_exits_15_s_after_the_first_refusal_of_a_series():
    node = Node("a")
    refuse(node, "b", IN_USE)
    node.refusals.clear()
    node.time = began_at = REFUSED_TIMEOUT_S
    assert node.incarnations.may_take_part(node.time)
    for node.time in (began_at, began_at + 10):
        refuse(node, "b", IN_USE)
        assert not node.incarnations.may_take_part(node.time)
    with pytest.raises(Fatal):
        node.incarnations.may_take_part(began_at + REFUSED_TIMEOUT_S)


def test_a_removed_node_says_so_although_its_data_is_outdated():
    node = Node("a")
    refuse(node, "b", OUTDATED)
    node.removals.end_if_removed.side_effect = Removed("It was removed.")
    with pytest.raises(Removed):
        node.incarnations.may_take_part(REFUSED_TIMEOUT_S)


def test_the_waits_after_a_start_count_from_that_start():
    node, empty = Node("a", time=1000.0), Node("a", last_index=0)
    refuse(node, "x", OUTDATED)
    assert not node.aside
    for one in (node, empty):
        configure(one, "a")
    assert not node.incarnations.may_take_part(1000.0) and node.incarnations.may_take_part(1000.0 + ALONE_S)
    assert empty.incarnations.may_take_part(0.0), "it has no data that could be outdated"
