"""The files of a student who follows write.md and finish.md, one method at a time."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path

from course import hint, skeleton
from course.checker.scenario import Failure, Scenario
from course.runners.runner import Runner
from course.runners.stages import STAGES, in_running_order
from course.schedules.search import is_random
from tests.support.processes import REPOSITORY

TEXT = "".join((REPOSITORY / "docs" / "course" / page).read_text("utf-8") for page in ("write.md", "finish.md"))
SECTIONS = dict(re.findall(r"^## Stage \d: (\w+)\n(.*?)(?=^## )", TEXT, re.MULTILINE | re.DOTALL))
UNCHECKED = ("open_file", "has_news_for")  # the check can't tell whether these are changed
STEPS = [
    (stage, method)
    for stage, section in SECTIONS.items()
    for method in dict.fromkeys(re.findall(r"\*\*`(\w+)", section))
    if method not in UNCHECKED
]

ALONG_WITH = {
    ("sessions", "apply_once"): "__init__",
    ("snapshots", "length"): "__init__ entries_from store commit lead hold_election give_vote has_news_for",
    ("snapshots", "apply_committed"): "apply_once",
    ("snapshots", "load"): "open_file",
    ("snapshots", "rewrite_file"): "sync_directories",
    ("snapshots", "replicate"): "message_from",
    ("members", "members_at"): "__init__",
    ("members", "find_members"): "start",
    ("members", "ask_for_vote"): "others majority hold_election lead",
    ("members", "replicate"): "has_news_for",
}
"""By step: helpers, and the changes that the text asks for in passing."""

# fmt: off
UNTIL = {
    ("appending", "lead"): [(r" +self\.(next|match) = dict.*\n", "")],
    ("appending", "give_vote"): [(r' and \(request\["last_term"\].*', "")],
    ("committing", "replicate"): [(r" +self\.commit\(\)\n", "")],
    ("committing", "lead"): [(r' +self\.store.*"noop".*\n', "")],
    ("committing", "append"): [(r" +(self\.committed = max|if index < self\.committed).*\n.*\n", "")],
    ("committing", "lead_write"): [(r" +applied = .*\n.*\n.*\n", "")],
    ("snapshots", "apply_committed"): [(r"self\.replies = \{\}", "self.replies = []")],
    ("snapshots", "answer"): [(r' +"snapshot": \{\},\n', "")],
    ("snapshots", "install"): [(r' +"install": \{"term".*\n', "")],
    ("members", "ask_for_vote"): [(r"( +)rank = ", r"\1self.others = [other for other in NAMES if other != name]\n\g<0>")],
    ("members", "hold_election"): [(r" +if self\.is_outside\(\):\n.*\n", "")],
    ("members", "stay_registered"): [(r"( +)if self\.name not in NAMES:", r"\1for other in sorted({*NAMES} - {self.name}):\n\1    threading.Thread(target=self.replicate, args=(other,), daemon=True).start()\n\g<0>")],
    ("members", "lead_write"): [(r' +"member_\w+": .*\n', "")],
    ("members", "ask"): [(r"\.isalnum\(\)", " in NAMES")],
    ("members", "start"): [(r" +if self\.name not in NAMES:\n.*\n", "")],
}
"""By step: patterns for what it adds to code that is there already, and what stands there until then."""
# fmt: on


def _code_of(text: str) -> dict[str, str]:
    lines = text.splitlines(keepends=True)
    return {name: "".join(lines[one.lineno - 1 : one.end_lineno]) for name, one in skeleton.methods(text).items()}


def file_before(stage: str, method: str | None = None) -> str:
    """The program when this method comes next. Without a method: at the end of the stage."""
    count = STEPS.index((stage, method)) if method else 1 + max(i for i, step in enumerate(STEPS) if step[0] == stage)
    if stage in hint.VERSIONS:
        before, text = (skeleton.PROGRAM.with_name(file).read_text("utf-8") for file in hint.VERSIONS[stage])
        done = [step for step in STEPS[:count] if step[0] == stage]
    else:
        before, text, done = skeleton.skeleton(), skeleton.PROGRAM.read_text("utf-8"), STEPS[:count]
    written = {name for step in done for name in (step[1], *ALONG_WITH.get(step, "").split())}
    old = _code_of(before)
    for name, code in _code_of(text).items():
        if name not in written:
            text = text.replace(code, old.get(name, ""))
    if "entries_from" in written:  # until `replicate` gets its own turn, it only subtracts the base
        text = text.replace("self.log[start : start + ENTRIES_MAX]", "self.entries_from(start)[:ENTRIES_MAX]")
    for step in STEPS[count:]:
        for pattern, replacement in UNTIL.get(step, ()):
            text = re.sub(pattern, replacement, text)
    return text


def edits(last_stage: str) -> list[tuple[str, str, str]]:
    """Each step through a stage, with the program after it."""
    done = []
    for stage in list(SECTIONS)[: list(SECTIONS).index(last_stage) + 1]:
        methods = [method for its_stage, method in STEPS if its_stage == stage]
        done += [(stage, method, file_before(stage, following)) for method, following in pairwise([*methods, None])]
    return done


def with_all_todos(text: str) -> str:
    """The same program of a student who never deletes a comment."""
    lines = text.splitlines(keepends=True)
    for name, method in reversed(skeleton.methods(text).items()):
        lines.insert(method.body[0].end_lineno, "".join(skeleton.stub(name)[:-1]))
    return "".join(lines)


def staged(stage: str) -> list[Scenario]:
    return [scenario for scenario in in_running_order(STAGES[stage]) if not is_random(scenario)]


def first_failure(text: str, scenarios: Sequence[Scenario], directory: Path) -> Failure | None:
    (directory / "mine.py").write_text(text, encoding="utf-8")
    runner = Runner(str(directory / "mine.py"), "3.2", seeds=[1])
    with closing(runner.run_all(scenarios)) as results:
        failure = next((failure for _, failure in results if failure), None)
    assert runner.unsimulated is None
    return failure
