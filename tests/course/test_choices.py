"""The checker judges behaviour: it accepts other correct designs, and still catches bugs in them."""

import pytest

from course import check
from course.checker.raft_messages import NO_PRE_VOTE, is_pre_vote
from course.rules import appending, committing, group_commit, members, partitions, schedules, snapshots, voting
from course.runners.runner import Runner
from tests.course.choices import CHOICES, ONE_ROUND, choose
from tests.course.mutants import MUTANTS
from tests.course.programs import changed, program
from tests.support.proving import size

IMPATIENT = "check-quorum + the paper's timeouts"
SLUGGISH = "rounds + votes are counted at the end + slow timeouts + writes are refused until the noop is applied"
SENSITIVE = {
    "an election waits for its pool": [voting.ignores_votes_of_its_last_election],
    "votes are counted at the end": [committing.begins_to_lead_once],
    "rounds": [appending.waits_for_no_follower],
    "check-quorum": [members.changes_one_at_a_time],
    IMPATIENT: [
        voting.restarts_the_timer_when_it_campaigns,
        appending.keeps_trying,
        snapshots.takes_snapshots_by_itself,
        members.decides_after_it_has_waited,
        members.leads_until_its_removal_is_committed,
        group_commit.commits_when_its_fsync_returns,
    ],
    SLUGGISH: [committing.commits_with_a_majority, snapshots.does_not_guess_what_a_snapshot_has],
    "a thread applies entries later": [committing.applies_only_what_is_committed],
    "voters stick to their leader, as in diss. §4.2.3": [members.can_be_added_again, voting.steps_down_for_a_candidate],
    "one write at a time": [committing.gives_each_client_its_reply],
    "a leader probes again after a lost snapshot": [snapshots.steps_down_for_a_refused_snapshot],
    "a snapshot leaves some entries for followers": [snapshots.sends_its_snapshot, snapshots.counts_only_the_base],
}
"""By design: the scenarios in which it acts differently from the course's program."""


def runner(changes, directory):
    return Runner(changed(program("3.5"), changes, directory), "3.5", range(1, 4))


@pytest.mark.slow
@pytest.mark.parametrize("design", SENSITIVE)
def test_scenarios_accept_alternative_correct_designs(tmp_path, design):
    results = runner(choose(design), tmp_path).run_all(SENSITIVE[design])
    assert [str(failure) for _, failure in results if failure] == []


@pytest.mark.release
@pytest.mark.proof
@pytest.mark.parametrize("design", [*CHOICES, IMPATIENT, SLUGGISH])
def test_each_alternative_design_passes_all_stages_through_membership(tmp_path, design):
    copy = changed(program("3.5"), choose(design), tmp_path)
    assert check.main(["raft", copy, "members", "--strict", "--seeds", str(size(2, 50))]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "said"),
    [
        ((ONE_ROUND, "list(map(self.replicate, others))"), "to only one node"),
        (("CALL_TIMEOUT_S = 0.5", "CALL_TIMEOUT_S = None"), "must time out sooner"),
        (("CALL_TIMEOUT_S = 0.5", "CALL_TIMEOUT_S = 2"), "must time out sooner"),
    ],
)
def test_rounds_must_be_parallel_and_short(tmp_path, change, said):
    assert said in runner([*choose("rounds"), change], tmp_path).run(appending.waits_for_no_follower).wrong


@pytest.mark.slow
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize(
    "name",
    ["two changes at once", "a refused snapshot ends no term", "a change before the noop", "a late reply counts"],
)
def test_bugs_are_still_caught_in_a_program_that_uses_check_quorum(tmp_path, name):
    mutant = next(one for one in reversed(MUTANTS) if one.name == name)
    assert runner([*mutant.changes, *choose("check-quorum")], tmp_path).run(mutant.refused_by)


@pytest.mark.slow
def test_a_leader_with_a_majority_may_not_step_down(tmp_path):
    needs_everyone = ("times[-self.majority()] > ELECTION_TIMEOUT_S", "times[0] > 0.2")
    assert runner([*choose("check-quorum"), needs_everyone], tmp_path).run(appending.keeps_trying)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("timeout", "passes"), [("1.0", False), ("0.2", False), ("2 - NAMES.index(self.name) / 2", True)]
)
def test_fixed_timeouts_must_differ(tmp_path, timeout, passes):
    failure = runner([("> self.patience_s", f"> {timeout}")], tmp_path).run(partitions.ends_split_votes)
    assert failure is None if passes else failure.blames_its_rule() and "`vote`: rejected" in str(failure)


def with_pre_vote(flag):
    ask = f"""if is_silent:
                self.heard_at = time.monotonic()
                last = {{"last_term": self.term_before(self.length()), "length": self.length()}}
                trial = {{"op": "vote", "term": self.term + 1, "candidate": self.name, "{flag}": True, **last}}
                replies = [self.ask(other, trial) or {{}} for other in self.others()]
            if is_silent and any(reply.get("granted") for reply in replies):"""
    answer = f"""if "{flag}" in request:
                return {{"ok": True, "term": self.term, "granted": is_up_to_date and request["term"] > self.term}}
            seems_removed ="""
    return [("if is_silent:", ask), ("seems_removed =", answer)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "scenario"),
    [
        ("trial", voting.campaigns_in_a_new_term),
        ("pre_vote", voting.campaigns_in_a_new_term),
        ("pre_vote", schedules.survives_random_schedules),
    ],
)
def test_pre_vote_is_reported_as_unsupported(tmp_path, flag, scenario):
    failure = runner(with_pre_vote(flag), tmp_path).run(scenario)
    assert NO_PRE_VOTE in failure.wrong and "Election Safety" not in str(failure)


def test_pre_vote_detection_ignores_similar_looking_requests():
    assert all(map(is_pre_vote, [{"op": "prevote"}, {"op": "vote", "pre": True}, {"op": "vote", "kind": "PreVote"}]))
    others = [{"op": "vote", "pre_vote": False}, {"op": "vote", "prev_term": 3}, {"op": "put", "key": "prevote"}, {}]
    assert not any(map(is_pre_vote, others))
