"""Which scenarios belong to each version of the program, and to each stage of the skeleton."""

from collections.abc import Sequence

from course.checker.scenario import Scenario, scenarios_in
from course.checker.tasks import number_of
from course.rules import (
    appending,
    builds,
    committing,
    extensions,
    group_commit,
    later_reading,
    majorities,
    members,
    partitions,
    promises,
    reading,
    saving,
    schedules,
    sessions,
    snapshots,
    speed,
    threads,
    voting,
)
from course.runners.order import FIRST
from course.schedules.search import is_random

Groups = dict[str, list[Scenario]]  # by their heading

PROMISES: Groups = {
    "1.0": [promises.answers],
    "2.0": [promises.lists_all_nodes],
    "2.1": [promises.forgets_dead_nodes, promises.replaces_a_dead_leader],
    "2.2": [promises.replicates],
    "3.0": [promises.needs_a_majority, promises.brings_up_to_date],
    "3.1": [promises.keeps_what_a_successor_wrote],
    "3.2": [promises.keeps_data],
    "3.3": [promises.writes_once],
    "3.4": [promises.takes_snapshots],
    "3.5": [],  # ddb names its members in another form, so the promises of this version are among its rules
    "ddb": [],
}
"""By version: its promises to clients. All later versions keep them."""

RULES = {
    "3.0": [majorities],
    "3.1": [voting, appending, committing, partitions],
    "3.2": [voting, appending, committing, partitions, saving],
    "3.3": [voting, appending, committing, partitions, saving, sessions],
    "3.4": [voting, appending, committing, partitions, saving, sessions, snapshots],
    "3.5": [voting, appending, committing, partitions, saving, sessions, snapshots, members],
    "ddb": [voting, appending, committing, partitions, saving, sessions],  # with snapshots of any design
}
"""By version: the rules for what its nodes say to each other."""

SCHEDULES: Groups = {
    "3.1": [schedules.survives_random_schedules],
    "3.2": [schedules.survives_random_schedules, schedules.survives_random_crashes],
    "3.3": [schedules.survives_random_schedules, schedules.survives_random_crashes],
    "3.4": [schedules.survives_random_schedules, schedules.survives_random_snapshots],
    "3.5": [
        schedules.survives_random_schedules,
        schedules.survives_random_snapshots,
        schedules.survives_random_changes,
    ],
    "ddb": [schedules.survives_random_schedules, schedules.survives_random_crashes],
}
"""By version: its random schedules. They come last, because a staged scenario tells a clearer story."""

EXTENSIONS: Groups = {
    "1.0": [extensions.deletes, builds.deletes_at_random],
    "2.0": [
        extensions.knows_the_members,
        extensions.knows_where_a_member_moved,
        extensions.works_without_the_registry,
        builds.lists_members_at_random,
    ],
    "2.1": [extensions.transfers, extensions.stays_transferred, builds.transfers_at_random],
    "2.2": [extensions.does_batches, extensions.shows_no_half_batch, builds.does_batches_at_random],
    "3.0": [extensions.compares_and_sets, extensions.gives_the_lock_to_one_client, builds.compares_and_sets_at_random],
    "3.1": [*scenarios_in(reading), schedules.reads_under_random_schedules],
    "3.2": [extensions.notices_damage, extensions.notices_a_damaged_vote, builds.notices_damage_at_random],
    "3.3": [extensions.closes_sessions, extensions.closes_sessions_on_every_node, builds.closes_sessions_at_random],
    "3.4": [extensions.takes_snapshots_by_size, builds.takes_snapshots_at_random],
    "3.5": [extensions.shrinks_to_one_member, builds.changes_members_at_random],
}

THREADS: Groups = {
    "increment": [threads.counts_both_increments],
    "deadlock": [threads.finishes_both_payments],
    "wakeup": [threads.gets_the_reply],
}
"""By program in course/threads. The commands take these names in place of a version."""


def promises_of(version: str) -> list[Scenario]:
    """The promises of a version, and of those before it."""
    return [promise for known, group in PROMISES.items() if known <= version for promise in group]


STAGES: Groups = {
    "voting": scenarios_in(voting),
    "appending": scenarios_in(appending),
    "committing": [*scenarios_in(committing), *scenarios_in(partitions), schedules.survives_random_schedules],
    "saving": [*scenarios_in(saving), *promises_of("3.2"), schedules.survives_random_crashes],
    "reading": [*scenarios_in(reading), schedules.reads_under_random_schedules],
    "sessions": [*scenarios_in(sessions), *PROMISES["3.3"], schedules.writes_once_under_random_schedules],
    "snapshots": [*scenarios_in(snapshots), *PROMISES["3.4"], schedules.survives_random_snapshots],
    "members": [*scenarios_in(members), schedules.survives_random_changes],
    "speed": [*scenarios_in(group_commit), *speed.BUDGETS],
}

WITH_READING: Groups = {
    "sessions": [schedules.reads_under_random_crashes],
    "snapshots": [later_reading.reads_nothing_from_an_old_snapshot, schedules.reads_under_random_snapshots],
    "members": [
        later_reading.reads_with_most_members,
        later_reading.a_removed_node_confirms_no_read,
        schedules.reads_under_random_changes,
    ],
}
"""By stage: the scenarios that it gains when `reading` is named, too."""


def groups_of(version: str, extension: bool = False) -> Groups:
    """All that a version is held to."""
    if version in THREADS:
        return {"Threads": THREADS[version]}
    groups = {
        module.__name__.rpartition(".")[2].capitalize(): scenarios_in(module) for module in RULES.get(version, ())
    }
    groups["Promises to clients"] = promises_of(version) + SCHEDULES.get(version, [])
    if version == "1.0":
        groups["Promises to clients"].append(threads.loses_no_increment)
    if extension and version in EXTENSIONS:
        groups["The extension"] = EXTENSIONS[version]
    return groups


def stages_before(stage: str) -> list[str]:
    """The stages that one builds on. None builds on `reading` or `speed`."""
    if stage == "speed":
        return [*stages_before("saving"), "saving"]
    return [earlier for earlier in list(STAGES)[: list(STAGES).index(stage)] if earlier != "reading"]


def stages_up_to(last: str) -> Groups:
    """All that a skeleton is held to."""
    return {f"Stage {list(STAGES).index(stage) + 1}: {stage}": STAGES[stage] for stage in (*stages_before(last), last)}


def stages_together(named: Sequence[str]) -> Groups:
    """The stages up to each named one, in the order of the course."""
    headings = {heading.rpartition(": ")[2]: heading for stage in named for heading in stages_up_to(stage)}
    gains = WITH_READING if "reading" in named else {}
    return {headings[stage]: group + gains.get(stage, []) for stage, group in STAGES.items() if stage in headings}


def in_running_order(scenarios: Sequence[Scenario]) -> list[Scenario]:
    """The scenarios of one group in the order of the text, each after those that it relies on."""
    first = [scenario for scenario in FIRST if scenario in scenarios]
    return first + sorted((scenario for scenario in scenarios if scenario not in FIRST), key=is_random)


def last_task_for(scenario: Scenario) -> int:
    """The number of the last task of the text that a scenario needs. One outside those stages needs a working log."""
    if scenario in FIRST:
        return number_of(*FIRST[scenario])
    if scenario in STAGES["speed"]:
        return number_of("saving")
    stages = [stage for stage, group in STAGES.items() if scenario in group and stage != "reading"]
    stages += [stage for stage, group in WITH_READING.items() if scenario in group]
    return number_of(stages[0] if stages else "committing")
