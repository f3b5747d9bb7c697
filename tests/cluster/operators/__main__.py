"""Run the operator's workload for many seeds, or trace one."""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import sys

from ddb.tools.sim.disk import Crash
from ddb.tools.sim.invariants import Violation
from tests.cluster.operators.workload import run


def outcome(seed):
    """What went wrong for `seed`, or ""."""
    logging.disable()
    try:
        run(seed)
    except Violation as violation:
        return f"seed {seed}: {violation}"
    except (Exception, Crash) as bug:
        return f"seed {seed}: {bug!r}"
    return ""


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.cluster.operators", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--jobs", type=int, default=1, help="how many processes to use")
    parser.add_argument("--trace", type=int, metavar="SEED", help="show the actions and warnings of this seed")
    options = parser.parse_args()
    if options.trace is not None:
        logging.basicConfig(stream=sys.stdout, format="         %(message)s")
        run(options.trace, print)
        return 0
    failed = 0
    with multiprocessing.Pool(options.jobs) as pool:
        for failure in filter(None, pool.imap(outcome, range(options.first, options.first + options.seeds))):
            failed += 1
            print(" ".join(failure.split())[:400], flush=True)
    print(f"{failed} of {options.seeds} seeds failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
