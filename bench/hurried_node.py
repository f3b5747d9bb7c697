"""A node whose time of day a benchmark can advance: `python -m bench.hurried_node`, with the options of `ddb.node`.

The node adds the size of the file CLOCK_FILE, next to its data directory, to its time as milliseconds.
"""

from __future__ import annotations

import runpy
import sys
import time
from pathlib import Path

CLOCK_FILE = "clock"


def main() -> None:
    """Run the node."""
    clock = Path(sys.argv[sys.argv.index("--data-dir") + 1]).with_name(CLOCK_FILE)
    clock.touch()
    real_ns = time.time_ns
    time.time_ns = lambda: real_ns() + 1_000_000 * clock.stat().st_size
    runpy.run_module("ddb.node", run_name="__main__")


if __name__ == "__main__":
    main()
