"""Runs a test's independent cases concurrently. This is useful when their processes spend most of the time waiting."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest


def groups[Case](cases: Iterable[Case], *brief: Case) -> list[Any]:
    """Return two `parametrize` entries: one with the `brief` cases, and one marked `slow` with all the others."""
    others = [case for case in cases if case not in brief]
    return [pytest.param(list(brief), id="some"), pytest.param(others, id="others", marks=pytest.mark.slow)]


def in_parallel[Case](run: Callable[[Case], None], cases: Iterable[Case], at_once: int = 3) -> None:
    """Call `run` for each case, `at_once` cases at a time. Raise the first error, with a note naming its case."""

    def run_named(case: Case) -> None:
        try:
            run(case)
        except BaseException as error:
            error.add_note(f"This happened with {case}.")
            raise

    with ThreadPoolExecutor(at_once) as pool:
        list(pool.map(run_named, cases))
