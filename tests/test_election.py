"""Elections: who gets a vote, who asks, what is answered, and who stands. Both strategies pass the same tests.

Where one strategy alone is looked at, `View` and the clock are plain values; where members meet, they are whole `Raft`s
(`raft_net`), because what an election must come to is a leader.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ddb.election import STRATEGIES, Answer, Bully, Election, Move, View, Vote, decide_vote
from ddb.protocol.messages import ElectionReply, ElectionRequest, RaftMessage, Role, VoteRequest
from tests.support.proving import few, size
from tests.support.raft_net import Net, with_log

TIMEOUT_S = 0.75
TICK_S = 0.025
VOTERS = ("a", "b", "c", "d", "e")
both = pytest.mark.parametrize("election", ["bully", "raft"])


def view_of(id: str, log: tuple[int, int] = (1, 1), voters: tuple[str, ...] = VOTERS, **others: object) -> View:
    """The view of member `id`, of the same name, whose log ends in `log` = (term, index): all connected, no leader."""
    view = View(id, (*log, id, id), voters, frozenset(voters) - {id}, hears_leader=False)
    return replace(view, **others)  # type: ignore[arg-type]


def rank(id: str, log: tuple[int, int] = (1, 1)) -> tuple[int, int, str, str]:
    return (*log, id, id)


VOTES = [
    # Each row has the request (term, last entry, transfer), whom the voter has voted for, whether it hears a leader,
    # and the expected decision.
    ((3, (2, 5), False), None, False, Vote.GRANT),
    ((3, (2, 5), False), "b", False, Vote.GRANT),
    ((3, (2, 5), False), "c", False, Vote.REFUSE_VOTED),
    ((2, (2, 5), False), None, False, Vote.REFUSE_TERM),
    ((4, (2, 5), False), "c", False, Vote.GRANT),
    ((4, (2, 4), False), None, False, Vote.REFUSE_LOG),
    ((4, (1, 9), False), None, False, Vote.REFUSE_LOG),
    ((4, (3, 1), False), None, False, Vote.GRANT),
    ((4, (3, 1), False), None, True, Vote.IGNORE),
    ((4, (3, 1), True), None, True, Vote.GRANT),
    ((2, (3, 1), False), None, True, Vote.REFUSE_TERM),
]


@pytest.mark.parametrize(("request_", "voted_for", "hears_leader", "vote"), VOTES)
def test_a_vote_depends_on_the_term_the_log_a_previous_vote_and_a_live_leader(
    request_: tuple[int, tuple[int, int], bool], voted_for: str | None, hears_leader: bool, vote: Vote
) -> None:
    term, last_entry, transfer = request_
    request = VoteRequest("b", "a", term, *last_entry, transfer)
    assert decide_vote(request, 3, voted_for, (2, 5), hears_leader) is vote


def strategy(election: str, seed: int = 1) -> Election:
    """A strategy that has just heard a leader, at time 0."""
    made = STRATEGIES[election](TIMEOUT_S, random.Random(seed))
    made.heard_leader(0.0)
    return made


def asking(election: str, view: View) -> Election:
    """A strategy that has heard nobody for 10 s, and has just begun a pre-vote."""
    made = strategy(election)
    assert made.tick(10.0, view) is Move.PRE_VOTE
    return made


def moves(election: Election, view: View, start: float, seconds: float) -> Iterator[tuple[float, Move]]:
    """The moves that `election` makes when only time passes, each with its time."""
    for i in range(round(seconds / TICK_S)):
        now = start + i * TICK_S
        if move := election.tick(now, view):
            yield now, move


# --- one strategy, looked at alone -----------------------------------------------------------------------------------


@both
@pytest.mark.parametrize("seed", range(20))
def test_a_pre_vote_starts_between_one_and_two_timeouts_after_the_last_heartbeat(election: str, seed: int) -> None:
    when, move = next(moves(strategy(election, seed), view_of("a"), 0.0, 10.0))
    assert move is Move.PRE_VOTE
    assert TIMEOUT_S <= when <= 2 * TIMEOUT_S + TICK_S


@both
@pytest.mark.parametrize("seed", range(20))
def test_a_broken_connection_to_the_leader_starts_an_election_early(election: str, seed: int) -> None:
    suspicious = strategy(election, seed)
    suspicious.suspect_leader(0.1)
    when, _ = next(moves(suspicious, view_of("a"), 0.1, 10.0))
    assert when <= 0.1 + TIMEOUT_S / 10 + TICK_S


@both
def test_every_message_from_the_leader_resets_the_election_timeout(election: str) -> None:
    calm, view = strategy(election), view_of("a")
    for i in range(1, 100):
        calm.suspect_leader(i * 0.1)
        calm.heard_leader(i * 0.1)
        assert calm.tick(i * 0.1 + 0.1, view) is None


@both
def test_a_single_voter_campaigns_without_a_pre_vote(election: str) -> None:
    assert strategy(election).tick(10.0, view_of("a", voters=("a",))) is Move.CAMPAIGN


@both
def test_a_member_that_may_not_campaign_answers_pre_votes_but_never_starts_one(election: str) -> None:
    quiet, view = strategy(election), view_of("e", may_campaign=False)
    assert list(moves(quiet, view, 1.0, 10.0)) == []
    assert quiet.on_pre_vote(11.0, view, rank("a")) in (Answer.YIELD, Answer.ALIVE)
    assert quiet.on_pre_vote(11.0, replace(view, hears_leader=True), rank("a")) is Answer.LEADER


@both
def test_a_member_with_a_live_leader_rejects_pre_votes_regardless_of_rank(election: str) -> None:
    listener, view = strategy(election), view_of("a", hears_leader=True)
    assert [listener.on_pre_vote(0.1, view, rank(id, (9, 9))) for id in "be"] == [Answer.LEADER, Answer.LEADER]


@both
def test_a_member_with_a_more_up_to_date_log_does_not_yield_in_a_pre_vote(election: str) -> None:
    member, view = strategy(election), view_of("a", (2, 5))
    assert member.on_pre_vote(0.1, view, rank("e", (2, 4))) is Answer.ALIVE
    assert member.on_pre_vote(0.1, view, rank("e", (1, 9))) is Answer.ALIVE
    assert member.on_pre_vote(0.1, view, rank("e", (2, 6))) is Answer.YIELD


@both
def test_a_member_campaigns_only_after_a_majority_grants_its_pre_vote(election: str) -> None:
    view = view_of("e", reachable=frozenset("ab"))
    asker = asking(election, view)
    assert asker.on_pre_vote_reply(10.01, view, "a", Answer.YIELD) is None
    assert asker.on_pre_vote_reply(10.02, view, "b", Answer.YIELD) is Move.CAMPAIGN


@both
def test_half_of_the_voters_is_not_a_majority(election: str) -> None:
    view = view_of("d", voters=("a", "b", "c", "d"), reachable=frozenset("ab"))
    asker = asking(election, view)
    assert asker.on_pre_vote_reply(10.01, view, "a", Answer.YIELD) is None
    assert asker.on_pre_vote_reply(10.02, view, "b", Answer.YIELD) is Move.CAMPAIGN


@both
def test_a_repeated_answer_counts_once(election: str) -> None:
    view = view_of("e", reachable=frozenset("a"))
    asker = asking(election, view)
    assert [asker.on_pre_vote_reply(10.01, view, "a", Answer.YIELD) for _ in range(5)] == [None] * 5


@both
def test_pre_vote_replies_from_non_voters_are_ignored(election: str) -> None:
    view = view_of("e", reachable=frozenset("axyz"))
    asker = asking(election, view)
    assert [asker.on_pre_vote_reply(10.01, view, id, Answer.YIELD) for id in "axyz"] == [None] * 4


@both
def test_pre_vote_replies_are_ignored_after_the_election_is_over(election: str) -> None:
    view = view_of("e")
    asker = asking(election, view)
    asker.heard_leader(10.0)
    assert [asker.on_pre_vote_reply(10.01, view, id, Answer.YIELD) for id in "abcd"] == [None] * 4


@both
def test_a_voter_gives_the_candidate_time_to_win(election: str) -> None:
    voter, view = strategy(election), view_of("a")
    voter.voted(10.0, "b")
    when, _ = next(moves(voter, view, 10.0, 5.0))
    assert 10.0 + TIMEOUT_S / 2 <= when <= 10.0 + 2 * TIMEOUT_S + TICK_S


EVENTS = st.sampled_from(["heard_leader", "suspect_leader", "tick", "asked", "answered", "voted", "lost"])


@both
def test_a_member_without_a_leader_always_starts_an_election_within_two_timeouts(election: str) -> None:
    """Whatever came before: a member that hears nobody holds a pre-vote or campaigns within two timeouts."""

    @settings(deadline=None)
    @given(
        st.integers(0, 9),
        st.lists(st.tuples(EVENTS, st.sampled_from("abde"), st.sampled_from(Answer), st.floats(0, 1))),
    )
    def check(seed: int, events: list[tuple[str, str, Answer, float]]) -> None:
        member, view, now = strategy(election, seed), view_of("c"), 0.0
        acts: dict[str, Callable[[float, str, Answer], object]] = {
            "heard_leader": lambda now, who, answer: member.heard_leader(now),
            "suspect_leader": lambda now, who, answer: member.suspect_leader(now),
            "tick": lambda now, who, answer: member.tick(now, view),
            "asked": lambda now, who, answer: member.on_pre_vote(now, view, rank(who)),
            "answered": lambda now, who, answer: member.on_pre_vote_reply(now, view, who, answer),
            "voted": lambda now, who, answer: member.voted(now, who),
            "lost": lambda now, who, answer: member.lost(now),
        }
        for event, who, answer, pause_s in events:
            now += pause_s
            acts[event](now, who, answer)
        assert next(moves(member, view, now, 2 * TIMEOUT_S + 2 * TICK_S), None) is not None

    check()


@both
def test_a_seed_replays_an_election(election: str) -> None:
    def tell(seed: int) -> list[tuple[float, RaftMessage]]:
        net = Net(5, election, seed)
        told: list[tuple[float, RaftMessage]] = []
        net.on_deliver = lambda message: told.append((net.now, message))
        for _ in range(3):
            net.crash(net.elect().id)
            net.run(2)
            for peer in net.peers.values():
                if peer.raft is None:
                    net.start(peer.id)
        return told

    assert tell(1) == tell(1) != tell(2)


# --- many members ----------------------------------------------------------------------------------------------------


@both
@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 7])
def test_a_fresh_cluster_gets_a_leader(election: str, size: int) -> None:
    net = Net(size, election)
    assert net.run(3 * TIMEOUT_S, lambda: net.leader is not None)


@both
@pytest.mark.parametrize("seed", few(range(10), 3))
def test_a_killed_leader_is_replaced_within_half_a_time_out(election: str, seed: int) -> None:
    net = Net(5, election, seed)
    net.crash(net.elect().id)
    assert net.run(TIMEOUT_S / 2, lambda: net.leader is not None)


@both
@pytest.mark.parametrize("seed", few(range(10), 3))
def test_a_silent_leader_is_replaced_after_a_time_out(election: str, seed: int) -> None:
    net = Net(5, election, seed)
    net.elect()
    net.run(0.2)
    net.crash(net.leading.id, noticed=False)
    assert not net.run(TIMEOUT_S - net.timing.heartbeat_s - 2 * TICK_S, lambda: net.leader is not None)
    assert net.run(2 * TIMEOUT_S, lambda: net.leader is not None)


@both
def test_a_minority_elects_nobody_and_raises_no_term(election: str) -> None:
    net = Net(5, election)
    net.elect("n5")
    net.run(0.2)
    net.isolate("n1", "n2", noticed=True)
    net.run(20)
    assert [(net[id].role, net[id].term) for id in ("n1", "n2")] == [(Role.FOLLOWER, 1)] * 2


@both
def test_a_member_cut_off_from_only_the_leader_is_told_that_the_leader_is_alive(election: str) -> None:
    net = Net(5, election)
    net.elect("n3")
    net.run(0.2)
    net.cut |= {("n3", "n5"), ("n5", "n3")}
    answers: list[str] = []
    net.on_deliver = lambda m: answers.append(m.answer) if isinstance(m, ElectionReply) else None
    net.run(5)
    assert set(answers) == {"leader"}
    assert (net.leader, net.leading.term, net["n5"].term) == ("n3", 1, 1)


@both
@pytest.mark.parametrize("behind", ["n1", "n2", "n3"])
def test_a_member_whose_log_is_behind_a_majority_never_wins(election: str, behind: str) -> None:
    net = Net(3, election, start=False)
    for id in net.peers:
        with_log(net, id, [1, 1] if id == behind else [1, 1, 2], term=2)
    for id in net.peers:
        net.start(id)
    assert net.elect().id != behind


@both
@pytest.mark.proof
@pytest.mark.parametrize("seed", few(range(size(10, 50)), 3))
def test_once_the_network_has_healed_there_is_a_leader_within_a_bound(election: str, seed: int) -> None:
    rng = random.Random(seed)
    net = Net(5, election, seed)
    for _ in range(5):
        net.cut |= {pair for pair in permutations(net.peers, 2) if rng.random() < 0.5}
        net.run(rng.random() * 3)
    net.heal()
    assert net.run(8 * TIMEOUT_S, lambda: net.leader is not None and net.leading.has_committed_in_term)
    leader = net.leader
    net.run(5)
    assert net.leader == leader, "and it stays"


# --- the bully's rules -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", few(range(10), 3))
@pytest.mark.parametrize(
    "dead", [{"n5"}, {"n5", "n4"}, {"n5", "n3"}, {"n5", "n1"}, {"n5", "n2"}], ids=lambda dead: "+".join(sorted(dead))
)
def test_with_equal_logs_the_live_member_with_the_highest_name_wins(seed: int, dead: set[str]) -> None:
    net = Net(5, "bully", seed)
    net.elect("n5")
    net.run(0.2)
    for id in sorted(dead - {"n5"}):
        net.crash(id)
    net.crash("n5")
    assert net.elect().id == max(net.peers.keys() - dead)
    assert net.leading.term == 2, "in one election"


@pytest.mark.parametrize("seed", few(range(10), 3))
def test_the_highest_named_member_neither_wins_nor_blocks_the_election_if_its_log_is_behind(seed: int) -> None:
    net = Net(3, "bully", seed)
    net.elect("n2")
    net.run(0.2)
    net.crash("n3")
    net.put(count=3)
    net.run(0.2)
    net.crash("n2")
    net.start("n3")
    assert net.run(1.2 * TIMEOUT_S, lambda: net.leader is not None), "it does not block"
    assert net.leader == "n1", "it does not win"


@pytest.mark.parametrize("ahead", ["n1", "n2", "n3"])
def test_the_best_log_wins_under_any_name(ahead: str) -> None:
    """The others are a majority, and could elect one of themselves; but they are told that a better one is alive."""
    net = Net(3, "bully", start=False)
    for id in net.peers:
        with_log(net, id, [1, 1, 2] if id == ahead else [1, 1], term=2)
    for id in net.peers:
        net.start(id)
    assert net.elect().id == ahead


@pytest.mark.parametrize("seed", few(range(10), 3))
def test_a_top_ranked_member_that_replies_but_cannot_win_does_not_block_the_election(seed: int) -> None:
    """n5's pre-votes and vote requests are lost, but its answer `alive` reaches everybody."""
    net = Net(5, "bully", seed)
    net.elect("n1")
    net.run(0.2)
    net.crash("n1")

    def deaf_to_n5(m: RaftMessage) -> bool:
        return m.src == "n5" and not isinstance(m, ElectionReply)

    for _ in range(round(4 * TIMEOUT_S / TICK_S)):
        net.tick(seconds=TICK_S)
        net.settle(keep=deaf_to_n5)
        net.wire = [m for m in net.wire if not deaf_to_n5(m)]
        if net.leader is not None:
            break
    assert net.leader in ("n2", "n3", "n4")


def test_a_higher_ranked_member_replies_alive_and_starts_its_own_pre_vote() -> None:
    bully, view = strategy("bully"), view_of("c")
    assert bully.on_pre_vote(0.1, view, rank("b")) is Answer.ALIVE
    assert bully.tick(0.1, view) is Move.PRE_VOTE


def test_a_lower_ranked_member_yields_and_gives_the_other_member_time_to_win() -> None:
    bully, view = strategy("bully"), view_of("c")
    bully.suspect_leader(0.1)
    assert bully.on_pre_vote(0.1, view, rank("d")) is Answer.YIELD
    when, move = next(moves(bully, view, 0.1, 10.0))
    assert move is Move.PRE_VOTE
    assert TIMEOUT_S / 2 <= when - 0.1 <= TIMEOUT_S + TICK_S


def test_members_are_ranked_by_log_first_and_ties_are_broken_by_name_and_id() -> None:
    bully = strategy("bully")
    assert bully.on_pre_vote(0.1, view_of("c"), (1, 1, "c", "b")) is Answer.ALIVE
    assert bully.on_pre_vote(0.1, view_of("c"), (1, 1, "c", "d")) is Answer.YIELD
    assert bully.on_pre_vote(0.1, view_of("c"), (1, 2, "a", "a")) is Answer.YIELD


def test_a_member_defers_to_a_live_higher_ranked_member_even_if_all_others_yield() -> None:
    view = view_of("d")
    bully = asking("bully", view)
    assert [bully.on_pre_vote_reply(10.0, view, id, Answer.YIELD) for id in "abc"] == [None] * 3
    assert bully.on_pre_vote_reply(10.0, view, "e", Answer.ALIVE) is None
    when, move = next(moves(bully, view, 10.0, 10.0))
    assert move is Move.PRE_VOTE
    assert TIMEOUT_S / 2 <= when - 10.0 <= TIMEOUT_S + TICK_S


def test_a_member_stops_deferring_to_a_peer_that_failed_to_win_in_time() -> None:
    view = view_of("d")
    bully = asking("bully", view)
    bully.on_pre_vote_reply(10.0, view, "e", Answer.ALIVE)
    assert bully.tick(11.0, view) is Move.PRE_VOTE
    assert bully.on_pre_vote_reply(11.0, view, "e", Answer.ALIVE) is None
    assert [bully.on_pre_vote_reply(11.0, view, id, Answer.YIELD) for id in "abc"] == [None, None, Move.CAMPAIGN]


def test_a_new_pre_vote_from_a_peer_that_failed_to_win_does_not_delay_a_campaign() -> None:
    view = view_of("d")
    bully = asking("bully", view)
    bully.on_pre_vote_reply(10.0, view, "e", Answer.ALIVE)
    assert bully.tick(11.0, view) is Move.PRE_VOTE
    assert bully.on_pre_vote(11.0, view, rank("e")) is Answer.YIELD, "it may try, but nobody holds back for it"
    bully.on_pre_vote_reply(11.0, view, "e", Answer.ALIVE)
    assert [bully.on_pre_vote_reply(11.0, view, id, Answer.YIELD) for id in "abc"] == [None, None, Move.CAMPAIGN]


def test_a_member_defers_to_higher_ranked_peers_again_after_hearing_from_a_leader() -> None:
    view = view_of("d")
    bully = asking("bully", view)
    bully.on_pre_vote_reply(10.0, view, "e", Answer.ALIVE)
    assert bully.tick(11.0, view) is Move.PRE_VOTE
    bully.heard_leader(11.0)
    assert bully.tick(20.0, view) is Move.PRE_VOTE
    assert bully.on_pre_vote_reply(20.0, view, "e", Answer.ALIVE) is None
    assert [bully.on_pre_vote_reply(20.0, view, id, Answer.YIELD) for id in "abc"] == [None] * 3, "waiting for e again"


def test_a_pre_vote_waits_only_briefly_for_a_connected_voter_to_reply() -> None:
    """A connected voter that has not answered yet may rank higher, so the asker waits a fifth of a timeout for it."""
    view = view_of("d")
    bully = asking("bully", view)
    assert [bully.on_pre_vote_reply(10.0, view, id, Answer.YIELD) for id in "abc"] == [None] * 3
    assert next(moves(bully, view, 10.0, 10.0)) == (pytest.approx(10.0 + TIMEOUT_S / 5, abs=TICK_S), Move.CAMPAIGN)


def test_the_answer_of_an_unreachable_voter_is_not_awaited() -> None:
    view = view_of("d", reachable=frozenset("abc"))
    bully = asking("bully", view)
    assert [bully.on_pre_vote_reply(10.0, view, id, Answer.YIELD) for id in "abc"] == [None, None, Move.CAMPAIGN]


def test_a_member_retries_its_pre_vote_soon_if_peers_report_a_live_leader() -> None:
    view = view_of("d")
    bully = asking("bully", view)
    for id in "abc":
        bully.on_pre_vote_reply(10.0, view, id, Answer.LEADER)
    when, move = next(moves(bully, view, 10.0, 10.0))
    assert (when, move) == (pytest.approx(10.0 + TIMEOUT_S / 8, abs=TICK_S), Move.PRE_VOTE)


def test_a_candidate_that_lost_sits_out_one_round() -> None:
    bully, view = strategy("bully"), view_of("e")
    bully.lost(1.0)
    assert bully.on_pre_vote(1.1, view, rank("a")) is Answer.YIELD, "though it outranks the asker"
    when, move = next(moves(bully, view, 1.1, 10.0))
    assert move is Move.PRE_VOTE
    assert TIMEOUT_S / 2 <= when - 1.0 <= TIMEOUT_S + TICK_S
    assert bully.on_pre_vote(when, view, rank("a")) is Answer.ALIVE, "in the next round it is what it was"


def test_suspecting_the_leader_does_not_shorten_the_wait_after_losing_or_voting() -> None:
    bully, view = strategy("bully"), view_of("e")
    bully.lost(1.0)
    bully.suspect_leader(1.1)
    assert bully.tick(1.1, view) is None, "it still stands aside"
    bully.voted(2.0, "d")
    bully.suspect_leader(2.1)
    assert bully.tick(2.1, view) is None, "it still waits for the victory"


def test_a_candidate_that_gets_no_replies_gives_up_after_the_election_timeout() -> None:
    view = view_of("e", reachable=frozenset("ab"))
    bully = asking("bully", view)
    bully.on_pre_vote_reply(10.0, view, "a", Answer.YIELD)
    assert bully.on_pre_vote_reply(10.0, view, "b", Answer.YIELD) is Move.CAMPAIGN
    assert bully.on_pre_vote(10.1, view, rank("a")) is Answer.ALIVE, "while it may win, it says that it is alive"
    assert bully.tick(10.0 + TIMEOUT_S, view) is None
    assert bully.on_pre_vote(10.0 + TIMEOUT_S, view, rank("a")) is Answer.YIELD


def test_bully_election_delays_are_randomized() -> None:
    """With equal waits, members that deferred to the same one would campaign and fail together, for ever."""
    first_asks = set()
    for seed in range(20):
        bully = Bully(TIMEOUT_S, random.Random(seed))
        bully.voted(0.0, "e")
        first_asks.add(next(moves(bully, view_of("a"), 0.0, 5.0))[0])
    assert len(first_asks) > 5


@both
def test_questions_go_to_every_voter_and_to_no_learner(election: str) -> None:
    net = Net(3, election, learners=["x"])
    net.elect("n1")
    net.run(0.2)
    net.isolate("n3", noticed=True)
    while not net.wire:
        net.tick("n3", TICK_S)
    assert {(type(m), m.dst) for m in net.wire} == {(ElectionRequest, "n1"), (ElectionRequest, "n2")}
