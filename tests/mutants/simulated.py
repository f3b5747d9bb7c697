"""Finds planted bugs with the simulator: it tries one seed after the other until there is a violation.

An *aim* is a choice of faults, as `python -m ddb sim --faults` takes them. It helps with bugs that all faults together
find too rarely.
"""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ddb.tools.sim.run import Options, run

AIMS: Final[dict[str, str]] = {
    "all faults": "",
    "partitions": "isolate,one-way,split,bridge",
    "freezes": "pause,one-way,slow-disk,slow-links",
    "messages": "lose,repeat,reorder,kill,pause,isolate",
    "disks": "power,blackout,slow-disk,full-disk,failing-fsync,crash-point",
    "rot": "flip,wipe,power,kill,isolate",
    "members": "join,remove,wipe,transfer,isolate,kill,restart",
    "snapshots": "checkpoint,isolate,kill,power,slow-links,lose,repeat",
    "clocks": "clock-jump,pause,isolate,kill,transfer,slow-disk,lose",
    "registry": "registry-down,registry-wiped,join,power",
}
"""By name: the faults that are used."""

LATER_MAX: Final = 5
EXPENSIVE_S: Final = 8.0  # of processor time: too long for a test


@dataclass(frozen=True, slots=True)
class Found:
    """The simulator finds the bug with this aim and seed."""

    aim: str
    seed: int


FILE: Final = Path(__file__).with_name("found.json")


def recorded() -> dict[str, Found]:
    """The run in which the simulator has found each bug, by the names of the bugs."""
    return {name: Found(aim, seed) for name, (aim, seed) in json.loads(FILE.read_text(encoding="utf-8")).items()}


def write(found: dict[str, Found]) -> None:
    """Record `found`, with a line for each bug."""
    lines = [f" {json.dumps(name)}: {json.dumps([run.aim, run.seed])}" for name, run in sorted(found.items())]
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


def options(aim: str, seed: int) -> Options:
    """What is simulated."""
    faults = AIMS[aim]
    return Options(seed=seed, faults=tuple(faults.split(",")) if faults else None)


def simulate(aim: str, seed: int) -> str | None:
    """The invariant that this run violates, or what ends it. None if all is well."""
    try:
        violation = run(options(aim, seed)).violation
    except Exception as error:
        return f"it ends with {type(error).__name__}"
    return None if violation is None else violation.invariant


def search(aim: str, seeds: range, cheap_s: float = 3.0) -> Found | None:
    """The first of `seeds` with a violation, or a cheaper one soon after it if that took longer than `cheap_s`."""
    found, shortest_s = None, float("inf")
    for seed in seeds:
        began_s = time.process_time()
        rule = simulate(aim, seed)
        took_s = time.process_time() - began_s
        if rule is not None and took_s < shortest_s:
            found, shortest_s = Found(aim, seed), took_s
        if found is not None and (shortest_s <= cheap_s or seed >= found.seed + LATER_MAX):
            break
    return found if shortest_s <= EXPENSIVE_S else None
