"""The verdict for programs: JSON and the exit code. docs/course/teaching.md describes both."""

import json
from collections.abc import Sequence

from course.checker.scenario import Failure, rule_of
from course.measuring.budget import Budget
from course.runners.results import Result, name_of


def has_passed(result: Result, is_strict: bool) -> bool:
    """A skipped scenario passes, unless the check is strict."""
    return result.failure is None and not (is_strict and result.record.is_skipped)


def decisive(results: Sequence[Result]) -> Result:
    """The first failure that was judged, or else the first that was not, or else the last result."""
    failed = [result for result in results if result.failure]
    refused = [result for result in failed if result.failure and result.failure.is_judged]
    return [*refused, *failed, results[-1]][0]


def exit_code(results: Sequence[Result], is_strict: bool) -> int:
    """0 if all scenarios passed, 1 if the program is wrong, and 3 if the check can't tell."""
    if any(result.failure and result.failure.is_judged for result in results):
        return 1
    return 0 if all(has_passed(result, is_strict) for result in results) else 3


def as_json(program: str, results: Sequence[Result], is_strict: bool) -> str:
    """The result of each scenario."""
    scenarios = [
        {
            "name": result.scenario.__name__,
            "group": name_of(result.heading),
            "rule": rule_of(result.scenario),
            "passed": has_passed(result, is_strict),
            "wrong": result.failure and _what_went_wrong(result.failure),
            "crash": result.failure and result.failure.crash and result.failure.crash.traceback,
            "story": [step.text for step in result.failure.steps] if result.failure else [],
            "seed": result.failure and result.failure.seed,
            "judged": result.failure.is_judged if result.failure else not result.record.is_skipped,
            "repeating": result.failure.repetitions if result.failure else [],
            "threads": result.failure.threads if result.failure else [],
            **_figure_of(result),
        }
        for result in results
    ]
    passed = sum(has_passed(result, is_strict) for result in results)
    report = {"program": program, "passed": passed, "total": len(results), "scenarios": scenarios}
    return json.dumps(report | {"unsimulated": results[-1].unsimulated}, indent=1)


def _figure_of(result: Result) -> dict[str, object]:
    if not isinstance(budget := result.scenario, Budget):
        return {}
    value = result.record.figures.get(budget.quantity)
    return {"figure": {"value": value, "unit": budget.unit, "budget": budget.limit, "best": budget.best}}


def _what_went_wrong(failure: Failure) -> str | None:
    parts = failure.wrong, failure.logged_errors, failure.saved_data, failure.next_task
    return "\n".join(filter(None, parts)).strip() if failure.wrong else None
