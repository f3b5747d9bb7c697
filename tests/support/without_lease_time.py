"""A node that applies the entries `lease_time`, but proposes none. So its digest changes only if a client writes."""

from __future__ import annotations

import sys

from ddb import node
from ddb.engine import lease_expiry


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    lease_expiry.LEASE_TIME_LEVEL = sys.maxsize  # type: ignore[misc]
    return node.main(arguments)
