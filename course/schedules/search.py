"""Searches for a seed that makes the program fail.

After the first failure, the search tries a few more seeds, because a run that fails sooner makes a shorter story.
"""

from collections.abc import Callable, Sequence

from course.checker.scenario import Outcome, Scenario, needs
from course.schedules.run import Job, Report, Run
from course.schedules.shrinking import shrink
from course.simulation.simulator import Simulator
from course.simulation.worker import Died

SEEDS = range(1, 51)
FEW_ACTIONS = 15
FURTHER_COST = 12_000  # the cost budget for seeds tried after the first failure, enough for about a dozen


def is_random(scenario: Scenario) -> bool:
    """Return whether a scenario runs random schedules."""
    return needs(scenario) is Run


def search(
    simulator: Simulator, scenario: Scenario, version: str, seeds: Sequence[int], on_seed: Callable[[], object] = bool
) -> Outcome:
    """Run the seeds.

    Return the shrunk outcome of a failing seed, or the outcome of the last seed if all of them pass.
    """
    failed: dict[Job, Report] = {}
    budget = FURTHER_COST
    try:
        for seed in seeds:
            job = Job(scenario, version, seed, wants_story=seed == seeds[-1])
            report = simulator.run(job, seed)
            on_seed()
            if report.broken is not None:
                failed[job] = report
            budget -= report.cost if failed else 0
            if budget < 0 or (job in failed and len(report.actions) <= FEW_ACTIONS):
                break
        if failed:
            job = min(failed, key=lambda job: failed[job].cost)
            report = shrink(simulator, job, failed[job])
    except Died as death:
        return Outcome.unjudged(scenario, f"{death}\nThe seed was {job.seed}.")
    assert report.outcome is not None
    report.outcome.record.seed, report.outcome.record.actions = job.seed, report.actions
    return report.outcome
