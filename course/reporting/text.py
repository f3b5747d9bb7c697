"""The verdict for a student: what has passed, the first failure, and what to do next."""

import shlex
import textwrap
from argparse import Namespace
from collections.abc import Callable, Sequence

from course.checker.machine import DDB
from course.checker.scenario import WIDTH, Failure, Record, Scenario, rule_of
from course.checker.source import Source
from course.checker.tasks import Task, is_skeleton
from course.discoveries import Discovery
from course.interpreter import python
from course.measuring.budget import Budget
from course.reporting import grading, outputs
from course.reporting.briefs import BRIEFS
from course.reporting.ending import ending
from course.reporting.table import table
from course.runners.results import Result, is_stage, name_of
from course.runners.runner import needs_simulation
from course.runners.stages import Groups
from course.runners.steps import acknowledgement, awaited_task, discovered_before, discovered_in, may_be_done
from course.schedules.search import SEEDS, is_random

UNSIMULATED = (
    "The program uses {}, which the checker does not simulate.\n"
    "That's fine: it will use real processes instead. However, they can't run the random schedules that find races.\n"
)


class Tally:
    """Collects results, and lets `say` print each group when it has passed. A short check lists its rules instead."""

    def __init__(self, groups: Groups, say: Callable[[str], object]) -> None:
        self.results: list[Result] = []
        self._groups = groups
        self._say = say
        self._unsaid = list(groups)  # a group that passes early waits for those before it
        self._budget_count = sum(isinstance(one, Budget) for group in groups.values() for one in group)
        (heading, group), *others = groups.items()
        self._lists_rules = not others and (len(group) == 1 or not is_stage(heading))

    def add(self, result: Result) -> None:
        """Take the next result. A failure is the last one."""
        if result.unsimulated and not any(earlier.unsimulated for earlier in self.results):
            self._say(UNSIMULATED.format(result.unsimulated))
        self.results.append(result)
        if isinstance(result.scenario, Budget):
            self._say_table_if_complete()
        if self._lists_rules:
            if not result.failure:
                rule = f"{result.name} passes." if result.record.alias else rule_of(result.scenario)
                self._say(f"  {'Skipped: ' if result.record.is_skipped else ''}{rule}")
        elif result.failure:
            for heading in self.unfinished_before(result.heading):
                self._say_state(heading)
            self._say_state(result.heading)
        else:
            while self._unsaid and self._unsaid[0] in self.passed():
                self._say_state(self._unsaid.pop(0))

    def passed(self) -> list[str]:
        """The headings of the groups in which nothing is left to run."""
        done = {result.scenario for result in self.results if not result.failure}
        return [heading for heading, group in self._groups.items() if done.issuperset(group)]

    def unfinished_before(self, heading: str) -> list[str]:
        """The headings of the earlier groups that have not been checked in full."""
        headings = list(self._groups)
        return [earlier for earlier in headings[: headings.index(heading)] if earlier not in self.passed()]

    def _say_table_if_complete(self) -> None:
        results = [one for one in self.results if isinstance(one.scenario, Budget)]
        results += results[-1].further_misses
        if len(results) == self._budget_count:
            self._say(f"\n{table(results)}\n")

    def _say_state(self, heading: str) -> None:
        group = self._groups[heading]
        results = [result for result in self.results if result.heading == heading]
        held = sum(not result.failure and not result.record.is_skipped for result in results)
        state = f"{held} of {len(group)} passed"
        if not results:
            state = "not checked yet"
        elif results[-1].failure:
            state += ", and then:"
        elif any(result.record.is_skipped and isinstance(result.scenario, Budget) for result in results):
            state += "; the others not measured"
        elif any(result.record.is_skipped for result in results):
            state += "; random schedules skipped"
        elif held < len(group):
            state += "; random schedules not run yet"
        self._say(f"{heading:{max(map(len, self._groups))}}  {state}")


def tell_the_end(options: Namespace, result: Result) -> None:
    """Print the failure, after the program's own output. With --only, print that output also after a pass."""
    if (result.failure or options.only) and (printed := outputs.printed(result)):
        print(f"\nThe program printed:\n\n{printed}")
    if result.failure:
        task = _awaited(options, result.failure)
        print(f"\n{_next_step(options, result.failure, task) if task else result.failure}", flush=True)


def _awaited(options: Namespace, failure: Failure) -> Task | None:
    """The task to print instead of the failure's story."""
    return awaited_task(failure) if options.version == "raft" and not options.only else None


def _next_step(options: Namespace, failure: Failure, task: Task) -> str:
    def indented(*texts: str) -> str:
        return textwrap.indent(_filled("\n".join(filter(None, texts))), "  ")

    parts = [acknowledgement(failure), _rules(options, discovered_before(failure))]
    parts += ["Your next task:", indented(failure.next_task, BRIEFS[task.stage, task.method])]
    if may_be_done(failure):
        crash = failure.crash
        end = (
            f"The program crashed on {crash.place}: {crash.traceback.splitlines()[-1]}" if crash else failure.last_words
        )
        parts += [
            "If you have already done this in another way, here is what went wrong:",
            indented(end, failure.wrong),
        ]
    return "\n\n".join(filter(None, parts))


def _rules(options: Namespace, discoveries: Sequence[Discovery]) -> str:
    """Name the rules that the program now follows."""
    play = f"{python()} -m course.play {shlex.quote(options.program)} --check raft --only"
    return "\n".join(f"{_filled(one.rule)}\n  To watch it stop the harm: {play} {one.name}" for one in discoveries)


def remarks(results: Sequence[Result]) -> list[str]:
    """Advice about the scenarios that have passed."""
    return [one.record.remark for one in results if one.record.remark and not one.failure]


def _filled(text: str) -> str:
    """Wrap each line, except an indented one, which may be a command."""
    lines = text.splitlines()
    return "\n".join(line if line[:1] == " " else textwrap.fill(line, WIDTH, break_long_words=False) for line in lines)


def advise(options: Namespace, program: str, tally: Tally) -> None:
    """Say how the check has ended, and what the student can do next."""
    result = tally.results[-1]
    failure = result.failure
    print()
    if note := about_breakpoints(options, tally.results):
        print(note)
    if not (failure or options.only or program == DDB):
        _point_to_output(options, program, tally.results)
    is_complete = not any(one.record.is_skipped for one in tally.results)
    if options.version == "raft" and not options.only and grading.exit_code(tally.results, options.strict) == 0:
        if is_skeleton(Source(program)) and (rules := _rules(options, discovered_in(name_of(tally.passed()[-1])))):
            print(f"{rules}\n")
        _congratulate(options, program, tally)
    for remark in () if failure else remarks(tally.results):
        print(f"{_filled(remark)}\n")
    if not failure and is_complete:
        print("All of this holds.")
    if not failure and options.only and isinstance(result.scenario, Budget):
        print(
            "A program can also be fast because it acknowledges writes too early. "
            f"To check its safety: {_command(options)} speed"
        )
    if (failure or options.only) and result.record.output:
        print(outputs.keep(program, result))
    if options.html:
        print(f"Open the diagram in your browser: {options.html}")
    if failure and failure.is_judged:
        _suggest_next_steps(options, tally, failure)
    elif not failure and not is_complete:
        held = "" if options.only else "All that was checked holds. "
        strict = " With --strict, that is not a pass." if options.strict else ""
        skipped = [one for one in tally.results if one.record.is_skipped]
        reasons = [why_skipped(one.scenario, one.record, result.unsimulated) for one in skipped]
        print(f"{held}{' '.join(dict.fromkeys(reasons))}{strict}")


def summarize(options: Namespace, results: Sequence[Result]) -> None:
    """List the outcomes of several named scenarios, so that a later pass doesn't hide a failure."""
    for result in results:
        if result.failure:
            outcome = "failed" if result.failure.is_judged else "not judged"
        else:
            outcome = "skipped" if result.record.is_skipped else "passed"
        print(f"{options.typed[result.scenario.__name__]}: {outcome}")
    if options.html:
        print(f"Open the diagram of {grading.decisive(results).name} in your browser: {options.html}")


def why_skipped(scenario: Scenario, record: Record, unsimulated: str | None) -> str:
    """A sentence about a scenario that was skipped."""
    if record.figures:
        return "Time and disk use were not measured, because the check can't see the program's fsyncs."
    skipped = "Random schedules were skipped" if is_random(scenario) else "Speed was not measured"
    return f"{skipped}, because the program uses {unsimulated}."


def about_breakpoints(options: Namespace, results: Sequence[Result]) -> str:
    """How to stop at a `breakpoint()` that this run has skipped. Empty if there was none."""
    met = [result for result in results if outputs.has_met_a_breakpoint(result.record)]
    if not met:
        return ""
    result = next((result for result in met if result.failure), met[0])
    if result.record.seed is None:
        return "The checker skipped breakpoint() because it can't stop time for real processes. Use print instead."
    if options.only and not options.json:
        return ""  # the debugger has run
    return f"The checker skipped breakpoint(). To stop there, run one scenario: {_command(options)} {_only(result)}"


def _congratulate(options: Namespace, program: str, tally: Tally) -> None:
    seeds = range(options.seeds or (len(SEEDS) if options.seed is None else 1))  # only their number matters
    if program != DDB and (text := ending(name_of(tally.passed()[-1]), options.program, tally.results, seeds)):
        print(f"{_filled(text)}\n")


def _point_to_output(options: Namespace, program: str, results: Sequence[Result]) -> None:
    """After a pass, show and keep the output of the first scenario that has any."""
    if result := next(filter(outputs.has_debugging_output, results), None):
        if printed := outputs.printed(result):
            print(f"In the scenario {result.name}, the program printed:\n\n{printed}\n")
        print(outputs.keep(program, result))
        print(f"For the output of another scenario: {_command(options)} --only NAME\n")


def _suggest_next_steps(options: Namespace, tally: Tally, failure: Failure) -> None:
    result, file = tally.results[-1], shlex.quote(options.program)
    if result.unsimulated and not needs_simulation(result.scenario):
        print(f"The program ran as real processes because it uses {result.unsimulated}.")
    if not options.html:
        print(f"Run only this scenario and draw it: {_command(options)} {_only(result)} --html story.html")
    play = f"{python()} -m course.play {file} --check {options.version} {_only(result)}"
    print(f"Step through it in your browser: {play}")
    task = _awaited(options, failure)
    if failure.crash and not task:
        print(f"First fix the crash on {failure.crash.place}.")
    elif failure.seed is not None:
        print("The bug may be in code from any stage. docs/course/checker.md explains how to read this kind of story.")
    elif options.version == "raft":
        if unfinished := tally.unfinished_before(result.heading):
            print(f"Check the earlier stages in full: {_command(options)} {name_of(unfinished[-1])}")
        passed = ", ".join(map(name_of, tally.passed())) or "no stage"
        print("" if options.only else f"Passed so far: {passed}. ", end="")
        topic = task.stage if task else failure.planned.name if failure.planned else name_of(result.heading)
        print(f"For a hint: {python()} -m course.hint {topic}")


def _command(options: Namespace) -> str:
    return f"{python()} -m course.check {options.version} {shlex.quote(options.program)}"


def _only(result: Result) -> str:
    return f"--only {result.name}" + (f" --seed {result.record.seed}" * is_random(result.scenario))
