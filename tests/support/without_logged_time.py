"""Runs a node that logs no times of leases or keys and keeps its feature level, so only clients change its digest."""

from __future__ import annotations

import sys
from unittest import mock

from ddb import node
from ddb.engine import engine, key_expiry, lease_expiry


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    mock.patch.object(engine, "LEVEL_MIN", 1).start()
    mock.patch.object(lease_expiry.LeaseExpiry, "_log_time").start()
    mock.patch.object(key_expiry, "LOG_EVERY_MS", sys.maxsize).start()
    return node.main(arguments)
