"""Helpers for working with copies of a real node's data directory."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.support.harness import NodeServer

# `copytree` would fail on a socket, or on a temporary file that a running node renames during the copy.
TRANSIENT = shutil.ignore_patterns("ddb.sock", "*.new")


def bring_back(node: NodeServer, copy: Path) -> None:
    """Replace the node's data directory with `copy`, as an operator restoring a backup would."""
    shutil.rmtree(node.directory)
    shutil.copytree(copy, node.directory)
