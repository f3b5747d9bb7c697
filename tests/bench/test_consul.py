"""The benchmark of `ddb consul` prints its table, and times only the right answers."""

from __future__ import annotations

import contextlib
import selectors
from pathlib import Path

import pytest

from bench.consul import Connection, Query, change
from tests.bench.running import output_of
from tests.support.consul import Front
from tests.support.harness import Cluster


@pytest.mark.release
def test_the_benchmark_prints_its_rows_and_the_goals(tmp_path: Path) -> None:
    output = output_of("consul", tmp_path, "--nodes", "1", "--queries", "9", "--changes", "20")
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in output.splitlines()[-3:]]
    assert [row[:2] for row in rows] == [["keys and prefixes", "20"], ["the same key", "2"], ["goal", ""]]
    for *_, median_ms, p99_ms, max_ms in rows[:2]:
        assert 0 < float(median_ms) <= float(p99_ms) <= float(max_ms)


@pytest.mark.slow
@pytest.mark.parametrize(("hasty_key", "error"), [("written", "without the new value"), ("other", "without a change")])
def test_a_query_that_answers_without_waiting_is_refused(hasty_key: str, error: str, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Cluster(tmp_path, 1, registry=False))
        front = stack.enter_context(Front(tmp_path, cluster.addresses))
        selector = stack.enter_context(selectors.DefaultSelector())
        writer = Connection(front.address)
        stack.enter_context(writer.socket)
        queries = {key: Query(front.address, key, is_prefix=False) for key in ("written", "other")}
        for query in queries.values():
            selector.register(stack.enter_context(query.socket), selectors.EVENT_READ, query)
        queries[hasty_key].send("GET", hasty_key)
        assert selector.select(30)
        with pytest.raises(RuntimeError, match=error):
            change(writer, [queries["written"]], selector)
