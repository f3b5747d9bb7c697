"""These tests count the costs of a request on simulated time, so that a few per cent can't hide in noise.

Three nodes serve one asyncio client that waits for each reply. Their heartbeats and ticks meanwhile count, too. The
simulator stands in for the event loop, the sockets and the disk, so only `bench/` shows what those cost.
"""

import asyncio
import sys
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

import ddb
from ddb.tracing.observer import hook
from tests.support.simulated import SimulatedPrograms

RECORDED = {
    "put": {"calls in nodes": 520, "calls in the client": 82, "peer messages": 4.3, "fsyncs": 3},
    "get": {"calls in nodes": 245, "calls in the client": 74, "peer messages": 4, "fsyncs": 0},
    "item": {"calls in nodes": 2358, "calls in the client": 483, "peer messages": 12.8, "fsyncs": 8.9},
}
TOLERANCE = 0.05
REQUESTS = 100
KEY = 'a/"b"\\🌊'
VALUE = {"text": '"\\😀', "number": 10**30}
PACKAGE = Path(ddb.__file__).parent
COMPREHENSIONS = ("<listcomp>", "<dictcomp>", "<setcomp>")  # these are calls only up to Python 3.11


async def put(db):
    await db.put(KEY, VALUE)


async def get(db):
    assert (await db.get(KEY)).value == VALUE


async def item(db):
    queue = db.queue(KEY)
    await queue.put(VALUE)
    async with queue.take() as task:
        assert task.value == VALUE


@cache
def is_product(filename):
    path = Path(filename)
    return path.is_relative_to(PACKAGE) and not path.is_relative_to(PACKAGE / "tools")


def is_checking(frame):
    """Whether the simulator's checks of invariants have made this call."""
    while frame is not None and is_product(frame.f_code.co_filename):
        frame = frame.f_back
    return frame is not None and frame.f_code.co_filename.endswith(("invariants.py", "watchers.py", "cluster.py"))


def costs_of(work):
    counts = Counter()

    def on_event(frame, event, _):
        code = frame.f_code
        if event != "call" or code.co_name in COMPREHENSIONS or code.co_filename == hook.__code__.co_filename:
            return
        if is_product(code.co_filename) and not is_checking(frame):
            counts["calls in the client" if asyncio._get_running_loop() else "calls in nodes"] += 1

    async def repeat(count):
        for _ in range(count):
            await work(db)

    with SimulatedPrograms() as sim:
        db = sim.connect(sim.leader)
        sim.play(put(db))
        sim.run(1.0)
        sim.play(repeat(10))
        for name in sim.cluster.nodes:
            hook(sim.node(name).cluster.peers, "send", before=lambda _: counts.update(["peer messages"]))
            hook(sim.cluster.hosts[name].disk, "fdatasync", before=lambda _: counts.update(["fsyncs"]))
        previous = sys.getprofile()
        sys.setprofile(on_event)
        try:
            sim.play(repeat(REQUESTS))
        finally:
            sys.setprofile(previous)
    return {name: counts[name] / REQUESTS for name in RECORDED[work.__name__]}


@pytest.mark.parametrize("work", [put, get, item])
def test_a_request_costs_what_is_recorded(work):
    """If a count has grown, spare the request that work. If it has fallen, record the gain, so that it lasts."""
    assert costs_of(work) == pytest.approx(RECORDED[work.__name__], rel=TOLERANCE)
