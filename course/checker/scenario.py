"""Scenarios, and their outcomes. A scenario is a function in course/rules, and its docstring is its rule."""

import inspect
import re
import textwrap
from collections.abc import Callable
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

from course.checker.logs import Log
from course.checker.output import Crash
from course.checker.raft_messages import is_install
from course.checker.story import Step
from course.checker.tasks import Task

STEPS_SHOWN = 18
WIDTH = 116
SAFETY = ("Election Safety", "Leader Append-Only", "Log Matching", "Leader Completeness", "State Machine Safety")

Scenario = Callable[[Any], None]


def scenarios_in(module: ModuleType) -> list[Scenario]:
    """The public functions of a file in course/rules, in their order."""
    functions = [value for name, value in vars(module).items() if inspect.isfunction(value) and name[0] != "_"]
    return [function for function in functions if function.__module__ == module.__name__]


def needs(scenario: Scenario) -> Any:
    """The class of a scenario's argument, which says what it runs on."""
    return next(iter(inspect.signature(scenario, eval_str=True).parameters.values())).annotation


def rule_of(scenario: Scenario) -> str:
    """The first paragraph of a scenario's docstring."""
    return (inspect.getdoc(scenario) or "").partition("\n\n")[0]


@dataclass
class Record:
    """The last attempt at a scenario, however it has ended."""

    steps: list[Step] = field(default_factory=list)
    logs: dict[str, Log] = field(default_factory=dict)  # at the end
    output: dict[str, str] = field(default_factory=dict)  # by process
    is_skipped: bool = False
    seed: int | None = None  # with which the simulation repeats it. None after a run on real time
    actions: list[Any] = field(default_factory=list)  # of a random schedule; only course/schedules looks inside
    # The program's files, by relative path. Equal runs may differ here, because SQLite adds random bytes.
    files: dict[str, bytes] = field(default_factory=dict, compare=False)
    figures: dict[str, int] = field(default_factory=dict)  # of a measured run, by quantity


@dataclass
class Failure:
    """A scenario that has ended badly."""

    scenario: Scenario
    steps: list[Step]
    wrong: str
    crash: Crash | None = None
    last_words: str = ""  # of a process that has ended
    is_stuck: bool = False
    suspects: list[str] = field(default_factory=list)  # sentences about threads or lines that may have caused it
    seed: int | None = None  # of a random schedule
    rule: str = ""  # that a random schedule has found broken, in the form of a scenario's docstring
    is_judged: bool = True  # if not, `wrong` says why, and the program may be correct
    is_blocked: bool = False  # the scenario has not got as far as testing its rule
    next_task: str = ""  # a sentence about a method that the student has yet to write
    repetitions: list[str] = field(default_factory=list)  # of a stall; see traffic.py
    threads: list[str] = field(default_factory=list)  # if something did not happen; see threads.py
    lost_threads: dict[str, str] = field(default_factory=dict)  # by method: a sentence, if it ended too early
    is_absence: bool = False  # something did not happen, and nothing forbidden did
    logged_errors: str = ""  # tracebacks of exceptions that the program handled
    saved_data: str = ""  # of a node that restarted; see restarts.py
    open_tasks: dict[Task, str] = field(default_factory=dict)  # each with its sentence; `next_task` is one of those
    places: list[str] = field(default_factory=list)  # methods that the failing run implicates, the likeliest first

    def blames_its_rule(self) -> bool:
        """Whether the program has broken the rule. If not, the scenario has only come across another fault."""
        has_other_cause = self.crash or self.is_stuck or self.next_task or (self.suspects and not self.rule)
        return self.is_judged and not self.is_blocked and not has_other_cause

    def has_ended(self) -> bool:
        """Whether the program has crashed, or has given up with a message."""
        return bool(self.crash or self.last_words)

    def verdict(self, width: int = WIDTH) -> dict[str, str]:
        """All that follows the story, by its titles."""
        if not self.is_judged:
            return {"The checker could not judge this rule:": rule_of(self.scenario), "The reason:": self.wrong}
        crash = self.crash
        rule, _, harm = (self.rule or inspect.getdoc(self.scenario) or "").partition("\n\n")
        is_other_fault = not self.blames_its_rule()
        if self.is_absence and any(name in " ".join(harm.split()) for name in SAFETY):
            harm = ""  # a node can't break a safety property by doing nothing
        went_wrong = "This went wrong before the rule could be tested:" if self.is_blocked else "This went wrong:"
        # The list of threads says more about their locks.
        wrong = re.sub(r"\nA thread .*\block\b.*", "", self.wrong) if self.threads and not crash else self.wrong
        parts = {
            "The program crashed:": f"{crash.place}\n\n{crash.traceback}" if crash else "",
            "The program's last output:": "" if crash else self.last_words,
            "Then this went wrong:" if crash else went_wrong: _wrap(wrong, width),
            "This kept repeating:": "" if crash else "\n".join(_wrap(one, width, "- ") for one in self.repetitions),
            "What the threads were doing:": "" if crash else "\n".join(_wrap(one, width, "- ") for one in self.threads),
            "This may be the cause:": _wrap("\n".join([*self.lost_threads.values(), *self.suspects]), width),
            "The program caught and logged this, which may be related:": self.logged_errors,
            "The node's saved data:": self.saved_data,
            "Your next task:": _wrap(self.next_task, width),
            "Why it matters:": "" if is_other_fault or self.lost_threads else _wrap(harm, width),
            f"The rule that was {'being checked' if is_other_fault else 'broken'}:": rule,
        }
        return {title: text for title, text in parts.items() if text.strip()}

    def __str__(self) -> str:
        return self.report()

    def report(self, width: int = WIDTH) -> str:
        """The story and the verdict."""
        steps = [step.text for step in self.steps]
        if len(steps) > STEPS_SHOWN and self.seed is None:  # a shrunk story has no step to spare
            middle = self.steps[4 : 5 - STEPS_SHOWN]  # its last snapshot may explain the log at the end
            installs = [step.text for step in middle if step.exchange and is_install(step.exchange.request or {})]
            steps = [*steps[:4], *(["…", installs[-1]] if installs else []), "…", *steps[5 - STEPS_SHOWN :]]
        parts = {"This happened:": "\n".join(_wrap(step, width, "- ") for step in steps), **self.verdict(width)}
        return "\n\n".join(f"{title}\n\n{textwrap.indent(text, '  ')}" for title, text in parts.items() if text)


@dataclass
class Outcome:
    """The end of an attempt at a scenario."""

    failure: Failure | None
    record: Record = field(default_factory=Record)
    is_interrupted: bool = False  # see `Interrupted`
    has_started: bool = True  # all processes have answered before the first step

    @classmethod
    def unjudged(cls, scenario: Scenario, reason: str) -> "Outcome":
        """The check can't say whether the program keeps the rule."""
        return cls(Failure(scenario, [], reason, is_judged=False))


def _wrap(text: str, width: int, bullet: str = "") -> str:
    lines = [part for line in text.splitlines() for part in textwrap.wrap(line, width, break_long_words=False)]
    return bullet + ("\n" + " " * len(bullet)).join(lines)
