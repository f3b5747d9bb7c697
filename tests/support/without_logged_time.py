"""Runs a node that never writes lease or key expiry time to its log, so its digest changes only on client writes."""

from __future__ import annotations

import sys
from unittest import mock

from ddb import node
from ddb.engine import key_expiry, lease_expiry


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    mock.patch.object(lease_expiry, "LEASE_TIME_LEVEL", sys.maxsize).start()
    mock.patch.object(key_expiry, "LOG_EVERY_MS", sys.maxsize).start()
    return node.main(arguments)
