"""Only a majority can decide that a member's data is wrong."""

import pytest

from ddb.replica.digests import DIGESTS_KEPT, QUESTION_S, Digests

INDEX = 7
OWN, OTHER, THIRD = 111, 222, 333
NOW = 100.0


def leader_with(**answers):
    leader = Digests()
    leader.ask(NOW, INDEX, OWN)
    for member, digest in answers.items():
        leader.answered(member, (INDEX, digest, False))
    return leader


@pytest.mark.parametrize(
    ("voters", "answers", "outcome"),
    [
        ("a", {}, {"backed"}),
        ("abc", {}, set()),
        ("abc", {"b": OWN, "c": OTHER}, {"backed"}),
        ("abc", {"b": OTHER, "c": OTHER}, {"disputed", "outvoted"}),
        ("abc", {"b": OTHER, "c": THIRD}, {"disputed"}),
        ("abc", {"b": OTHER, "learner": OTHER}, {"disputed"}),
        ("ab", {"b": OTHER}, {"disputed"}),
    ],
)
def test_a_majority_of_the_voters_decides(voters, answers, outcome):
    leader = leader_with(**answers)
    assert leader.is_outvoted(voters, "a") is ("outvoted" in outcome)
    assert leader.disputed is ("disputed" in outcome)
    assert leader.ask(NOW, INDEX, OWN) == (INDEX, OWN, "backed" in outcome)


def test_a_dispute_ends_when_a_majority_backs_the_leader():
    leader = leader_with(b=OTHER)
    assert not leader.is_outvoted("abc", "a") and leader.disputed
    leader.answered("c", (INDEX, OWN, False))
    assert not leader.is_outvoted("abc", "a") and not leader.disputed


@pytest.mark.parametrize("now", [0.0, NOW])
def test_a_leader_repeats_the_same_digest_query_until_it_expires(now):
    leader = Digests()
    assert leader.ask(now, INDEX, OWN) == (INDEX, OWN, False)
    assert leader.ask(now + QUESTION_S / 2, INDEX + 1, OTHER) == (INDEX, OWN, False)
    assert leader.ask(now + QUESTION_S, INDEX + 2, THIRD) == (INDEX + 2, THIRD, False)


def test_answers_to_an_older_question_do_not_count():
    leader = leader_with(b=OWN)
    leader.ask(NOW + QUESTION_S, INDEX + 1, OTHER)
    leader.answered("c", (INDEX, OWN, False))
    assert not leader.is_outvoted("abc", "a") and not leader.disputed


def test_a_snapshot_discards_all_digests_and_answers():
    member = leader_with(b=OTHER)
    member.applied(INDEX, OWN)
    member.forget()
    member.answered("c", (INDEX, OTHER, False))
    assert not member.is_outvoted("abc", "a")
    assert member.answer((INDEX, OTHER, True)) is None


@pytest.mark.parametrize(
    ("question", "answer", "is_disputed", "is_wrong"),
    [
        ((INDEX, OWN, True), (INDEX, OWN, False), False, False),
        ((INDEX, OTHER, False), (INDEX, OWN, False), True, False),
        ((INDEX, OTHER, True), (INDEX, OWN, False), True, True),
        ((INDEX + 1, OTHER, True), None, False, False),
    ],
)
def test_a_follower_is_wrong_only_if_a_majority_has_another_digest(question, answer, is_disputed, is_wrong):
    follower = Digests()
    follower.applied(INDEX, OWN)
    assert follower.answer(question) == answer
    assert (follower.disputed, follower.is_wrong(question)) == (is_disputed, is_wrong)


def test_a_member_remembers_only_its_latest_digests():
    member = Digests()
    indexes = range(DIGESTS_KEPT + 2)
    for index in indexes:
        member.applied(index, OWN)
    assert [index for index in indexes if member.answer((index, OWN, False)) is None] == [0, 1]
