"""What the tests that are proofs share: how large they are, and the figures that they state.

A proof is a test marked `proof`. It is small in the default run, and of the size that docs/testing.md tells where
DDB_TEST_PROOFS=long; then what it did is printed at the end. DDB_TEST_PROOFS_SEED draws other lots.

A test marked `slow` is left out of the default run, which has another test of its kind. `.ci/run` and the long form
run it.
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
