"""Which tests run when, and how large they are. docs/testing.md explains how to choose.

An unmarked test runs in `bin/test`. `.ci/run` adds those marked `slow`, and `bin/test -e release` runs the rest.

A test marked `proof` also has a long form, which runs with DDB_TEST_PROOFS=long and prints what it did.
DDB_TEST_PROOFS_SEED changes its random choices.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import pytest
from hypothesis import settings

QUICK = "not slow and not release"  # selects the tests of a plain `pytest`
LONG = os.environ.get("DDB_TEST_PROOFS") == "long"
SEED = int(os.environ.get("DDB_TEST_PROOFS_SEED", "1"))

# The default run tries the same examples each time, so that it fails only for a change. The long form draws new ones.
settings.register_profile("ddb", max_examples=100 if LONG else 25, deadline=None, derandomize=not LONG)
settings.load_profile("ddb")

Size = TypeVar("Size")
Test = TypeVar("Test", bound=Callable[..., Any])
State = Callable[[str, object], None]  # pytest's `record_property`: a name, and the figure


def size(brief: Size, long: Size) -> Size:
    """How much is done: the first in the default run, the second in the long form."""
    return long if LONG else brief


def times(long: int) -> range:
    """For `parametrize`: once in the default run, `long` times in the long form."""
    return range(size(1, long))


def few(cases: Iterable[Any], brief: int = 1) -> list[Any]:
    """For `parametrize`: the default run takes the first `brief` cases, and the others are `slow`. A tuple stands for
    several arguments."""
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else [case]), marks=[pytest.mark.slow] if number >= brief else []
        )
        for number, case in enumerate(cases)
    ]


def examples(long: int) -> Callable[[Test], Test]:
    """A property is tried with so many examples in the long form, and with a quarter of them in the default run."""
    return lambda test: pytest.mark.proof(settings(max_examples=size(long // 4, long), deadline=None)(test))
