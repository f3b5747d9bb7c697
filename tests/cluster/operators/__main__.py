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
    """What went wrong for `seed`, or "", and why the cluster needed an operator."""
    logging.disable()
    try:
        return "", run(seed)
    except Violation as violation:
        return str(violation), []
    except (Exception, Crash) as bug:
        return repr(bug), []


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.cluster.operators", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--jobs", type=int, default=1, help="how many processes to use")
    parser.add_argument("--trace", type=int, metavar="SEED", help="show the actions and warnings of this seed")
    parser.add_argument("--needs", action="store_true", help="also list the seeds that rightly need an operator")
    options = parser.parse_args()
    if options.trace is not None:
        logging.basicConfig(stream=sys.stdout, format="         %(message)s")
        run(options.trace, print)
        return 0
    failed = 0
    seeds = range(options.first, options.first + options.seeds)
    with multiprocessing.get_context("fork").Pool(options.jobs) as pool:
        for seed, (failure, needs) in zip(seeds, pool.imap(outcome, seeds), strict=True):
            if failure:
                failed += 1
                print(f"seed {seed}:", " ".join(failure.split())[:400], flush=True)
            elif needs and options.needs:
                print(f"seed {seed} needs an operator:", "; ".join(needs), flush=True)
    print(f"{failed} of {options.seeds} seeds failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
