"""A failure names only methods that its run implicates."""

import pytest

from course.rules import appending, committing, partitions, saving, voting
from course.runners.places import DECIDED_BY
from tests.course.programs import program
from tests.course.student import file_before, first_failure

CASES = {
    "the rule's methods": (
        "saving",
        ("self.store(len(self.log), [entry])", "self.log.append(entry)"),
        saving.remembers_what_it_wrote_as_leader,
        ["lead_write", "lead"],
    ),
    "not one that never ran": (
        "voting",
        ("> len(NAMES) // 2", "> len(NAMES)"),
        voting.wins_with_a_majority,
        ["ask_for_vote", "hold_election"],
    ),
    "not one that the skeleton gave": (
        "appending",
        ("entries[index - start :]", "entries"),
        appending.keeps_what_does_not_conflict,
        ["append"],
    ),
    "the method that records `match`, not the one that counts it": (
        "committing",
        ('start + len(request["entries"])', "len(self.log)"),
        committing.counts_only_what_is_confirmed,
        ["replicate", "lead", "commit"],
    ),
    "a traceback": ("voting", ("self.term = term\n", "self.term = trem\n"), voting.gives_its_vote, ["enter_term", "give_vote"]),
    "a slip": ("committing", ("self.committed = length", "self.committed == length"), committing.commits_with_a_majority, ["commit"]),
    "a thread without its lock": (
        "voting",
        ("            request = {", "        request = {"),
        voting.campaigns_under_its_lock,
        ["hold_election"],
    ),
    "none if the setup failed": ("saving", ('"matches": True', '"matches": False'), saving.remembers_its_entries, []),
    "none for a whole cluster": (
        "committing",
        ("> self.patience_s", "> ELECTION_TIMEOUT_S"),
        partitions.ends_split_votes,
        [],
    ),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "change", "scenario", "places"), CASES.values(), ids=CASES)
def test_a_failure_lists_the_methods_likely_to_contain_the_bug(tmp_path, stage, change, scenario, places):
    assert first_failure(file_before(stage).replace(*change), [scenario], tmp_path).places == places


def test_the_scenario_to_method_table_has_only_real_methods_and_no_duplicate_scenarios():
    text = program("3.5").read_text("utf-8")
    assert [name for methods in DECIDED_BY for name in methods.split() if f"def {name}(" not in text] == []
    scenarios = [scenario for group in DECIDED_BY.values() for scenario in group]
    assert len(scenarios) == len(set(scenarios))
