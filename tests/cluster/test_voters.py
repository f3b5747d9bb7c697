"""Every rule of cluster/voters.py, on plain values."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations_with_replacement

import pytest

from ddb.cluster.voters import MemberHealth, Timeouts, failures_survived, next_change
from ddb.protocol.messages import Configuration, Contact, Member

TIMEOUTS = Timeouts(dead_after_s=2.0, replace_after_s=30.0, drop_learner_after_s=60.0, second_after_s=10.0)
ALIVE = MemberHealth(0.1, caught_up=True)
BEHIND = MemberHealth(0.1, caught_up=False)
SILENT = MemberHealth(5.0, caught_up=True, connected=False)
DEAD = MemberHealth(30.0, caught_up=True, connected=False)
LEAVING = replace(ALIVE, leaving=True)
STALLED = MemberHealth(0.1, caught_up=False, stalled=True)
LEFT = replace(SILENT, leaving=True)


def config(voters: str, learners: str = "", removed: tuple[str, ...] = ()) -> Configuration:
    members = [Member(id, f"n{id}", f"127.0.0.1:80{id}", id in voters) for id in sorted(voters + learners)]
    return Configuration("c", "bully", tuple(members), removed)


def seen(ids: str) -> dict[str, Contact]:
    return {id: Contact(id, f"n{id}", f"127.0.0.1:80{id}") for id in ids}


def change(
    now: Configuration, present: dict[str, Contact] | None = None, **health_by_id: MemberHealth
) -> Configuration | None:
    """The next change that leader "1" of `now` makes; members not named in `health_by_id` are alive and well."""
    known = {m.id: health_by_id.get(f"_{m.id}", ALIVE) for m in now.members if m.id != "1"}
    return next_change(now, "1", present or {}, known, TIMEOUTS)


def settled(now: Configuration, **health_by_id: MemberHealth) -> Configuration:
    """The configuration that `now` settles into if no node joins or fails."""
    while (after := change(now, **health_by_id)) is not None:
        now = after
    return now


def test_a_node_that_introduces_itself_becomes_a_learner() -> None:
    assert change(config("1"), seen("12")) == config("1", "2")


def test_a_removed_id_is_never_taken_in_again() -> None:
    assert change(config("1", removed=("2",)), seen("12")) is None


def test_a_single_newcomer_waits_as_a_spare() -> None:
    assert change(config("1", "2")) is None
    assert change(config("123", "4")) is None


def test_two_new_nodes_are_promoted_to_voters_without_delay() -> None:
    assert change(config("1", "23")) == config("12", "3")
    assert settled(config("1", "23")) == config("123")
    assert settled(config("123", "45")) == config("12345")
    assert settled(config("1", "2345")) == config("12345")


def test_a_learner_is_promoted_when_it_has_caught_up_and_not_before() -> None:
    assert change(config("1", "23"), _3=BEHIND) is None
    assert change(config("12", "3"), _3=BEHIND) is None
    assert change(config("12", "3")) == config("123")


def test_a_second_node_becomes_a_voter_after_a_waiting_period() -> None:
    assert change(config("1", "2"), _2=replace(ALIVE, present_s=9.9)) is None
    assert change(config("1", "2"), _2=replace(ALIVE, present_s=10.0)) == config("12")
    assert change(config("123", "4"), _4=replace(ALIVE, present_s=1e6)) is None


def test_a_fourth_voter_is_demoted_if_the_fifth_node_dies_before_its_promotion() -> None:
    assert change(config("1234", "5"), _5=SILENT) == config("123", "45")
    assert change(config("1234")) == config("123", "4")
    assert change(config("1234", "5"), _5=BEHIND) is None, "it will soon have caught up"
    assert change(config("12", "3"), _3=SILENT) is None, "two copies are better than one"


def test_a_learner_that_is_gone_is_forgotten_but_not_banned() -> None:
    assert change(config("1", "2"), _2=replace(DEAD, silent_s=59.0)) is None
    after = change(config("1", "2"), _2=replace(DEAD, silent_s=60.0))
    assert after == config("1")
    assert change(after, seen("2")) == config("1", "2")


def test_a_spare_is_not_promoted_while_a_dead_voter_may_still_return() -> None:
    assert change(config("123", "4"), _3=MemberHealth(29.0, caught_up=False)) is None


def test_a_spare_takes_the_place_of_a_dead_voter_which_may_return() -> None:
    after = change(config("123", "4"), _3=DEAD)
    assert after == config("1234")
    assert settled(after, _3=DEAD) == config("124")
    assert change(config("124"), seen("3")) == config("124", "3")


def test_dead_voters_are_dropped_without_a_spare_if_that_improves_fault_tolerance() -> None:
    assert settled(config("12345"), _4=DEAD, _5=DEAD) == config("123")
    assert change(config("12345"), _5=DEAD) is None
    assert change(config("12345"), _4=DEAD, _5=SILENT) is None, "one of them may yet return"
    assert change(config("123"), _3=DEAD) is None
    assert change(config("123", "4"), _3=DEAD, _4=BEHIND) is None


def test_departing_voters_are_demoted_if_that_improves_fault_tolerance() -> None:
    assert settled(config("12"), _2=LEAVING) == config("1", "2")
    assert settled(config("1234567"), _4=LEAVING, _5=LEAVING, _6=LEAVING, _7=LEAVING) == config("123", "4567")
    assert settled(config("12345"), _3=SILENT, _4=LEAVING, _5=LEAVING) == config("123", "45")
    assert settled(config("123", "4"), _3=LEAVING) == config("124", "3")
    assert change(config("123"), _3=LEAVING) is None, "two voters survive no more failures than three with one away"


def test_a_spare_is_promoted_before_a_voter_needed_for_the_majority_leaves() -> None:
    gone = MemberHealth(5.0, caught_up=False, connected=False)
    assert change(config("123", "4"), _2=gone, _3=LEAVING) == config("1234")
    assert settled(config("123", "4"), _2=gone, _3=LEAVING) == config("124", "3")


def test_a_voter_is_replaced_immediately_if_another_node_takes_over_its_address() -> None:
    gone = MemberHealth(1.0, caught_up=False, connected=False)
    wiped = config("123").with_member(Member("4", "n3", "127.0.0.1:803", voter=False))
    assert settled(wiped, _3=gone).voters == ("1", "2", "4")
    assert change(wiped, _3=gone, _4=gone) is None
    assert change(wiped) is None, "both answer"


def test_a_voter_that_has_left_is_demoted_before_one_that_is_still_shutting_down() -> None:
    assert change(config("12345"), _2=LEAVING, _3=LEFT) == config("1245", "3")
    assert settled(config("12345"), _2=LEAVING, _3=LEFT) == config("145", "23")


def test_the_number_of_voters_never_drops_below_three() -> None:
    assert change(config("123"), _2=LEAVING, _3=LEFT) is None
    assert len(settled(config("12345"), _2=LEAVING, _3=LEAVING, _4=LEAVING, _5=LEAVING).voters) == 3
    for now, health_by_id in states((ALIVE, DEAD, LEAVING, LEFT, STALLED), others_max=5):
        after = next_change(now, "1", {}, health_by_id, TIMEOUTS) or now
        assert len(after.voters) >= 3 or len(now.voters) < 3, (now, health_by_id)


def test_a_spare_takes_the_vote_of_a_member_whose_disk_has_stalled() -> None:
    assert settled(config("123", "4"), _3=STALLED) == config("124", "3")
    assert settled(config("123", "4"), _3=replace(STALLED, silent_s=1e6)) == config("124", "3")
    assert change(config("123"), _3=STALLED) is None
    assert change(config("12"), _2=STALLED) is None, "no write is acknowledged from one disk"


def test_no_voter_is_removed_if_the_rest_would_lack_a_live_majority() -> None:
    assert change(config("1234", "5"), _2=DEAD, _3=DEAD, _4=DEAD) is None


def test_a_member_that_moved_gets_its_new_address() -> None:
    after = change(config("12"), {"2": Contact("2", "n2", "127.0.0.1:9999")})
    assert after is not None
    assert after.member("2") == Member("2", "n2", "127.0.0.1:9999", True)


def test_nothing_is_changed_when_all_is_well() -> None:
    assert change(config("123"), seen("123")) is None


@pytest.mark.parametrize("gone", [SILENT, replace(ALIVE, silent_s=0.6), replace(ALIVE, connected=False)])
def test_a_voter_that_has_just_fallen_silent_counts_as_failed(gone: MemberHealth) -> None:
    assert failures_survived(config("12345"), "1", dict.fromkeys("2345", ALIVE), TIMEOUTS) == 2
    assert failures_survived(config("123"), "1", {"2": ALIVE, "3": gone}, TIMEOUTS) == 0
    assert failures_survived(config("123"), "1", {"2": gone, "3": gone}, TIMEOUTS) == -1
    assert failures_survived(config("123"), "1", {}, TIMEOUTS) == -1, "a member never heard of counts as failed"


def test_a_configuration_change_never_depends_on_a_lagging_voter() -> None:
    assert failures_survived(config("123"), "1", {"2": ALIVE, "3": BEHIND}, TIMEOUTS) == 0
    after = change(config("123", "4"), _2=LEAVING, _3=BEHIND)
    assert after is not None and "4" in after.voters, "first the spare votes, which has the data"


def states(
    possible: tuple[MemberHealth, ...] = (ALIVE, BEHIND, SILENT, DEAD), others_max: int = 6
) -> Iterator[tuple[Configuration, dict[str, MemberHealth]]]:
    """Every combination of voters, learners and their health that has a live majority."""
    kinds = [(voter, health) for voter in (True, False) for health in possible]
    for count in range(others_max + 1):
        for others in combinations_with_replacement(kinds, count):
            members = [Member("1", "n1", "h:1", True)]
            members += [Member(str(id), f"n{id}", f"h:{id}", voter) for id, (voter, _) in enumerate(others, 2)]
            health_by_id = {str(id): health for id, (_, health) in enumerate(others, 2)}
            now = Configuration("c", "bully", tuple(members))
            if failures_survived(now, "1", health_by_id, TIMEOUTS) >= 0:
                yield now, health_by_id


def test_every_configuration_converges_to_the_best_possible_fault_tolerance() -> None:
    for begin, health_by_id in states():
        now, survives = begin, failures_survived(begin, "1", health_by_id, TIMEOUTS)
        for _ in range(20):
            after = next_change(now, "1", {}, health_by_id, TIMEOUTS)
            if after is None:
                break
            assert len(set(now.voters) ^ set(after.voters)) <= 1, (now, after)
            before, survives = survives, failures_survived(after, "1", health_by_id, TIMEOUTS)
            assert survives >= before, f"{now} survives more than {after}"
            now = after
        else:
            raise AssertionError(f"{begin} never comes to rest, with {health_by_id}")
        here = [m for m in now.members if m.id == "1" or health_by_id[m.id] in (ALIVE, BEHIND)]
        able = [m for m in here if m.voter or health_by_id[m.id] is ALIVE]
        if not any(m.voter and health_by_id.get(m.id) in (SILENT, BEHIND) for m in now.members):  # they may return
            assert survives == (len(able) - 1) // 2, (begin, now, health_by_id)
            assert len(now.voters) % 2 or len(now.voters) == 2 or len(here) > len(able), (begin, now)
