"""One turn of the part `client`: it uses the blocking Python client in one way, and prints a rate.

client.py runs this file as a script. It imports nothing from bench/, so its ddb can be that of any checkout.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import ddb

PART_KEYS = 1000
WORKERS = 16
ITEMS_PER_S = 400  # a queue gets so many items for each second that its turn should take
TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class Turn:
    """Each public method returns how many keys or items it got through in a second."""

    servers: str
    keys: int
    value: str
    seconds: float
    warm_up_s: float

    def put(self) -> float:
        keys = itertools.cycle(self._keys())
        with self._connect() as db:
            return self._calls_per_s(lambda: db.put(next(keys), self.value))

    def queue_put(self) -> float:
        with self._connect() as db, _new_queue(db) as name:
            return self._calls_per_s(partial(db.queue(name).put, self.value))

    def take(self) -> float:
        return self._empty_queue(1)

    def take_together(self) -> float:
        return self._empty_queue(WORKERS)

    def pipeline(self, exactly_once: bool = False) -> float:
        def send(keys: list[str]) -> None:
            with db.pipeline() as pipe:
                for key in keys:
                    pipe.put(key, self.value)

        with self._connect(exactly_once) as db:
            return self._keys_per_s(send)

    def pipeline_once(self) -> float:
        return self.pipeline(exactly_once=True)

    def update(self) -> float:
        with self._connect() as db:
            return self._keys_per_s(lambda keys: db.update(dict.fromkeys(keys, self.value)))

    def _connect(self, exactly_once: bool = False) -> ddb.Client:
        if exactly_once:  # older clients lack the argument
            return ddb.connect(self.servers, timeout_s=TIMEOUT_S, exactly_once=True)
        return ddb.connect(self.servers, timeout_s=TIMEOUT_S)

    def _keys(self) -> list[str]:
        return [f"k{number:07}" for number in range(self.keys)]

    def _calls_per_s(self, call: Callable[[], object]) -> float:
        _repeat(call, self.warm_up_s)
        return _repeat(call, self.seconds)

    def _keys_per_s(self, send: Callable[[list[str]], object]) -> float:
        size = min(PART_KEYS, self.keys)
        keys = itertools.cycle(self._keys())
        return size * self._calls_per_s(lambda: send(list(itertools.islice(keys, size))))

    def _empty_queue(self, workers: int) -> float:
        """Each worker is a thread with a client of its own. The first, short queue is the warm-up."""
        with self._connect() as db, _new_queue(db) as name, contextlib.ExitStack() as stack:
            queues = [stack.enter_context(self._connect()).queue(name) for _ in range(workers)]
            pool = stack.enter_context(ThreadPoolExecutor(workers))
            for count in (2 * workers, max(workers, round(ITEMS_PER_S * self.seconds))):
                for first in range(0, count, PART_KEYS):
                    db.queue(name).put_all([self.value] * min(PART_KEYS, count - first))
                began_at = time.perf_counter()
                taken = sum(pool.map(_take_all, queues))
                took_s = time.perf_counter() - began_at
                if taken != count:
                    raise RuntimeError(f"the workers took {taken} of {count} items")
        return taken / took_s


def _repeat(call: Callable[[], object], seconds: float) -> float:
    """Call for `seconds`, but at least once. Returns the calls a second."""
    count = 0
    began_at = time.perf_counter()
    while not count or time.perf_counter() < began_at + seconds:
        call()
        count += 1
    return count / (time.perf_counter() - began_at)


@contextlib.contextmanager
def _new_queue(db: ddb.Client) -> Iterator[str]:
    name = uuid.uuid4().hex[:8]
    yield name
    db.delete_prefix(db.queue(name).prefix)


def _take_all(queue: ddb.Queue) -> int:
    count = 0
    with contextlib.suppress(ddb.NotInTime):
        while True:
            with queue.take(wait_s=0):
                count += 1
    return count


if __name__ == "__main__":
    print(getattr(Turn(**json.loads(Path(sys.argv[2]).read_text())), sys.argv[1])())
