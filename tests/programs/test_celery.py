"""Celery keeps the results of its tasks in ddb."""

from __future__ import annotations

import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker

from tests.support.consul import Front


def divide(dividend: int, divisor: int) -> float:
    return dividend / divisor


def test_task_results_and_errors_are_readable_through_another_gateway(fronts: tuple[Front, Front]) -> None:
    worker, reader = (Celery(broker="memory://", backend=f"consul://{front.address}/") for front in fronts)
    task = worker.task(divide)
    with start_worker(worker, perform_ping_check=False):
        good, bad = (reader.AsyncResult(task.delay(6, divisor).id) for divisor in (4, 0))
        assert good.get(timeout=60) == 1.5
        with pytest.raises(ZeroDivisionError):
            bad.get(timeout=60)

    good.forget()
    assert fronts[0].send("GET", "/v1/kv/?keys").json == [f"celery-task-meta-{bad.id}"]
