"""The message for a student who has finished Raft: what the program survived, and how to run it."""

import shlex
from collections.abc import Sequence

from course.checker.scenario import Scenario
from course.checker.story import listed
from course.interpreter import python
from course.rules import partitions, saving, voting
from course.runners.results import Result
from course.runners.stages import stages_before
from course.schedules.search import SEEDS, is_random

FAULTS: dict[Scenario, str] = {
    voting.ignores_late_votes: "late messages",
    partitions.survives_the_return_of_an_old_leader: "network partitions",
    saving.keeps_acknowledged_writes: "crashes",
    saving.remembers_its_entries: "power failures",
}
"""By scenario: a fault that a program has survived if it passes."""

ADDITIONS = {
    "reading": " with linearizable reads",
    "sessions": " with exactly-once writes",
    "snapshots": " with snapshots",
    "members": " with snapshots and membership changes",
    "speed": " and made it fast",
}

HOW_TO_RUN = """Now run it as a real cluster. It prints the pid of each node:
    {python} {file}
In another terminal, write a key and kill n3, the first leader:
    echo '{{"op":"incr","key":"visits"}}' | {python} course/nc.py 127.0.0.1 8050
    kill -9 PID_OF_N3
Give the others a few seconds to elect a leader. Your write is still there:
    echo '{{"op":"get","key":"visits"}}' | {python} course/nc.py 127.0.0.1 8051"""


def ending(stage: str, file: str, results: Sequence[Result], seeds: Sequence[int] = SEEDS) -> str:
    """The message after a full pass of `saving` or a later stage, and otherwise "". Paragraphs are not wrapped."""
    if stage in stages_before("saving") or any(result.failure for result in results):
        return ""
    passed = {result.scenario for result in results if not result.record.is_skipped}
    kinds = sum(map(is_random, passed))
    counts = {"scenario": len(passed) - kinds, "random schedule": kinds * len(seeds)}
    sentences = [f"Congratulations, you have written Raft{ADDITIONS.get(stage, '')}!"]
    if runs := [f"{count} {noun}{'s' * (count > 1)}" for noun, count in counts.items() if count]:
        sentences.append(f"Your program passed {listed(runs)}.")
    if faults := [fault for scenario, fault in FAULTS.items() if scenario in passed]:
        sentences.append(f"It survived {listed(faults)}.")
    return f"{' '.join(sentences)}\n\n{HOW_TO_RUN.format(python=python(), file=shlex.quote(file))}"
