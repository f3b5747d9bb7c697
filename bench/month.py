"""A month of nightly imports beside counters, on a node with default settings whose clock is advanced.

Each day begins with `ddb import` of all tenants' settings. Increments follow at 30 a second of the node's time, and the
rest of the day is skipped. At the end, some tenants edit their settings, and last week's imports are undone.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import shlex
import subprocess
import sys
import time
from collections import Counter

import ddb
from bench.cluster import table
from bench.databases import ddb as database
from bench.hurried_node import CLOCK_FILE
from bench.servers import run_command

DAY_MS = 86_400_000
PER_SECOND = 30
AT_ONCE = 100
EDITED = 107
WEEK = 7


class Cluster(database.Cluster):
    """A node whose clock can be advanced."""

    node_module = "bench.hurried_node"
    ahead_ms = 0

    def advance(self, by_ms: int) -> None:
        """Advance the clock."""
        self.ahead_ms += by_ms
        os.truncate(self.directory / CLOCK_FILE, self.ahead_ms)

    def run(self, *words: str, lines: str = "") -> str:
        """Run a `ddb` command, and return what it prints."""
        command = [sys.executable, "-m", "ddb", *words, "--server", self.nodes[0].address]
        done = subprocess.run(command, input=lines, capture_output=True, text=True, check=True)
        return done.stdout + done.stderr


def live_day(cluster: Cluster, db: ddb.Client, day: int, options: argparse.Namespace) -> str:
    """Import, count, and skip to the next day. Returns the revisions of the import."""
    rng = random.Random(day)
    items = ({"key": f"tenant/{n}/settings", "value": rng.randbytes(512).hex()} for n in range(options.tenants))
    said = cluster.run("import", "-", lines="".join(f"{json.dumps(item)}\n" for item in items))
    for _ in range(options.increments // AT_ONCE):
        with db.pipeline() as pipeline:
            for _ in range(AT_ONCE):
                pipeline.incr(f"requests/{rng.randrange(options.tenants)}")
        cluster.advance(1000 * AT_ONCE // PER_SECOND)
    cluster.advance(DAY_MS - cluster.ahead_ms % DAY_MS)
    return str(re.findall(r"undo ([0-9,-]+)", said)[-1])


def count_versions(db: ddb.Client) -> Counter[int]:
    """How many tenants' keys have each number of versions."""
    counts = Counter[str]()
    request = {"op": "history", "prefix": "tenant/", "versions": True, "limit": 1000, "from": 1}
    while changes := db.call(request)["changes"]:
        counts.update(change["key"] for change in changes)
        request["from"] = changes[-1]["rev"] + 1
    return Counter(counts.values())


def main() -> None:
    """Print the node's disk and memory over the month, the versions that are left, and the result of the undo."""
    parser = argparse.ArgumentParser(prog="python -m bench.month", description=__doc__)
    parser.add_argument("--days", type=int, default=30, help="(default %(default)s)")
    parser.add_argument("--tenants", type=int, default=5000, help="(default %(default)s)")
    parser.add_argument("--increments", type=int, default=25_000, help="on each day (default %(default)s)")
    options = parser.parse_args()
    with Cluster(1) as cluster, ddb.connect(cluster.nodes[0].address, credentials="", timeout_s=120) as db:
        (node,) = cluster.nodes
        imports, rows = [], []
        for day in range(1, options.days + 1):
            imports.append(live_day(cluster, db, day, options))
            if day == max(options.days - WEEK, 1):
                expected = dict(db.items(prefix="tenant/"))
            if day == 1 or day % 5 == 0:
                sizes = {path.name: path.stat().st_size for path in (cluster.directory / node.name).rglob("*")}
                snapshot_mib, directory_mib = sizes["state.db"] >> 20, sum(sizes.values()) >> 20
                rows.append([*map(str, (day, snapshot_mib, directory_mib, node.memory_mib(), node.peak_mib()))])
        print(table(["day", "snapshot, MiB", "directory, MiB", "memory, MiB", "peak, MiB"], rows))
        for versions, keys in sorted(count_versions(db).items()):
            print(f"{keys:,} keys have {versions} versions")
        for key in list(expected)[:EDITED]:
            expected[key] = "edited"
            db.put(key, "edited")
        words = ["undo", ",".join(imports[1:][-WEEK:]), "--prefix", "tenant/", "--skip-changed", "--yes"]
        began_at = time.monotonic()
        cluster.run(*words)
        took_s = time.monotonic() - began_at
        right = sum(expected[key] == value for key, value in db.items(prefix="tenant/"))
        print(f"ddb {shlex.join(words)}: {took_s:.1f} s; {right:,} of {len(expected):,} keys are as expected")


if __name__ == "__main__":
    sys.exit(run_command("bench.month", main))
