"""Copies of the data directories of real nodes."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.support.harness import NodeServer

TRANSIENT = shutil.ignore_patterns("ddb.sock", "*.new")  # copytree refuses a socket, and a running node renames files


def bring_back(node: NodeServer, copy: Path) -> None:
    """Replace the node's data by the `copy`, as somebody would who restores a backup."""
    shutil.rmtree(node.directory)
    shutil.copytree(copy, node.directory)
