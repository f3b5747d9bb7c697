"""Make one mistake at a time in the course's sample solutions, and report whether that lesson's check fails.

A survivor needs a scenario that catches it, or a line in survivors.txt. The exit code is 1 if there is one.
"""

import argparse
import re
import sys
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from course.guide.lessons import LESSONS
from course.runners import runner
from course.runners.results import up_to_a_failure
from course.schedules.search import SEEDS, is_random
from tests.course.mutation.mistakes import known_survivors, shuffled


def failure_of(mistake, seeds=SEEDS):
    """Return the failure that this mistake causes, or None if the lesson passes."""
    lesson = LESSONS[mistake.lesson]
    groups = {name: [one for one in group if seeds or not is_random(one)] for name, group in lesson.groups.items()}
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "mine.py")
        file.write_text(mistake.text, encoding="utf-8")
        checker = runner.Runner(str(file), "3.2" if lesson.is_stage else lesson.version, seeds)
        with closing(up_to_a_failure(checker, groups)) as results:
            return next((result.failure for result in results if result.failure), None)


def _one_scenario_at_a_time():
    runner.SIMULATED_AT_ONCE = 1  # the mutants keep the cores busy


def main(arguments=None):
    parser = argparse.ArgumentParser(prog="bin/test -e course-mutation --", description=__doc__)
    parser.add_argument("--match", default="", metavar="REGEX", help="only these mutants, such as '^saving .*swap'")
    parser.add_argument("--retry", type=Path, metavar="FILE", help="only the survivors in this saved output")
    parser.add_argument("--sample", type=int, metavar="N", help="only the first N mutants, in a random order")
    parser.add_argument("--skip", type=int, default=0, metavar="N", help="leave out the first N, to keep them unseen")
    parser.add_argument("--seed", type=int, default=1, help="chooses that order (default: 1)")
    parser.add_argument("--seeds", type=int, default=len(SEEDS), help="random schedules of each kind (default: 50)")
    parser.add_argument("--known", action="store_true", help="try the mutants in survivors.txt instead")
    parser.add_argument("--jobs", type=int, default=2, help="mutants to try at a time (default: 2)")
    options = parser.parse_args(arguments)

    known = known_survivors()
    chosen = [one for one in shuffled(options.seed)[options.skip :] if re.search(options.match, str(one))]
    chosen = [one for one in chosen if (str(one) in known) == options.known]
    if options.retry:
        left = re.findall(r"^survived\t([^\t\n]+)", options.retry.read_text(encoding="utf-8"), re.MULTILINE)
        chosen = [one for one in chosen if str(one) in left]
    chosen = chosen[: options.sample]
    if not chosen:
        parser.error("found no such mutants")

    counts = Counter()
    with ProcessPoolExecutor(options.jobs, get_context("fork"), initializer=_one_scenario_at_a_time) as pool:
        failures = pool.map(partial(failure_of, seeds=SEEDS[: options.seeds]), chosen)
        for mistake, failure in zip(chosen, failures, strict=True):
            word = "caught" if failure else "survived"
            places = failure.places if failure and LESSONS[mistake.lesson].is_stage else []  # as in the guide
            counts.update([word], named=bool(places), right=mistake.function in places)
            print(word, mistake, failure.scenario.__name__ if failure else "", *places, sep="\t", flush=True)
    print(f"{len(chosen)} mutants: {counts['caught']} caught, {counts['survived']} survived.")
    print(f"The check named likely places for {counts['named']}, and the right one for {counts['right']} of those.")
    return int(counts["caught" if options.known else "survived"] > 0)


if __name__ == "__main__":
    sys.exit(main())
