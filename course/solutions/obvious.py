"""The obvious version of each rule in course/discoveries.py, for students who never wrote it and want to watch it."""

import re

from course import skeleton
from course.discoveries import DISCOVERIES
from course.solutions.steps import STEPS, Change, file_with

OBVIOUS: dict[str, Change] = {
    "two-winners": (r" and self\.vote in \(None.*", ""),
    "late-message": (
        r"for index, entry in enumerate\(entries, start\):\n(.*\n)+? +break",
        "self.store(start, entries)",
    ),
    "wrong-winner": (r"own_log = .*\n( +granted = may_vote and ).*", r'\n\1request["length"] >= len(self.log)'),
    "undone-commit": (r" and self\.term_before\(length\) == self\.term:.*", ":"),
    "power-cut": (r"(flush\(\)\n) +os\.fsync.*\n", r"\1"),
    "old-answer": (
        r'( +)return self\.read\(request\["key"\]\)',
        r"""\1if self.leader == self.name:
\1    return self.read(request["key"])
\1return self.ask(self.leader, request) or failure("no_leader", "The leader did not answer.")""",
    ),
}


def obvious(name: str) -> str:
    """The sample program at the step that tests the rule `name`, without that rule."""
    discovery = DISCOVERIES[name]
    step = (discovery.stage, discovery.tested_after) if discovery.tested_after else ("saving", "store")
    text = re.sub(*OBVIOUS[name], file_with(step[0], STEPS[: STEPS.index(step) + 1]))
    return skeleton.TITLE + text.partition("\n")[2]
