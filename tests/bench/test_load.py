"""The load generator counts what the servers answered."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from bench import databases
from bench.load import Workload, fill, run
from tests.support import processes
from tests.support.fake_server import FakeServer, failure


def workload(server: FakeServer, **settings: Any) -> Workload:
    return Workload((server.address,), **{"clients": 4, "keys": 20, "seconds": 0.1, "warm_up_s": 0.0, **settings})


@pytest.mark.parametrize("op", databases.OPS)
@pytest.mark.parametrize("pipeline", [1, 7])
def test_each_reply_is_counted_once(op: str, pipeline: int) -> None:
    with FakeServer() as server:
        result = run(workload(server, op=op, pipeline=pipeline, batch_keys=5))
        assert 0 < len(result.latencies_s) == len(server.requests) and not result.errors
        assert set(server.ops) == {"get" if op == "stale" else op}
        figures = result.figures()
        assert 0 < figures["p50_ms"] <= figures["p99_ms"] <= figures["p99.9_ms"] <= figures["max_ms"]


@pytest.mark.slow
def test_several_processes_share_the_clients() -> None:
    with FakeServer() as server:
        result = run(workload(server, processes=2))
        assert 0 < len(result.latencies_s) == len(server.requests)


def test_the_warm_up_is_not_counted() -> None:
    with FakeServer() as server:
        result = run(workload(server, warm_up_s=0.2))
        assert 0 < len(result.latencies_s) < len(server.requests)


def test_the_processor_time_of_the_nodes_leaves_out_the_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    with FakeServer() as server:
        monkeypatch.setattr("bench.load.processes_cpu_s", lambda pids: 7e-6 * len(pids) * len(server.requests))
        assert run(workload(server, warm_up_s=0.05, node_pids=(1, 2))).figures()["nodes_cpu_us"] == 14


def test_replies_that_come_in_pieces_are_put_together() -> None:
    pieces = itertools.cycle([b"11", b'\n{"ok":tr', b'ue}\n11\n{"ok":true}\n11\n{"ok":true}\n'])
    with FakeServer(lambda request: next(pieces)) as server:
        result = run(workload(server, clients=1, pipeline=3))
        assert len(result.latencies_s) > 2 and not result.errors


def test_a_refusal_is_an_error_and_has_no_latency() -> None:
    with FakeServer(lambda request: failure("overloaded")) as server:
        result = run(workload(server))
        assert not result.latencies_s and set(result.errors) == {"overloaded"}
        with pytest.raises(RuntimeError, match="overloaded"):
            fill(workload(server))


def test_fill_puts_every_key() -> None:
    with FakeServer() as server:
        fill(workload(server, keys=2500))
        keys = [put["key"] for request in server.requests for put in request["ops"]]
        assert sorted(keys) == [f"k{number:07d}" for number in range(2500)]


def test_preloading_retries_batches_rejected_by_an_overloaded_server() -> None:
    numbers, written = itertools.count(), set()

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if next(numbers) == 1:
            return failure("overloaded")
        written.update(put["key"] for put in request["ops"])
        return {"ok": True}

    with FakeServer(answer) as server:
        fill(workload(server, keys=2500))
    assert written == {f"k{number:07d}" for number in range(2500)}


@pytest.mark.slow
def test_an_unreachable_server_gives_an_error_message_without_a_traceback() -> None:
    done = processes.run("bench.load", "--server", "127.0.0.1:1")
    assert done.returncode == 1 and b"refused" in done.stderr and b"Traceback" not in done.stderr
