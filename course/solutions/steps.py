"""The program of a student who follows write.md and finish.md, as it stands after each task.

The finished programs are the only source. To get an earlier state, we take the unwritten methods from the program
that the stage began with, and undo the later tasks in the other methods.
"""

import re
from collections.abc import Collection, Iterable

from course import hint, skeleton
from course.checker.tasks import TASKS, number_of, parts_of

Step = tuple[str, str]  # a task's stage and method
Change = tuple[str, str]  # a regular expression and its replacement

STEPS: list[Step] = [(task.stage, task.method) for task in TASKS]

ALONG_WITH: dict[Step, str] = {
    ("sessions", "apply_once"): "__init__",
    ("snapshots", "length"): "__init__ entries_from store",
    ("snapshots", "apply_committed"): "apply_once",
    ("snapshots", "rewrite_file"): "open_file sync_directories",
    ("snapshots", "load"): "read",
    ("snapshots", "replicate"): "message_from",
    ("members", "members_at"): "__init__",
    ("members", "find_members"): "start",
    ("members", "ask_for_vote"): "others majority hold_election lead",
    ("members", "replicate"): "has_news_for",
}
"""By step: helpers, and the methods that the text changes in passing."""

SNAPSHOT_WHEN_DUE = r"""\g<0>        if self.committed - self.base >= SNAPSHOT_EVERY:
            self.take_snapshot()
"""

SINCE: dict[Step, list[Change]] = {
    ("snapshots", "length"): [
        (r"len\(self\.log\)", "self.length()"),
        (r"self\.log\[start : start \+ ENTRIES_MAX\]", "self.entries_from(start)[:ENTRIES_MAX]"),
        (r'self\.log\[(index(?=\])|len\(self\.replies\)|record\["start"\])', r"\g<0> - self.base"),
    ],
    ("snapshots", "take_snapshot"): [(r" +self\.replies\.append.*\n", SNAPSHOT_WHEN_DUE)],
}
"""By step: what it changes in methods that are still waiting for their own turn."""

REPLICATE_TO_ALL = r"""\g<0>        for other in sorted({*NAMES} - {self.name}):
            threading.Thread(target=self.replicate, args=(other,), daemon=True).start()
"""

UNTIL: dict[Step, list[Change]] = {
    ("appending", "lead"): [(r" +self\.(next|match) = dict.*\n", "")],
    ("appending", "give_vote"): [(r" +own_log = .*\n", ""), (r' and \(request\["last_term"\].*', "")],
    ("committing", "append"): [(r" +(self\.committed = max|if index < self\.committed).*\n.*\n", "")],
    ("committing", "replicate"): [(r" +self\.commit\(\)\n", "")],
    ("committing", "lead"): [(r' +self\.store.*"noop".*\n.*\n', "")],
    ("committing", "lead_write"): [(r" +index = len.*\n", ""), (r" +applied = .*\n.*\n.*\n", "")],
    ("snapshots", "apply_committed"): [
        (r" +self\.applied = 0.*\n", ""),
        (r"self\.applied", "self.committed"),
        (
            r"self\.replies = \{\}.*",
            "self.replies = []  # one reply per applied entry (its length is Raft's lastApplied)",
        ),
    ],
    ("snapshots", "answer"): [(r' +"snapshot": \{\},\n', "")],
    ("snapshots", "rewrite_file"): [(r" +self\.(path = .*|rewrite_file\(\))\n", "")],
    ("snapshots", "load"): [
        (r"( +if self\.term_before\(self\.applied\).*\n)? +self\.may_read = .*\n", ""),
        (r"self\.applied = (?=snapshot)", ""),
    ],
    ("snapshots", "install"): [
        (r' +"install": \{"term".*\n', ""),
        (r' +if request\["op"\] == "install":\n.*\n.*\n', ""),
    ],
    ("members", "find_members"): [(r" +self\.members(_index)? = .*\n", "")],
    ("members", "ask_for_vote"): [
        (r" +self\.path = .*\n", r"\g<0>        self.others = [other for other in NAMES if other != name]\n"),
        (r" +rank = .*\n", ""),
        (r"rank / .*", "NAMES.index(name) / len(self.others))  # n1 waits longest"),
        (r"sorted\(\{\*NAMES\} - \{self\.name\}\)", "self.others"),
    ],
    ("members", "is_outside"): [(r" +if self\.is_outside\(\):\n +self\.leader = None.*\n", "")],
    ("members", "hold_election"): [(r" +if self\.is_outside\(\):\n +return\n", "")],
    ("members", "give_vote"): [(r' +if reply\["term"\] < request.*\n.*\n', "")],
    ("members", "stay_registered"): [(r".*target=self\.watch_leader.*\n", REPLICATE_TO_ALL)],
    ("members", "lead_write"): [(r' +"member_\w+": .*\n', "")],
    ("members", "ask"): [(r"\.isalnum\(\)", " in NAMES")],
    ("members", "start"): [(r" +if self\.name not in NAMES:\n.*\n", "")],
}
"""By step: what it adds to code that is there already, and what stands there until then."""


def code_of(program: str) -> dict[str, str]:
    """The text of each method of `Node`, by name."""
    lines = program.splitlines(keepends=True)
    return {name: "".join(lines[one.lineno - 1 : one.end_lineno]) for name, one in skeleton.methods(program).items()}


def file_before(stage: str, method: str | None = None) -> str:
    """The program when this method comes next. Without a method: at the end of the stage."""
    return file_with(stage, STEPS[: number_of(stage, method) if method else number_of(stage) + 1])


def file_with(stage: str, done: Collection[Step]) -> str:
    """The program during a stage, with just these steps done."""
    if stage in hint.VERSIONS:
        before, text = (skeleton.PROGRAM.with_name(file).read_text("utf-8") for file in hint.VERSIONS[stage])
        steps = [step for step in STEPS if step[0] == stage]
    else:
        before, text = skeleton.skeleton(), skeleton.PROGRAM.read_text("utf-8")
        steps = [step for step in STEPS if step[0] in skeleton.STAGES]
    written = {name for step in steps if step in done for name in _methods_of(step)}
    in_passing = [change for step in steps if step in done for change in SINCE.get(step, ())]
    old = code_of(before)
    for name, code in code_of(text).items():
        if name not in written:
            text = text.replace(code, _changed(old.get(name, ""), in_passing))
    return _changed(text, [change for step in reversed(steps) if step not in done for change in UNTIL.get(step, ())])


def _methods_of(step: Step) -> list[str]:
    return [part.method for part in parts_of(TASKS[STEPS.index(step)])] + ALONG_WITH.get(step, "").split()


def _changed(text: str, changes: Iterable[Change]) -> str:
    for pattern, replacement in changes:
        text = re.sub(pattern, replacement, text)
    return text
