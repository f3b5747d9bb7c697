"""One turn of bench/queues.py: processes work on a queue, and it prints how many items they did in how many seconds.

queues.py runs this file as a script. It imports ddb only to connect, so that can be the ddb of any checkout, or none.
"""

from __future__ import annotations

import multiprocessing
import os
import runpy
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

JETSTREAM = Path(__file__).resolve().parent.parent / "tests" / "bench" / "jetstream_client.py"
VALUE = "x" * 256
TIMEOUT_S = 60.0

Work = Callable[[str, str, Iterator[None]], None]
"""Gets the servers and the name of a queue, and does one item for each step."""


def connect(servers: str) -> Any:
    """A blocking client."""
    import ddb

    return ddb.connect(servers, timeout_s=TIMEOUT_S)


def put(servers: str, name: str, steps: Iterator[None]) -> None:
    """A producer."""
    with connect(servers) as db:
        queue = db.queue(name)
        for _ in steps:
            queue.put(VALUE)


def take(servers: str, name: str, steps: Iterator[None]) -> None:
    """A worker. The item None ends it."""
    with connect(servers) as db:
        queue = db.queue(name)
        for _ in steps:
            with queue.take(wait_s=2 * TIMEOUT_S) as task:
                if task.value is None:
                    return


def work_loop(servers: str, name: str, steps: Iterator[None]) -> None:
    """A worker that uses `Queue.work`. An item counts when the next one begins, which is after its completion."""
    stop = threading.Event()
    with connect(servers) as db:
        db.queue(name).work(lambda task: next(steps, True) and stop.set(), stop=stop)


def run(work: Work, servers: str, name: str, workers: int, items: int, seconds: float) -> tuple[int, float]:
    """Each process does one item to warm up. Then all work for `seconds`, or until they have done their share of
    `items`. Returns how many they did after the warm-up, and how long the last one took."""
    context = multiprocessing.get_context("fork")
    ready = context.Barrier(workers)
    counts, began_at, ended_at = (context.RawArray("d", workers) for _ in range(3))

    def steps(number: int) -> Iterator[None]:
        yield
        ready.wait(TIMEOUT_S)
        began_at[number] = time.monotonic()
        while counts[number] < items // workers - 1 and ended_at[number] < began_at[number] + seconds:
            yield
            counts[number] += 1
            ended_at[number] = time.monotonic()

    def main(number: int) -> None:
        threading.Thread(target=_end_with_parent, daemon=True).start()
        work(servers, name, steps(number) if seconds else iter([None] * items))  # idle workers are not timed

    processes = [context.Process(target=main, args=(number,), daemon=True) for number in range(workers)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
        if process.exitcode:
            raise RuntimeError("a worker has failed")
    return int(sum(counts)), max(ended_at) - min(began_at)


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


if __name__ == "__main__":
    kind, addresses, queue_name, *sizes = sys.argv[1:]
    if kind == "jetstream":
        chosen = runpy.run_path(str(JETSTREAM))["take"]
    else:
        chosen = {"put": put, "take": take, "work": work_loop}[kind]
        with connect(addresses) as client:
            client.queue(queue_name)  # the workers share the modules that this imports
    print(*run(chosen, addresses, queue_name, int(sizes[0]), int(sizes[1]), float(sizes[2])))
