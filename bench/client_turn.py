"""One turn of the parts `client` and `lone`: it uses the Python client in one way, and prints a rate.

client.py runs this file as a script. It imports nothing from bench/, so its ddb can be that of any checkout.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import ddb
import ddb.aio

PART_KEYS = 1000
GETS_PER_RUN = 100  # so that entering the event loop costs next to nothing
TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class Turn:
    """Each public method returns how many keys it got through in a second."""

    servers: str
    keys: int
    value: str
    seconds: float
    warm_up_s: float

    def put(self, exactly_once: bool = False) -> float:
        keys = itertools.cycle(self._keys())
        with self._connect(exactly_once) as db:
            return self._calls_per_s(lambda: db.put(next(keys), self.value))

    def put_once(self) -> float:
        return self.put(exactly_once=True)

    def new_client(self, exactly_once: bool = False) -> float:
        keys = itertools.cycle(self._keys())

        def connect_put_close() -> None:
            with self._connect(exactly_once) as db:
                db.put(next(keys), self.value)

        return self._calls_per_s(connect_put_close)

    def new_client_once(self) -> float:
        return self.new_client(exactly_once=True)

    def get(self) -> float:
        keys = itertools.cycle(self._keys())
        with self._connect() as db:
            return self._calls_per_s(lambda: db.get(next(keys)))

    def get_async(self) -> float:
        keys = itertools.cycle(self._keys())

        async def get_some() -> None:
            for key in itertools.islice(keys, GETS_PER_RUN):
                await db.get(key)

        with asyncio.Runner() as runner:
            db = ddb.aio.connect(self.servers, timeout_s=TIMEOUT_S)
            try:
                return GETS_PER_RUN * self._calls_per_s(lambda: runner.run(get_some()))
            finally:
                runner.run(db.close())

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


def _repeat(call: Callable[[], object], seconds: float) -> float:
    """Call for `seconds`, but at least once. Returns the calls a second."""
    count = 0
    began_at = time.perf_counter()
    while not count or time.perf_counter() < began_at + seconds:
        call()
        count += 1
    return count / (time.perf_counter() - began_at)


if __name__ == "__main__":
    print(getattr(Turn(**json.loads(Path(sys.argv[2]).read_text())), sys.argv[1])())
