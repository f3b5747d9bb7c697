"""Measures the Python client's processor time for checked calls and for polls, beside the clients of other checkouts.

python -m bench.steady --against ../old
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from statistics import median

from bench import databases, interpreter, steady_turn
from bench.cluster import progress, table
from bench.programs import programs_in
from bench.servers import run_command


def main() -> None:
    """Let the clients take turns at one node of this checkout, and print the medians."""
    parser = argparse.ArgumentParser(prog="python -m bench.steady", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--against", type=Path, nargs="*", default=[], metavar="DIR", help="other checkouts of ddb")
    parser.add_argument("--seconds", type=float, default=1.0, help="of each measurement (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="(default %(default)s)")
    parser.add_argument("--dir", type=Path, help="put the data on this disk (default: a temporary directory)")
    options = parser.parse_args()
    interpreter.warn()
    with databases.cluster("ddb")(1, options.dir) as cluster, programs_in(options.dir) as programs:
        node = cluster.await_leader()
        checkouts = [node.checkout, *(path.resolve() for path in options.against)]
        turns: dict[Path, list[dict[str, list[float]]]] = {checkout: [] for checkout in checkouts}
        command = [sys.executable, "-P", steady_turn.__file__, node.address, str(options.seconds)]
        for number in range(options.rounds):
            for checkout in checkouts[:: -1 if number % 2 else 1]:
                progress(f"round {number + 1}: {checkout.name}")
                turns[checkout].append(json.loads(programs.run(command, checkout)))
    rows = []
    for title in turns[node.checkout][0]:
        cells = [title]
        for checkout in checkouts:
            time_s, entries = map(median, zip(*(turn[title] for turn in turns[checkout])))
            cells += [f"{1000 * time_s:.3f}", f"{entries:.1f}"]
        rows.append(cells)
    print(table(["use", *(name for one in checkouts for name in (f"{one.name}: ms", "log entries"))], rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.steady", main))
