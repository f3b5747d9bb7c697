"""The previous release's tests that fail with today's code, each with its reason. This file is their `conftest.py`.

A listed test must fail, and all others must pass. List a test only if no correct program can notice the difference,
or if docs/upgrade.md names it. Empty the list after a release.
"""

import pytest

# A name without brackets stands for all cases of its test.
EXPECTED = {}


def pytest_collection_modifyitems(items):
    for item in items:
        if reason := EXPECTED.get(item.nodeid) or EXPECTED.get(item.nodeid.partition("[")[0]):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
