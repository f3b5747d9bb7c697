"""The results of many scenarios: all of them for a grader, or up to the first failure for a student.

A student waits for that failure, so the order matters. Staged scenarios come before random schedules, which take
a hundred times as long and tell a less clear story. The newest stage comes early, because the mistake is usually there.
Budgets come between the two. All of them run even if one is missed, so that their table is complete.
"""

from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace

from course.checker.scenario import Failure, Record, Scenario
from course.measuring.budget import Budget
from course.runners.runner import Runner, needs_simulation
from course.runners.stages import Groups, in_running_order
from course.schedules.search import is_random

BASIC_STAGES = 2  # voting and appending always come first: they are quick, and all other scenarios rely on them


@dataclass
class Result:
    """The outcome of one scenario."""

    heading: str
    scenario: Scenario
    failure: Failure | None
    record: Record
    unsimulated: str | None = None  # what the program has used so far that the simulation lacks
    further_misses: Sequence[Result] = ()  # of the first budget that has failed: the others that have

    @property
    def name(self) -> str:
        """The scenario's name for a student."""
        return self.record.alias or self.scenario.__name__


Results = Generator[Result]  # closing one ends the scenarios that still run


def is_stage(heading: str) -> bool:
    """Whether a group is a stage of the skeleton, and not a part of a version's rules."""
    return heading.startswith("Stage ")


def name_of(heading: str) -> str:
    """Such as "voting" for "Stage 1: voting"."""
    return heading.rpartition(": ")[2].lower()


def all_results(runner: Runner, groups: Groups) -> Results:
    """The results in the order of `groups`."""
    return _run(runner, groups, [scenario for group in groups.values() for scenario in group])


def up_to_a_failure(runner: Runner, groups: Groups) -> Results:
    """The scenarios that pass, and then the failure that the student should fix first, if there is one."""
    staged = [[one for one in in_running_order(group) if not needs_simulation(one)] for group in groups.values()]
    schedules = [one for group in groups.values() for one in group if is_random(one)]
    budgets = [one for group in groups.values() for one in group if isinstance(one, Budget)]
    newest = staged.pop() if is_stage(list(groups)[-1]) else []
    basic = [one for group in staged[:BASIC_STAGES] for one in group]
    between = [one for group in staged[BASIC_STAGES:] for one in group]

    failed = yield from _while_passing(_run(runner, groups, [*basic, *newest, *between, *budgets, *schedules]), budgets)
    if failed is None or failed.failure is None:
        return
    if failed.scenario in newest and (failed.scenario is newest[0] or not failed.failure.blames_its_rule()):
        # The student may not have reached this stage yet, or the cause may be in an earlier one.
        failed = (yield from _while_passing(_run(runner, groups, between))) or failed
    yield failed


def _run(runner: Runner, groups: Groups, scenarios: Sequence[Scenario]) -> Results:
    headings = {scenario: heading for heading, group in groups.items() for scenario in group}
    with closing(runner.run_all(scenarios)) as outcomes:
        for scenario, failure in outcomes:
            yield Result(headings[scenario], scenario, failure, runner.records[scenario], runner.unsimulated)


def _while_passing(results: Results, budgets: Sequence[Scenario] = ()) -> Generator[Result, None, Result | None]:
    """Yield the results before the first failure, and return that failure."""
    with closing(results):
        for result in results:
            if result.failure and result.scenario in budgets:
                rest = [next(results) for _ in budgets[budgets.index(result.scenario) + 1 :]]
                yield from (one for one in rest if not one.failure)
                return replace(result, further_misses=[one for one in rest if one.failure])
            if result.failure:
                return result
            yield result
    return None
