"""A node of 5.0.0 or later that never believes that its process stood still.

After a pause, a node refuses fresh writes for a second, unless they have a `deadline` (docs/protocol.md). Clients before
5.2.0 send none, and nodes before 5.2.0 ignore it. So with either of them, a pause of the machine could fail a pipeline.
"""

from __future__ import annotations

import math
import sys

from ddb import node
from ddb.net import loop


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    assert loop.PAUSE_S
    loop.PAUSE_S = math.inf  # type: ignore[misc]
    return node.main(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
