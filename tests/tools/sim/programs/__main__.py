"""Run seeds, and print the story of a single one, or the violations of many."""

from __future__ import annotations

import argparse
import contextlib
import functools
import gc
import multiprocessing
import sys

from tests.mutants.planting import planted
from tests.tools.sim.programs.fixed_bugs import FIXED_BUGS
from tests.tools.sim.programs.run import BY_NAME, Run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.sim.programs", description=__doc__)
    parser.add_argument("--seed", type=int, help="the first seed; 1, or the one that finds the planted fault")
    parser.add_argument("--seeds", type=positive, default=1, help="how many")
    parser.add_argument("--step", type=positive, default=1, help="from one seed to the next; 10 keeps to one workload")
    parser.add_argument("--jobs", type=positive, default=1, help="how many processes")
    parser.add_argument(
        "--plant", choices=FIXED_BUGS, metavar="FAULT", help="plant a fixed bug, and stop once it is found"
    )
    parser.add_argument("--workload", choices=BY_NAME, help="run this workload, whatever the seed")
    parser.add_argument("--fail-fast", action="store_true", help="let the programs connect with `fail_fast`")
    options = parser.parse_args()
    workload = FIXED_BUGS[options.plant].workload if options.plant else options.workload
    if options.seed is None:
        options.seed = FIXED_BUGS[options.plant].seed if options.plant else 1
    gc.freeze()  # each run begins with a collection
    if options.seeds == 1:
        run = play(options.plant, workload, options.fail_fast, options.seed)
        print(run.story)
        return int(run.violation is not None)
    seeds = range(options.seed, options.seed + options.seeds * options.step, options.step)
    runs = calls = idle = violations = 0
    with multiprocessing.get_context("fork").Pool(options.jobs) as pool:
        judge = functools.partial(verdict, options.plant, workload, options.fail_fast)
        for seed, done, violation in pool.imap(judge, seeds):
            runs += 1
            calls += done
            idle += not done
            if violation:
                violations += 1
                print(f"seed {seed}: {violation}", flush=True)
                if options.plant:
                    break
    print(f"seeds: {runs}; calls that succeeded: {calls}; seeds without one: {idle}; violations: {violations}")
    return int(violations > 0)


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def play(fault: str | None, workload: str | None, fail_fast: bool, seed: int) -> Run:
    with planted(FIXED_BUGS[fault].bug) if fault else contextlib.nullcontext():
        return Run(seed, workload, fail_fast).play()


def verdict(fault: str | None, workload: str | None, fail_fast: bool, seed: int) -> tuple[int, int, str]:
    run = play(fault, workload, fail_fast, seed)
    return seed, run.done, str(run.violation or "")


if __name__ == "__main__":
    sys.exit(main())
