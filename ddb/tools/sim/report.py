"""What `ddb sim` prints: the outcome of one run or of many, and for each violation how to replay it."""

from __future__ import annotations

import signal
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, Final

from ddb.tools.sim.faults import ALL_KINDS
from ddb.tools.sim.run import Options, Result, minimize, run
from ddb.util.plural import plural

LINES_SHOWN: Final = 20
LINE_CHARACTERS_MAX: Final = 300
VIOLATIONS_SHOWN: Final = 3
# The process pool gets this many seeds per process at a time, so that a long run holds few results in memory.
BLOCK_SEEDS: Final = 32
FAULT: Final = "fault: "

Say = Callable[[str], None]


@dataclass(slots=True)
class Tally:
    """The sums over many runs. `failures` are the runs with a violation."""

    runs: int = 0
    steps: int = 0
    simulated_s: float = 0.0
    took_s: float = 0.0
    operations: int = 0
    events: Counter[str] = field(default_factory=Counter)
    failures: list[Result] = field(default_factory=list)

    def add(self, result: Result, took_s: float) -> None:
        """Add `result`, which took `took_s` seconds of processor time."""
        self.runs += 1
        self.steps += result.steps
        self.simulated_s += result.simulated_s
        self.took_s += took_s
        self.operations += result.operations
        self.events.update(result.events)
        if result.violation is not None:
            self.failures.append(result)

    def lines(self, timed: bool = True) -> Iterator[str]:
        """Yield the summary as lines of text. Without `timed`, the speed is left out, so that the same seeds give the
        same text on every machine."""
        runs = plural(self.runs, "run")
        simulated = f"{self.simulated_s:,.1f} simulated seconds"
        if self.simulated_s >= 3600:
            simulated = f"{self.simulated_s / 3600:,.1f} simulated hours"
        speed = f"; {self.simulated_s / self.took_s:,.0f} times faster than real time" if timed and self.took_s else ""
        yield f"{runs}, {plural(self.steps, 'step')}, {simulated}, {plural(self.operations, 'operation')}{speed}"
        faults = [f"{n:,}× {e.removeprefix(FAULT)}" for e, n in sorted(self.events.items()) if e.startswith(FAULT)]
        events = [f"{n:,}× {e}" for e, n in sorted(self.events.items()) if not e.startswith(FAULT)]
        yield f"faults: {', '.join(faults) or 'none'}"
        yield f"events: {', '.join(events) or 'none'}"

    def to_json(self) -> dict[str, Any]:
        """The summary as JSON."""
        return {
            "runs": self.runs,
            "steps": self.steps,
            "simulated_s": round(self.simulated_s, 3),
            "took_s": round(self.took_s, 3),
            "operations": self.operations,
            "events": dict(sorted(self.events.items())),
            "violations": [
                {
                    "seed": result.options.seed,
                    "step": result.steps,
                    "invariant": result.violation.invariant,
                    "host": result.violation.host,
                    "evidence": result.violation.evidence,
                    "command": result.options.command(result.steps),
                }
                for result in self.failures
                if result.violation is not None
            ],
        }


def many(options: Options, count: int, jobs: int, say: Say, progress: Say) -> Tally:
    """Run `count` consecutive seeds in `jobs` processes, from `options.seed` on, and print a summary. The summary is
    printed even after Ctrl-C."""
    tally = Tally()
    try:
        for result, took_s in _results(options, count, jobs):
            tally.add(result, took_s)
            found = ""
            if tally.failures:
                found = f", {len(tally.failures)} with a violation (last: seed {tally.failures[-1].options.seed})"
            progress(f"{tally.runs} of {count} seeds, {tally.simulated_s / 3600:.1f} simulated hours{found}")
    finally:
        for line in tally.lines():
            say(line)
        for failure in tally.failures[:VIOLATIONS_SHOWN]:
            for line in describe(failure):
                say(line)
    return tally


def _results(options: Options, count: int, jobs: int) -> Iterator[tuple[Result, float]]:
    """The result of each seed, with its processor time. Only a few are in memory at a time."""
    if jobs == 1:
        for number in range(count):
            yield _timed(replace(options, seed=options.seed + number))
        return
    with ProcessPoolExecutor(jobs, initializer=signal.signal, initargs=(signal.SIGINT, signal.SIG_IGN)) as pool:
        for begin in range(0, count, jobs * BLOCK_SEEDS):
            seeds = range(options.seed + begin, options.seed + min(count, begin + jobs * BLOCK_SEEDS))
            yield from pool.map(_timed, [replace(options, seed=seed) for seed in seeds], chunksize=4)


def _timed(options: Options) -> tuple[Result, float]:
    began = time.process_time()
    result = run(options)
    return result, time.process_time() - began


def one(options: Options, say: Say, trace: bool, shrink: bool, progress: Say) -> Tally:
    """Run one seed, and print its summary. `trace` also prints every event. `shrink` first removes all faults that are
    not needed to reproduce the violation."""
    began = time.process_time()
    if shrink:
        options = minimize(options, progress)
    result = run(options, say if trace else None)
    tally = Tally()
    tally.add(result, time.process_time() - began)
    plan = result.plan
    load = f"{plural(plan.clients, 'client')}, {plural(plan.keys, 'key')}"
    say(f"seed {options.seed}: {plan.nodes} nodes, election {plan.election}, {load}")
    for line in tally.lines(timed=not trace):
        say(line)
    if shrink and result.violation is not None:
        say("faults that the violation needs:")
        for number in options.keep or ():
            say(f"  {result.faults[number]}")
    if options.until is not None:
        say("the nodes at that step:")
        for line in result.state:
            say(f"  {line}")
    if result.violation is not None:
        for line in describe(result):
            say(line)
    return tally


def describe(result: Result) -> Iterator[str]:
    """Yield the report on a violation: the invariant, the evidence, the events before it, and the command to replay
    it."""
    violation = result.violation
    assert violation is not None
    yield f"VIOLATION: it must be true that {violation.invariant}"
    yield f"noticed on {violation.host}, seed {result.options.seed}, step {result.steps}: {violation.evidence}"
    yield f"the last {LINES_SHOWN} lines of the trace:"
    trace: deque[str] = deque(maxlen=LINES_SHOWN)
    run(result.options, trace.append)
    for line in trace:
        yield f"  {line if len(line) <= LINE_CHARACTERS_MAX else line[:LINE_CHARACTERS_MAX] + '…'}"
    yield "to replay it:"
    yield f"  {result.options.command(result.steps)}"


def fault_kinds(text: str | None) -> tuple[str, ...] | None:
    """Parse the value of --faults, a comma-separated list of kinds or "none". Raises ValueError for an unknown kind."""
    if text is None:
        return None
    kinds = tuple(kind.strip() for kind in text.split(",")) if text != "none" else ()
    for kind in kinds:
        if kind not in ALL_KINDS:
            raise ValueError(f"Unknown fault {kind!r}. Choose from {', '.join(ALL_KINDS)}, or none.")
    return kinds


def positions(text: str | None) -> tuple[int, ...] | None:
    """Parse the value of --keep, a comma-separated list of numbers or "none". Raises ValueError for anything else."""
    if text is None:
        return None
    try:
        return tuple(int(number) for number in text.split(",") if number) if text != "none" else ()
    except ValueError:
        raise ValueError("--keep must be a comma-separated list of integers, or none.") from None
