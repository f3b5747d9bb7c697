"""The state that the parts of one comparison share: its options, its clusters, and the ratios for its chart."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Callable, Sequence
from functools import partial

from bench import databases, load
from bench.chart import Ratios
from bench.databases import ddb
from bench.load import Workload
from bench.rounds import warm_up
from bench.servers import Cluster

NODES = 3


class Comparison:
    """One run of `bench.compare`. A part takes over the clusters of the part before it, if they have the same keys."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.workload = load.workload_of(options)
        self.ratios: dict[str, Ratios] = {}
        """By the title of their table."""
        self._running: dict[str, tuple[Cluster, contextlib.ExitStack]] = {}  # by title
        self._rehearsed_s: dict[str, float] = {}
        self._data = (0, 0)  # the number of keys and the size of their values

    def makers(self, names: Sequence[str] = databases.NAMES) -> dict[str, Callable[[], Cluster]]:
        """By title, a function that makes a cluster: for each chosen database among `names`, and for `--against`."""
        options = self.options
        kinds = [databases.cluster(name) for name in options.databases if name in names]
        makers: dict[str, Callable[[], Cluster]] = {kind.title: partial(kind, NODES, options.dir) for kind in kinds}
        if options.against:
            makers[ddb.OtherCheckout.title] = partial(ddb.OtherCheckout, NODES, options.dir, options.against)
        return makers

    def clusters(
        self, makers: dict[str, Callable[[], Cluster]], workload: Workload, rehearsal_s: float = 0.0
    ) -> list[Cluster]:
        """The clusters of `makers`, with the keys of `workload`, after a rehearsal of `rehearsal_s`. Others end."""
        data = (workload.keys, workload.value_bytes)
        self.stop(keep=list(makers) if data == self._data else ())
        self._data = data
        for title, make in makers.items():
            if title not in self._running:
                stack = contextlib.ExitStack()
                self._running[title] = stack.enter_context(make()), stack
        clusters = [self._running[title][0] for title in makers]
        for cluster in clusters:
            if self._rehearsed_s.get(cluster.title, -1.0) < rehearsal_s:
                warm_up([cluster], workload, rehearsal_s)
                self._rehearsed_s[cluster.title] = rehearsal_s
        return clusters

    def stop(self, keep: Sequence[str] = ()) -> None:
        """End all clusters but those with a title in `keep`."""
        with contextlib.ExitStack() as stack:
            for title in [title for title in self._running if title not in keep]:
                stack.push(self._running.pop(title)[1])
                self._rehearsed_s.pop(title, None)


def clients(count: int) -> str:
    """`count` clients, in words."""
    return "1 client" if count == 1 else f"{count} clients"
