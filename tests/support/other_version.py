"""A node of another version: `python -m tests.support.other_version` takes what `python -m ddb.node` takes, and then the
first and the last feature level that it knows."""

from __future__ import annotations

import sys

from ddb import node
from ddb.protocol.grammar import LEVELS


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    *arguments, first, last = arguments
    for name, module in list(sys.modules.items()):
        if name.startswith("ddb.") and vars(module).get("LEVELS") is LEVELS:
            module.LEVELS = int(first), int(last)
    return node.main(arguments)
