"""The part `command` of the comparison: the time of a short program, from the start of its process to its end.

Python runs with -S, because the time that `site` takes depends on the packages that are installed.
"""

from __future__ import annotations

import math
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from statistics import median

from bench.cluster import progress, table
from bench.comparison import Comparison
from bench.databases import ddb
from bench.programs import Programs, programs_in
from bench.rounds import await_quiet
from bench.servers import Cluster

RUNS_PER_S = 4  # of each command, for each second of each round
PYTHON = (sys.executable, "-S")
BARE = '`python -S -c "import socket, json"`'
PUT = ("put", "k0000000", "value")
GET = "import ddb; ddb.connect({!r}).get('k0000000')"


def names() -> list[str]:
    """The databases whose command is installed."""
    return ["ddb", "etcd"] if shutil.which("etcdctl") else ["ddb"]


def part(comparison: Comparison) -> Iterator[str]:
    """The commands take turns. The first run of each caches its bytecode, and doesn't count."""
    options = comparison.options
    clusters = comparison.clusters(comparison.makers(names()), comparison.workload)
    count = options.rounds * math.ceil(RUNS_PER_S * options.seconds)
    with programs_in(options.dir) as programs:
        timers = {title: timer for cluster in clusters for title, timer in _timers(programs, cluster).items()}
        timers[BARE] = partial(programs.time_s, [*PYTHON, "-c", "import socket, json"])
        for timer in timers.values():
            timer()
        await_quiet(clusters)
        progress(f"{count} runs of {len(timers)} commands")
        runs = [{title: timer() for title, timer in timers.items()} for _ in range(count)]
    yield f"One command with cached bytecode, median of {count}"
    yield table_of({title: median(run[title] for run in runs) for title in timers})


def table_of(times_s: Mapping[str, float]) -> str:
    """Each time, also as a multiple of bare Python's and of the first."""
    first_s = next(iter(times_s.values()))
    rows = [
        [title, f"{1000 * time_s:.1f}", f"{time_s / times_s[BARE]:.2f}×", f"{time_s / first_s:.2f}×"]
        for title, time_s in times_s.items()
    ]
    return table(["command", "ms", "of bare Python", "of the first row"], rows)


def _timers(programs: Programs, cluster: Cluster) -> dict[str, Callable[[], float]]:
    """By its title, a function that times a command at the leader of `cluster`."""
    leader = cluster.await_leader()
    if not isinstance(cluster, ddb.Cluster):
        return {"`etcdctl put`": partial(programs.time_s, ["etcdctl", "--endpoints", leader.address, *PUT])}
    programs.run([sys.executable, cluster.checkout / "bin" / "build"])
    archive = (programs.directory / "ddb.pyz").rename(programs.directory / f"{cluster.directory.name}.pyz")
    put = (*PUT, "--server", leader.address)
    get = [*PYTHON, "-c", GET.format(leader.address)]
    lock = [*PYTHON, "-m", "ddb", "lock", "a", "--server", leader.address, "--", "true"]
    whose = "" if cluster.title == ddb.Cluster.title else f", {cluster.title}"
    return {
        f"`python -S -m ddb put`{whose}": partial(programs.time_s, [*PYTHON, "-m", "ddb", *put], cluster.checkout),
        f"`python -S ddb.pyz put`{whose}": partial(programs.time_s, [*PYTHON, archive, *put]),
        f"`ddb.connect().get(…)`{whose}": partial(programs.time_s, get, cluster.checkout),
        f"`python -S -m ddb lock a -- true`{whose}": partial(programs.time_s, lock, cluster.checkout),
    }
