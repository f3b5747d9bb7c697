"""The part `client` of the comparison: single and bulk writes with the blocking Python client, and `ddb import`.

Each turn is a new process (client_turn.py) with the client of the checkout whose servers it talks to. All puts
overwrite the same keys, so that no row leaves a larger store to the next.
"""

from __future__ import annotations

import json
import math
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

from bench import client_turn, databases
from bench.client_turn import PART_KEYS, Turn
from bench.cluster import progress, table
from bench.comparison import Comparison
from bench.load import Workload
from bench.programs import Programs, programs_in
from bench.rounds import in_turn
from bench.servers import Cluster

IMPORT_PASSES_PER_S = 3  # the file has every key so often for each second that a turn should take


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the table. Its `ratio` is a format for its speed, as a multiple of the row `beside`."""

    title: str
    beside: str
    ratio: str


ROWS = {
    "put": Row("`db.put`", "put", ""),
    "put_once": Row("`db.put` with `exactly_once`", "put", "{speed:.2f}× single puts"),
    "new_client": Row("connect, put and close", "put", "{speed:.2f}× single puts"),
    "new_client_once": Row("connect, put and close with `exactly_once`", "new_client", "{speed:.2f}× without it"),
    "pipeline": Row("puts in a pipeline", "put", "{speed:.2f}× single puts"),
    "pipeline_once": Row("puts in a pipeline with `exactly_once`", "pipeline", "{speed:.2f}× a pipeline"),
    "update": Row("`db.update`", "pipeline", "{speed:.2f}× a pipeline"),
    "import": Row("`ddb import`", "pipeline", "{speed:.2f}× a pipeline"),
}
"""By the method of `Turn` that measures them."""


def part(comparison: Comparison) -> Iterator[str]:
    """The rows take turns within each round."""
    workload = comparison.workload
    clusters = comparison.clusters(comparison.makers(["ddb"]), workload)
    rates: dict[str, dict[str, list[float]]] = {cluster.title: defaultdict(list) for cluster in clusters}
    with programs_in(comparison.options.dir) as programs:
        for number in range(comparison.options.rounds):
            for name, row in ROWS.items():
                for cluster in in_turn(clusters, number):
                    rate = take_turn(programs, cluster, workload, name)
                    rates[cluster.title][name].append(rate)
                    progress(f"round {number + 1}: {row.title}: {cluster.title} {rate:,.0f}/s")
    yield (
        f"The blocking Python client, with {workload.keys:,} keys of {workload.value_bytes:,} bytes, "
        f"and {min(PART_KEYS, workload.keys):,} keys in each pipeline and update"
    )
    yield table_of({title: {name: median(found) for name, found in by.items()} for title, by in rates.items()})


def table_of(rates: Mapping[str, Mapping[str, float]]) -> str:
    """The table for the rate of each cluster and row."""
    columns = [column for title in rates for column in (title, "ratio")]
    rows = [
        [row.title, *(cell for by_row in rates.values() for cell in (f"{by_row[name]:,.0f}", _ratio(name, by_row)))]
        for name, row in ROWS.items()
    ]
    return table(["keys a second", *columns], rows)


def _ratio(name: str, rates: Mapping[str, float]) -> str:
    speed = rates[name] / rates[ROWS[name].beside]
    return ROWS[name].ratio.format(speed=speed)


def take_turn(programs: Programs, cluster: Cluster, workload: Workload, name: str) -> float:
    """The rate of `name`, with the client of the cluster's own checkout."""
    leader = cluster.await_leader()
    value = databases.value(workload.value_bytes).decode()
    turn = Turn(leader.address, workload.keys, value, workload.seconds, workload.warm_up_s)
    if name == "import":
        return _import(programs, leader.checkout, turn)
    path = programs.directory / "turn.json"
    path.write_text(json.dumps(asdict(turn)))
    # Without -P, the modules of bench/ would hide Python's own, such as `profile`.
    return float(programs.run([sys.executable, "-P", client_turn.__file__, name, path], leader.checkout))


def _import(programs: Programs, checkout: Path, turn: Turn) -> float:
    """Keys a second, from the start of the command to its end. A file of one line is the warm-up."""
    lines = [json.dumps({"key": f"k{number:07}", "value": turn.value}) + "\n" for number in range(turn.keys)]
    path = programs.directory / "keys.jsonl"
    command = [sys.executable, "-m", "ddb", "import", str(path), "--server", turn.servers]
    path.write_text(lines[0])
    programs.run(command, checkout)
    lines *= math.ceil(IMPORT_PASSES_PER_S * turn.seconds)
    path.write_text("".join(lines))
    return len(lines) / programs.time_s(command, checkout)
