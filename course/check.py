"""Check your own copy of a program of the course, and see the first rule that it breaks.

python3 -m course.check 2.2 mine.py              what version 2.2 promises, and those before it
python3 -m course.check 2.2 mine.py extension    the same, and the extension that its chapter asks for
python3 -m course.check raft mine.py             the stages of a skeleton: voting, appending, committing, saving
python3 -m course.check raft mine.py STAGE       the stages up to this one; `reading` is a fifth
python3 -m course.check ddb ddb.node             ddb itself keeps the promises to clients, and one more

The program runs as real processes. docs/course/checker.md says what is done to them.
"""

import resource
import signal
import sys
from contextlib import closing, suppress
from pathlib import Path

from course.checker.cluster import Cluster
from course.checker.processes import DDB
from course.checker.runner import Runner, Scenario, needs, rule_of, scenarios_in
from course.rules import (
    appending,
    committing,
    extensions,
    majorities,
    partitions,
    promises,
    reading,
    saving,
    sessions,
    voting,
)

FILES_NEEDED = 1024  # open at once, with the sockets; macOS allows 256 unless a program asks for more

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
    "ddb": [promises.takes_snapshots],
}
"""By version: its promises to clients. All later versions keep them."""

RULES = {
    "3.0": [majorities],
    "3.1": [voting, appending, committing, partitions],
    "3.2": [voting, appending, committing, partitions, saving],
    "3.3": [voting, appending, committing, partitions, saving, sessions],
    "ddb": [voting, appending, committing, partitions, saving, sessions],
}
"""By version: the rules for what its nodes say to each other."""

EXTENSIONS: Groups = {
    "1.0": [extensions.deletes],
    "2.0": [extensions.knows_the_members],
    "2.1": [extensions.transfers],
    "2.2": [extensions.does_batches],
    "3.0": [extensions.compares_and_sets],
    "3.1": scenarios_in(reading),
    "3.2": [extensions.notices_damage],
    "3.3": [extensions.closes_sessions],
}


def promises_of(version: str) -> list[Scenario]:
    """The promises of a version, and of those before it."""
    return [promise for known, group in PROMISES.items() if known <= version for promise in group]


STAGES: Groups = {
    "voting": scenarios_in(voting),
    "appending": scenarios_in(appending),
    "committing": scenarios_in(committing) + scenarios_in(partitions),
    "saving": scenarios_in(saving) + promises_of("3.2"),
    "reading": scenarios_in(reading),
}


def groups_of(version: str, extension: bool = False) -> Groups:
    """All that a version is held to."""
    groups = {
        module.__name__.rpartition(".")[2].capitalize(): scenarios_in(module) for module in RULES.get(version, ())
    }
    groups["Promises to clients"] = promises_of(version)
    if extension and version in EXTENSIONS:
        groups["The extension"] = EXTENSIONS[version]
    return groups


def speaks_raft(program: str) -> bool:
    """Whether the nodes of a program have terms. Then they don't know the messages of version 3.0."""
    statuses = []

    def ask(cluster: Cluster) -> None:
        statuses.append(cluster.call("n1", {"op": "status"}) or {})

    Runner(program, "3.0").run(ask)  # if the program fails, the check itself will tell how
    return any("term" in status for status in statuses)


def check(program: str, version: str, groups: Groups) -> str | None:
    """Print each rule that `program` keeps, up to the first that it breaks. Return the heading of that one."""
    if program == DDB:  # its nodes speak another language with each other, so only clients can talk to it
        groups = {heading: [one for one in group if needs(one) is Cluster] for heading, group in groups.items()}
    headings = [heading for heading, group in groups.items() for _ in group]
    scenarios = [scenario for group in groups.values() for scenario in group]
    with closing(Runner(program, version).run_all(scenarios)) as results:
        for number, (scenario, failure) in enumerate(results):
            if len(groups) > 1 and headings[number] not in headings[:number]:
                print(headings[number])
            if failure is not None:
                print(f"\n{failure}", flush=True)
                return headings[number]
            print(f"  {rule_of(scenario)}", flush=True)
    return None


def check_stages(program: str, last: str) -> bool:
    """Check a skeleton's stages, up to `last`. Return whether all pass."""
    stages = list(STAGES)[: list(STAGES).index(last) + 1]
    headings = {f"Stage {number}: {stage}": stage for number, stage in enumerate(stages, 1)}
    failed = check(program, "3.2", {heading: STAGES[stage] for heading, stage in headings.items()})
    if failed is not None:
        passed = stages[: stages.index(headings[failed])]
        print(
            f"\nPassed so far: {', '.join(passed) or 'no stage'}. For a hint: python3 -m course.hint {headings[failed]}"
        )
    return failed is None


def main(arguments: list[str]) -> int:
    """Check what the command line names. Returns the exit code."""
    version, program, *rest = [*arguments, "", ""][: max(2, len(arguments))]
    options = list(STAGES) if version == "raft" else ["extension"]
    if version not in ("raft", *PROMISES) or not program or rest not in ([], *([option] for option in options)):
        print(__doc__)
        return 2
    if program != DDB:
        program = str(Path(program).resolve())
        if not Path(program).is_file():
            print(f"There is no file {program}.")
            return 2
    if version == "raft":
        holds = check_stages(program, rest[0] if rest else "saving")
    else:
        groups = groups_of(version, extension=bool(rest))
        if version == "3.0" and program != DDB and speaks_raft(program):
            print("The nodes have terms, so this checks only the promises to clients. Version 3.1 has Raft's rules.\n")
            del groups["Majorities"]
        holds = check(program, version, groups) is None
    if holds:
        print("\nAll of this holds.")
    return 0 if holds else 1


if __name__ == "__main__":
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < FILES_NEEDED:
        with suppress(ValueError, OSError):  # the check usually gets by with fewer
            resource.setrlimit(resource.RLIMIT_NOFILE, (FILES_NEEDED, hard))
    for number in (signal.SIGTERM, signal.SIGHUP):  # like Ctrl-C, they end the program's processes, too
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main(sys.argv[1:]))
    except (KeyboardInterrupt, BrokenPipeError):
        sys.exit(130)
