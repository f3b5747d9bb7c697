"""The part `transactions` of the comparison: two puts, on the condition that the first key exists."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from bench.cluster import measure
from bench.comparison import Comparison, clients
from bench.rounds import Rounds, Work, checked_turn, without_lulls


def part(comparison: Comparison) -> Iterator[str]:
    """The condition always holds, so every transaction writes."""
    options = comparison.options
    makers = comparison.makers()
    clusters = comparison.clusters(makers, comparison.workload, options.rehearsal)
    workload = replace(comparison.workload, op="transaction", clients=max(options.clients), pipeline=1)
    work = Work(f"transaction, {clients(workload.clients)}", workload)
    rounds = Rounds()
    with without_lulls(clusters):
        for cluster in clusters:  # the shared rehearsal has no transactions
            measure(cluster, replace(workload, seconds=cluster.rehearsal_share * options.rehearsal / 3))
        rounds.take_turns(clusters, [work], options.rounds, checked_turn)
    yield f"Transactions with a condition and two puts of {workload.value_bytes:,} bytes"
    yield rounds.table(list(makers))
