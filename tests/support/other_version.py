"""Runs a node that pretends to be a different version of ddb.

This module takes the same arguments as `python -m ddb.node`, followed by the lowest and highest feature levels that the
node should support.
"""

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
