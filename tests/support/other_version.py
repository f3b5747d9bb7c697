"""A node of another version: `python -m tests.support.other_version` takes what `python -m ddb.node` takes, and then the
first and the last feature level that it knows."""

from __future__ import annotations

from ddb import node
from ddb.cluster import upgrades


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    *arguments, first, last = arguments
    upgrades.LEVELS = int(first), int(last)  # type: ignore[misc]
    return node.main(arguments)
