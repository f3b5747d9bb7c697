"""Runs collected tests in forks of pytest, so that a mutant costs no new start and can't affect the next one."""

import builtins
import hashlib
import itertools
import json
import resource
import signal
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

from tests.mutants.forks import Forks
from tests.mutants.planting import Mutant, planted
from tests.mutation.functions import PROBE, probes

MEMORY_BYTES_MAX = 4 * 2**30  # a mutant may allocate in an endless loop
PATIENCE_S = 900


@dataclass(eq=False)
class Covering:
    """A test that passes without a mutant, how long it takes, and which lines it runs."""

    item: pytest.Item
    seconds: float
    lines: set


@dataclass
class Verdict:
    word: str  # caught, hangs, survived, unreached, or undecided if the budget ran out
    test: str = ""


def coverage(items, files, cache, jobs):
    """A `Covering` for each passing test. A file's tests run again only if it, ddb or a test helper has changed."""
    shared = sorted([*Path("ddb").rglob("*.py"), *Path("tests/support").rglob("*.py")])
    source = hashlib.sha256(b"".join(file.read_bytes() for file in [*files, *shared])).digest()
    by_record = {}
    for path, group in itertools.groupby(sorted(items, key=lambda item: item.path), lambda item: item.path):
        group = list(group)
        names = "".join(item.nodeid for item in group).encode()
        by_record[cache / hashlib.sha256(source + path.read_bytes() + names).hexdigest()] = group

    if missing := [record for record in by_record if not record.exists()]:
        print(f"Measuring the coverage of {len(missing)} test files.", flush=True)
        forks = Forks(jobs, PATIENCE_S)
        for record in missing:
            forks.add(record, partial(_measure, by_record[record]))
        with planted(Mutant("probes", "", tuple(patch for file in files for patch in probes(file)))):
            for record in missing:
                result = forks.result(record)
                assert isinstance(result, list), f"{by_record[record][0].path}: {result}"
                record.write_text(json.dumps(result))

    for record, group in by_record.items():
        for item, (passed, seconds, lines) in zip(group, json.loads(record.read_text())):
            if passed:
                yield Covering(item, seconds, set(lines))
            else:
                print(f"Ignoring {item.nodeid}: it fails without a mutant.")


def _measure(items):
    reached, results = set(), []
    setattr(builtins, PROBE, reached.add)
    for item, following in itertools.pairwise([*items, None]):
        started_at = time.monotonic()
        results.append((_passes(item, following), time.monotonic() - started_at, list(reached)))
        reached.clear()
    return results


def judge(mutation, tests, budget_s, hints):
    """Run `tests` until one fails, in a process that has the mutant.

    `hints` is a directory with the tests that caught other mutants of each function. They are the likeliest to fail.
    """
    hint = hints / mutation.where
    hint.touch()
    proven = set(hint.read_text(encoding="utf-8").splitlines())
    module = Path(mutation.line.partition(":")[0])

    def cost(test):
        path = test.item.path
        odds = 1 + 3 * (path.parent.name in module.parts) + 10 * (module.stem in path.stem)
        return test.seconds / (odds + 100 * (test.item.nodeid in proven))

    tests = sorted(tests, key=cost)
    give_up_at = time.monotonic() + budget_s
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    for test, following in itertools.pairwise([*tests, None]):
        if time.monotonic() > give_up_at:
            test.item.session._setupstate.teardown_exact(None)  # stops the servers that fixtures have started
            return Verdict("undecided")
        if word := _failure(test, following and following.item):
            with hint.open("a", encoding="utf-8") as file:
                print(test.item.nodeid, file=file)
            return Verdict(word, test.item.nodeid)
    return Verdict("survived")


def _failure(test, following):
    alarms = []

    def interrupt(number, _):
        alarms.append(number)
        pytest.fail("The test hangs.")

    limits = [(signal.ITIMER_PROF, signal.SIGPROF, 2), (signal.ITIMER_REAL, signal.SIGALRM, 15)]
    try:
        for timer, number, least_s in limits:
            signal.signal(number, interrupt)
            signal.setitimer(timer, least_s + 5 * test.seconds, 0.5)  # repeats, because cleaning up may hang too
        passed = _passes(test.item, following)
    except KeyboardInterrupt, pytest.fail.Exception:
        passed = False
    finally:
        for timer, _, _ in limits:
            signal.setitimer(timer, 0)
    return None if passed else "hangs" if alarms else "caught"


def _passes(item, following):
    item.repr_failure = repr  # formatting a traceback takes longer than most tests
    return not any(report.failed for report in runtestprotocol(item, log=False, nextitem=following))
