"""Change ddb one statement or operator at a time, and report whether a quick test notices.

Each mutant runs against the tests that reach its line. It exists only in the test's own process, so tests that start
real servers can't catch it.
"""

import argparse
import collections
import contextlib
import gc
import math
import os
import random
import re
import shlex
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest

from tests.mutants.forks import Forks
from tests.mutants.planting import planted
from tests.mutation.functions import mutations
from tests.mutation.running import PATIENCE_S, Verdict, coverage, judge

SOURCES = [
    "ddb/replica",
    "ddb/engine",
    "ddb/storage",
    *(f"ddb/client/aio/{name}.py" for name in ("leases", "locks/locks", "locks/holds")),
]
# The first two fail for almost any change, whatever it does. The others run ddb in other processes, or not at all.
IGNORED = [
    "test_costs.py",
    "test_mutants.py",
    "bench",
    "course",
    "mutation",
    "test_architecture.py",
    "test_build.py",
    "test_docs.py",
    "web",
]


class Campaign:
    """A pytest plugin that tries the mutants instead of running each test once."""

    def __init__(self, chosen, files, options):
        self.chosen, self.files, self.options = chosen, files, options

    def pytest_runtestloop(self, session):
        if session.testsfailed or not session.items:
            return None  # pytest reports the problem
        cache = session.config.cache.mkdir("mutation")
        session.config._tmp_path_factory.getbasetemp()  # or each fork would empty it
        by_line = collections.defaultdict(list)
        for test in coverage(session.items, self.files, cache, self.options.jobs):
            for line in test.lines:
                by_line[line].append(test)

        gc.freeze()  # or each fork would examine, and so copy, all of that
        counts = collections.Counter()
        with contextlib.closing(Forks(self.options.jobs, PATIENCE_S)) as forks:
            for number, mutation in enumerate(self.chosen):
                if mutation.line in by_line:
                    forks.add(number, partial(self._try, mutation, by_line[mutation.line], cache))
            for number, mutation in enumerate(self.chosen):
                verdict = forks.result(number) if mutation.line in by_line else Verdict("unreached")
                if isinstance(verdict, str):
                    verdict = Verdict("error", verdict)
                counts[verdict.word] += 1
                print(verdict.word, mutation, verdict.test, sep="\t", flush=True)
        print(f"{counts.total()} mutants:", ", ".join(f"{count} {word}" for word, count in counts.most_common()))
        return True

    def _try(self, mutation, tests, cache):
        with planted(mutation.bug()):
            return judge(mutation, tests, self.options.budget, cache)


def python_files(paths):
    paths = [Path(os.path.relpath(path)) for path in paths]
    found = {file for path in paths for file in (path, *path.rglob("*.py"))}
    return sorted(file for file in found if file.suffix == ".py" and file.is_file())


def regex(text):
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def main(arguments=None):
    parser = argparse.ArgumentParser(prog="bin/test -e mutation --", description=__doc__)
    parser.add_argument("sources", nargs="*", default=SOURCES, help=f"files or folders (default: {' '.join(SOURCES)})")
    parser.add_argument(
        "--match",
        default="",
        type=regex,
        metavar="REGEX",
        help="only mutants whose description matches, such as 'delete .*sync'",
    )
    parser.add_argument(
        "--retry", type=Path, metavar="FILE", help="only mutants that were not caught in this saved output"
    )
    parser.add_argument("--sample", type=int, metavar="N", help="only N random mutants")
    parser.add_argument("--seed", type=int, default=1, help="chooses the sample (default: 1)")
    parser.add_argument(
        "--budget", type=float, default=math.inf, metavar="SECONDS", help="give up on a mutant after this much testing"
    )
    parser.add_argument(
        "--tests",
        nargs="+",
        default=["tests"],
        metavar="PATH",
        help="use only the quick tests in these files or folders",
    )
    parser.add_argument("--jobs", type=int, default=2, help="mutants to try at a time (default: 2)")
    options = parser.parse_args(arguments)

    for path in filter(None, [*options.sources, *options.tests, options.retry]):
        if not Path(path).exists():
            parser.error(f"no such file or folder: {path}")

    files = python_files(options.sources)
    chosen = [one for file in files for one in mutations(file) if options.match.search(str(one))]
    if options.retry:
        left = set(
            re.findall(r"^(?!caught|hangs)\w+\t([^\t\n]+)", options.retry.read_text(encoding="utf-8"), re.MULTILINE)
        )
        chosen = [one for one in chosen if str(one) in left]
    if options.sample:
        chosen = random.Random(options.seed).sample(chosen, len(chosen))[: options.sample]
    if not chosen:
        parser.error(f"found no such mutants in {' '.join(options.sources)}")

    # Measuring all default sources together lets runs on different files share their coverage.
    campaign = Campaign(chosen, python_files([*SOURCES, *files]), options)
    ignored = [f"--ignore=tests/{name}" for name in IGNORED]
    with tempfile.TemporaryDirectory() as directory:
        quiet = ["-qs", "--tb=native", "-o", "tmp_path_retention_policy=failed", f"--basetemp={directory}"]
        return pytest.main([*quiet, *ignored, "-o", f"testpaths={shlex.join(options.tests)}"], [campaign])


if __name__ == "__main__":
    sys.exit(main())
