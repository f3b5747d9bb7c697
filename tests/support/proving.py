"""Controls which tests run in each tier, and at what size. tests/README.md explains how to choose a tier.

An unmarked test runs in `bin/test`. `.ci/run` adds the tests marked `slow`, and `bin/test -e release` runs the rest.

A test marked `proof` also has a long form, which runs with DDB_TEST_PROOFS=long and prints a summary of its work.
DDB_TEST_PROOFS_SEED changes its random choices.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from hypothesis import settings

QUICK = "not slow and not release"  # the marker expression for a plain `pytest` run
LONG = os.environ.get("DDB_TEST_PROOFS") == "long"
SEED = int(os.environ.get("DDB_TEST_PROOFS_SEED", "1"))

# The default run always tries the same examples, so only a code change can make it fail. The long form generates new
# examples each time.
settings.register_profile("ddb", max_examples=100 if LONG else 25, deadline=None, derandomize=not LONG)
settings.load_profile("ddb")

State = Callable[[str, object], None]  # the type of pytest's `record_property`, which takes a name and a value


def size[Size](brief: Size, long: Size) -> Size:
    """Return `brief` in the default run, and `long` in the long form."""
    return long if LONG else brief


def times(long: int) -> range:
    """Return a range for `parametrize` that runs a test once by default, and `long` times in the long form."""
    return range(size(1, long))


def few(cases: Iterable[Any], brief: int = 1) -> list[Any]:
    """Return `cases` for `parametrize`, marking all but the first `brief` as `slow`.

    A case that is a tuple is unpacked into several arguments.
    """
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else [case]), marks=[pytest.mark.slow] if number >= brief else []
        )
        for number, case in enumerate(cases)
    ]


def examples[Test: Callable[..., Any]](long: int) -> Callable[[Test], Test]:
    """Return a decorator that sets the number of examples for a property test.

    The test tries `long` examples in the long form, and a quarter as many in the default run.
    """
    return lambda test: pytest.mark.proof(settings(max_examples=size(long // 4, long), deadline=None)(test))
