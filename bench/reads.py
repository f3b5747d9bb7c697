"""The part `reads` of the comparison: a Python program reads many keys, with ddb's client and with etcd's.

Each turn is a new process (reads_turn.py). etcd's client is the package etcd-sdk-python. ddb uses no library outside
its tests, so the few lines for that package live there.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import sys
from collections.abc import Iterator
from dataclasses import astuple, replace
from typing import Any

from bench import databases, reads_turn
from bench.comparison import Comparison
from bench.listings import write_checkpoints
from bench.programs import Programs, programs_in
from bench.reads_turn import Keys
from bench.rounds import Rounds, Work
from bench.servers import Cluster

SIZES = (100, 1000, 10_000)
ROUND = 0.3  # times the `seconds` of the workload
COLUMNS = {"client CPU, ns a key": "cpu_ns", "client's peak KiB": "peak_kib"}


def has_etcd_client() -> bool:
    """Whether etcd's Python client is installed."""
    return importlib.util.find_spec("pyetcd") is not None


def names() -> list[str]:
    """The databases whose Python client is installed."""
    return ["ddb", "etcd"] if has_etcd_client() else ["ddb"]


def part(comparison: Comparison) -> Iterator[str]:
    """New clusters get the keys, and ddb writes a checkpoint. Nothing is written after that."""
    workload = replace(comparison.workload, seconds=ROUND * comparison.workload.seconds)
    rows = _rows(workload.keys, databases.value(workload.value_bytes).decode())
    comparison.stop()
    clusters = comparison.clusters(comparison.makers(names()), replace(workload, keys=0))
    with programs_in(comparison.options.dir) as programs:
        first_revs = {
            (cluster.title, keys): _run(programs, cluster, keys, "write")
            for cluster in clusters
            for keys in dict.fromkeys(keys for _, keys in rows.values())
        }
        write_checkpoints([cluster for cluster in clusters if cluster.name == "ddb"])

        def turn(cluster: Cluster, work: Work) -> Any:
            way, keys = rows[work.title]
            return _run(programs, cluster, keys, "read", way, first_revs[cluster.title, keys], workload.seconds)

        rounds = Rounds()
        rounds.take_turns(clusters, [Work(title, workload) for title in rows], comparison.options.rounds, turn)
    comparison.stop()
    package = "etcd-sdk-python"
    theirs = f"{package} {importlib.metadata.version(package)}" if has_etcd_client() else f"without {package}"
    yield f"Reading from Python after a checkpoint, with texts of {workload.value_bytes:,} bytes ({theirs})"
    yield rounds.rates("keys a second", [cluster.title for cluster in clusters], COLUMNS)


def _rows(keys_max: int, text: str) -> dict[str, tuple[str, Keys]]:
    """By the title of each row, the method of `reads_turn.Reader` that it measures, and the keys that it reads."""
    texts = [Keys(f"t{count}/", count, text) for count in sorted({min(size, keys_max) for size in SIZES})]
    most = texts[-1].count
    records = Keys("r/", most, None)
    return {
        **{f"`dict(db.items())`, {keys.count:,} texts": ("items", keys) for keys in texts},
        f"`dict(db.items())`, {most:,} records": ("items", records),
        "first load of a view of those records": ("view", records),
        f"a watch catches up on {most:,} texts": ("watch", texts[-1]),
    }


def _run(programs: Programs, cluster: Cluster, keys: Keys, method: str, *arguments: object) -> Any:
    """Call a method of `reads_turn.Turn` in a new process, which has the client of the cluster's own checkout."""
    leader = cluster.await_leader()
    path = programs.directory / "turn.json"
    path.write_text(json.dumps([cluster.name, leader.address, astuple(keys), method, *arguments]))
    # Without -P, the modules of bench/ would hide Python's own, such as `profile`.
    return json.loads(programs.run([sys.executable, "-P", reads_turn.__file__, path], leader.checkout))
